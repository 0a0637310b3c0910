"""cpkit kubeconfig."""

from typing import TYPE_CHECKING, Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, load_cluster, new_app
from cpkit.cli.console import print_result
from cpkit.errors import UsageError

if TYPE_CHECKING:
    from cpkit.inventory.trust import Issuer


kubeconfig_app = new_app()


@kubeconfig_app.command(
    epilog=examples(
        "cpkit kubeconfig -i prod",
        "cpkit kubeconfig -i prod --kubeconfig ~/.kube/config --merge",
        "cpkit kubeconfig -i prod --oidc --scope groups",
    )
)
def kubeconfig(
    inventory: opt.Inventory,
    *,
    kubeconfig: opt.Kubeconfig = None,
    merge: opt.Merge = False,
    oidc: Annotated[
        bool, typer.Option("--oidc", help="Write a kubeconfig for users who log in through OIDC with kubelogin.")
    ] = False,
    issuer: Annotated[
        str, typer.Option("--issuer", metavar="URL", help="With --oidc, the issuer to use if there are several.")
    ] = "",
    scope: Annotated[
        list[str] | None, typer.Option("--scope", help="With --oidc, a scope to request. Can be repeated.")
    ] = None,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Copy the current admin kubeconfig from the control plane to this machine.

    Use this command on a new workstation, or when the certificate in your kubeconfig has expired.
    """
    from cpkit.kube import PEOPLE, check_kubeconfig_path, default_kubeconfig_path, write_kubeconfig, write_login

    if not oidc and (issuer or scope):
        raise UsageError("--issuer and --scope require --oidc", hint="Add --oidc.")
    cluster = load_cluster(inventory, ask_become_pass)
    path = kubeconfig or default_kubeconfig_path(f"{cluster.name}-{PEOPLE}" if oidc else cluster.name)
    if oidc:
        chosen = _choose_issuer(cluster.spec.login_issuers, issuer)
        check_kubeconfig_path(path, cluster.name, merge=merge, user=PEOPLE)
        write_login(cluster, chosen, scope or (), path, merge=merge)
        then = "kubectl krew install oidc-login\n  kubectl auth whoami"
    else:
        check_kubeconfig_path(path, cluster.name, merge=merge)
        write_kubeconfig(cluster, path, merge=merge)
        then = "kubectl get nodes"
    print_result(output, f"Next:\n  export KUBECONFIG={path}\n  {then}", kubeconfig=path)


def _choose_issuer(issuers: "tuple[Issuer, ...]", url: str) -> "Issuer":
    if not issuers:
        raise UsageError("the inventory has no OIDC issuer", hint="Set kube_apiserver_authentication (docs/login.md).")
    matches = [issuer for issuer in issuers if url in {"", issuer.url}]
    if len(matches) != 1:
        text = f"{url} is not an issuer in the inventory" if url else "the inventory has several issuers"
        raise UsageError(text, hint=f"Choose one with --issuer: {', '.join(issuer.url for issuer in issuers)}")
    return matches[0]
