"""Commands that need a control plane of cpkit's refuse one of kubeadm's before anything is read or changed."""

import os
import subprocess
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest
import typer

from cpkit import ansible
from cpkit.cli.app import COMMANDS, app
from cpkit.errors import Refused
from cpkit.paths import ansible_root
from tests.contract.cli import invoke

REFUSED = (
    "preflight",
    "bootstrap",
    "rotate-certs --ca all",
    "rotate-certs --csr-dir folder",
    "encryption status",
    "encryption rotate",
    "plan",
    "reconfigure",
    "reset",
    "upgrade finalize",
    "upgrade rollback",
    "node add cp9=192.0.2.9",
    "node remove cp1",
    "node replace cp1",
    "operator install --image x",
    "operator uninstall",
)
WORKS = {
    *("health", "certs", "rotate-certs", "kubeconfig", "gate", "inventory", "unlock"),
    *("upgrade plan", "upgrade rolling", "restore etcd", "artifacts fetch", "artifacts export"),
    *(f"runs {name}" for name in ("list", "show", "report")),
    *(f"backup {name}" for name in ("etcd", "list", "show", "verify", "open", "prune", "delete")),
    *(f"etcd {name}" for name in ("members", "alarms", "defrag", "compact", "recover-space", "move-leader", "recover")),
}


def commands() -> Iterator[str]:
    """Every command that takes an inventory."""
    for name, (module, _) in COMMANDS.items():
        callback = getattr(import_module(f"cpkit.cli.{module}"), f"{name.replace('-', '_')}_app")
        command = typer.main.get_command(callback)
        subcommands = {f"{name} {sub}": subcommand for sub, subcommand in getattr(command, "commands", {}).items()}
        for words, subcommand in (subcommands or {name: command}).items():
            if any(option.name == "inventory" for option in subcommand.params):
                yield words


def test_it_is_decided_for_every_command() -> None:
    asked = set(commands())
    assert asked - WORKS == {words for words in asked - WORKS if any(line.startswith(words) for line in REFUSED)}
    assert asked >= WORKS


@pytest.fixture
def inventory(tmp_path: Path) -> Path:
    hosts = tmp_path / "hosts.yml"
    hosts.write_text(
        "all:\n  vars: {cluster_name: prod, cluster_endpoint: 192.0.2.100, cluster_layout: kubeadm}\n"
        "  children: {control_plane: {hosts: {cp1: {ansible_host: 127.0.0.1, ansible_port: 1}}}}\n"
    )
    return hosts


@pytest.mark.parametrize("words", REFUSED)
def test_a_command_refuses_and_names_another(inventory: Path, words: str) -> None:
    key = inventory.with_name("key")
    key.write_text("AGE-SECRET-KEY-1\n")
    with pytest.raises(Refused, match="kubeadm manages the control plane of prod") as refused:
        invoke(app, *words.replace("KEY", str(key)).split(), "-i", str(inventory))
    assert refused.value.hint.startswith("Instead: ")


@pytest.mark.parametrize("words", ["restore etcd", "etcd recover"])
@pytest.mark.parametrize(
    ("variable", "text"),
    [
        ("cluster_external_etcd: {e1: 'https://127.0.0.1:1'}", "an external etcd"),
        ("kube_apiserver_extra_args: {etcd-servers-overrides: '/events#https://127.0.0.1:1'}", "a second etcd"),
    ],
)
def test_no_restore_begins_beside_an_etcd_that_would_run_on(
    inventory: Path, words: str, variable: str, text: str
) -> None:
    inventory.write_text(inventory.read_text().replace("kubeadm", f"kubeadm, {variable}"))
    with pytest.raises(Refused, match=text):
        invoke(app, *words.split(), "-i", str(inventory))


CARE = ("rotate-certs", "upgrade plan", "upgrade rolling --to 1.37", "restore etcd", "etcd recover")


@pytest.mark.parametrize("words", [*REFUSED, *CARE])
def test_nothing_changes_a_cluster_of_kubespray(inventory: Path, words: str) -> None:
    inventory.write_text(inventory.read_text().replace("kubeadm", "kubespray"))
    with pytest.raises(Refused, match="kubespray manages the control plane of prod") as refused:
        invoke(app, *words.split(), "-i", str(inventory))
    assert refused.value.hint.startswith("Instead: Kubespray's " if words in CARE else "Instead: ")


@pytest.mark.parametrize(
    ("tool", "playbook"), [("kubeadm", "site"), ("kubeadm", "upgrade"), ("kubespray", "kubeadm_upgrade")]
)
def test_a_playbook_refuses_without_cpkit_as_well(inventory: Path, tool: str, playbook: str) -> None:
    inventory.write_text(inventory.read_text().replace("kubeadm", tool))
    done = subprocess.run(
        [ansible.program(), "-i", inventory, ansible_root() / f"playbooks/{playbook}.yml"],
        env=os.environ | {"ANSIBLE_CONFIG": str(ansible.configuration()), "ANSIBLE_NOCOLOR": "1"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert f"{tool} manages the control plane of prod" in " ".join(done.stdout.split())
