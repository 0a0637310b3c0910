"""cpkit init, adopt, inventory, and schema."""

from shlex import quote
from typing import Annotated

import typer

from cpkit.cli import options as opt
from cpkit.cli.command import examples, new_app, warn_ignored_hosts
from cpkit.cli.console import echo, print_json, print_page, print_result, run_view, sudo_password
from cpkit.errors import UsageError

inventory_app = new_app()


@inventory_app.command(
    epilog=examples(
        "cpkit inventory -i prod",
        "cpkit inventory -i prod -o json | jq '.variables.cluster_endpoint'",
        "cpkit inventory -i prod -o json | jq -r '.machines[] | [.name, .ssh.user, .ssh.host] | @tsv'",
    )
)
def show_inventory(inventory: opt.Inventory, *, output: opt.Output = "table") -> None:
    """Validate an inventory, and show its hosts, their SSH settings, and each variable's value and source.

    No host is contacted, and passwords are hidden. Exits with 2 if the inventory is invalid.
    """
    from cpkit.inventory.load import read_inventory
    from cpkit.output.inventory import inventory_json, inventory_page

    loaded = read_inventory(inventory)
    warn_ignored_hosts(loaded.cluster)
    if output == "json":
        echo(inventory_json(loaded))
    else:
        print_page(inventory_page(loaded))


init_app = new_app()
HOSTS = "NAME=ADDRESS[,…]"
TargetArgument = Annotated[
    str, typer.Argument(metavar="NAME|DIR", help="Cluster name (creates ./inventories/NAME), or a directory.")
]
UserOption = Annotated[str, typer.Option(help="SSH user. Must be root or have sudo access.")]
KeyOption = Annotated[str, typer.Option(metavar="FILE", help="SSH private key file.")]
INIT_EXAMPLE = examples(
    "cpkit init prod --control-plane cp1=192.0.2.11,cp2=192.0.2.12,cp3=192.0.2.13 "
    "--load-balancer lb1=192.0.2.21,lb2=192.0.2.22 --worker wk1=192.0.2.31,wk2=192.0.2.32 "
    "--endpoint 192.0.2.100 --user admin"
)


@init_app.command(epilog=INIT_EXAMPLE)
def init(
    target: TargetArgument,
    *,
    control_plane: Annotated[
        list[str], typer.Option(metavar=HOSTS, help="Control-plane hosts: 1, 3, 5, or 7. Can be repeated.")
    ],
    endpoint: Annotated[
        str,
        typer.Option(metavar="HOST[:PORT]", help="API endpoint. With load balancers, this is their virtual IP (VIP)."),
    ],
    load_balancer: Annotated[
        list[str] | None,
        typer.Option(metavar=HOSTS, help="Load balancer hosts. Omit if you use your own load balancer."),
    ] = None,
    worker: Annotated[list[str] | None, typer.Option(metavar=HOSTS, help="Worker hosts. Can be repeated.")] = None,
    user: UserOption = "",
    key: KeyOption = "",
    kubernetes_version: Annotated[
        str,
        typer.Option(
            metavar="VERSION", help="Kubernetes version, for example 1.36.3 or 1.36.", show_default="chosen by cpkit"
        ),
    ] = "",
    output: opt.Output = "table",
) -> None:
    """Generate an inventory for a new cluster.

    Writes hosts.yml and group_vars/all.yml, which documents every variable and its default. An invalid inventory is not
    saved, and an existing one is never overwritten.
    """
    from cpkit.inventory.template import InitRequest, create_inventory

    request = InitRequest(
        target=target,
        control_plane=_parse_hosts("--control-plane", control_plane),
        load_balancers=_parse_hosts("--load-balancer", load_balancer or []),
        workers=_parse_hosts("--worker", worker or []),
        endpoint=endpoint,
        user=user,
        key=key,
        kubernetes_version=kubernetes_version,
    )
    names = [name for name, _ in (*request.control_plane, *request.load_balancers, *request.workers)]
    if twice := next((name for name in names if names.count(name) > 1), None):
        raise UsageError(f"duplicate host name {twice}", hint="Each host needs a unique name and has one role.")
    directory = create_inventory(request)
    named = directory.name if directory.parent.name == "inventories" and "/" not in target else str(directory)
    text = f"""Wrote {directory}/hosts.yml and {directory}/group_vars/all.yml.

Next, once the SSH host keys are in ~/.ssh/known_hosts:
  cpkit preflight -i {quote(named)}
  cpkit bootstrap -i {quote(named)}"""
    print_result(output, text, inventory=directory)


def _parse_hosts(option: str, values: list[str]) -> tuple[tuple[str, str], ...]:
    hosts: list[tuple[str, str]] = []
    for word in (word.strip() for value in values for word in value.split(",")):
        name, equals, address = word.partition("=")
        if not (name and equals and address):
            raise UsageError(
                f"{option}: {word!r} is not NAME=ADDRESS", hint="For example: cp1=192.0.2.11,cp2=192.0.2.12"
            )
        hosts.append((name, address))
    return tuple(hosts)


adopt_app = new_app()


@adopt_app.command(
    epilog=examples(
        "cpkit adopt prod --host cp1=192.0.2.11 --user admin --dry-run",
        "cpkit adopt prod --host cp1=192.0.2.11 --user admin",
        "cpkit adopt prod --host cp1=203.0.113.1,cp2=203.0.113.2,cp3=203.0.113.3 --user admin --key ~/.ssh/id_ed25519",
        note="Exit codes: 0 cluster discovered, 3 refused, 4 a node's state is unknown.",
    )
)
def adopt(
    target: TargetArgument,
    *,
    host: Annotated[
        list[str],
        typer.Option(
            metavar=HOSTS,
            help="A control-plane node, named as in `kubectl get nodes`. List other nodes only if their SSH "
            "address differs from their node address.",
        ),
    ],
    user: UserOption = "",
    key: KeyOption = "",
    ssh_args: Annotated[
        str,
        typer.Option(
            metavar="OPTIONS", help="Additional ssh options, for example `-o ProxyJump=admin@bastion.example.org`."
        ),
    ] = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the discovered cluster without writing an inventory.")
    ] = False,
    ask_become_pass: opt.AskBecomePass = False,
    output: opt.Output = "table",
) -> None:
    """Generate an inventory for a running kubeadm or Kubespray cluster.

    No host is changed. With the inventory, cpkit can check health and certificates, and take and verify backups. For
    kubeadm clusters, it can also renew certificates, restore, and upgrade.

    If the cluster is not supported, cpkit refuses and explains why. An existing inventory is never overwritten.
    """
    from cpkit.operations.adopt.adopt import AdoptRequest, adopt
    from cpkit.output.adoption import adoption_json, adoption_text

    hosts = _parse_hosts("--host", host)
    request = AdoptRequest(target, hosts, user, key, ssh_args, sudo_password(ask_become_pass), dry_run)
    with run_view() as view:
        adoption = adopt(request, view.status)
    echo(adoption_json(adoption) if output == "json" else adoption_text(adoption))


schema_app = new_app()


@schema_app.command(epilog=examples("cpkit schema | jq '.properties | keys'"))
def schema(
    *,
    hosts: Annotated[bool, typer.Option("--hosts", help="Print the schema for hosts.yml instead.")] = False,
) -> None:
    """Print the JSON Schema for group_vars/all.yml, with the description, type, and default of every variable."""
    from cpkit.inventory.schema import hosts_schema, variables_schema

    print_json(hosts_schema() if hosts else variables_schema())
