"""`cpkit adopt` on machines that have no cluster of kubeadm's."""

import getpass
from pathlib import Path

import pytest

from cpkit.cli.inventory import adopt_app
from cpkit.errors import Refused, UsageError
from tests.contract.cli import invoke
from tests.contract.sshd import Sshd

NOBODY = ("--host", "cp1=127.0.0.1", "--ssh-args", "-o Port=1")


def test_a_machine_without_kubernetes_is_refused_and_nothing_is_written(
    server: Sshd, working_directory: Path, tmp_path: Path
) -> None:
    known = server.pin(tmp_path / "known_hosts")
    way = ("--user", getpass.getuser(), "--key", str(server.key))
    options = f"-o Port={server.port} -o UserKnownHostsFile={known}"
    # Other tests may run an API server on this machine.
    refusal = "cp1: (kube-apiserver is not running on this host|kube-apiserver runs as a service)"
    with pytest.raises(Refused, match=refusal) as caught:
        invoke(adopt_app, "prod", "--host", "cp1=127.0.0.1", *way, "--ssh-args", options)
    assert "nothing was changed on any host" in caught.value.hint
    assert [*working_directory.iterdir()] == [known]


@pytest.mark.parametrize("more", [(), ("--dry-run",)])
def test_an_inventory_that_exists_is_never_touched(working_directory: Path, more: tuple[str, ...]) -> None:
    hosts = working_directory / "inventories" / "prod" / "hosts.yml"
    hosts.parent.mkdir(parents=True)
    hosts.write_text("mine")
    with pytest.raises(UsageError, match="inventories/prod already exists; not overwritten"):
        invoke(adopt_app, "prod", *NOBODY, *more)
    assert hosts.read_text() == "mine"


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("Bad_Name", *NOBODY), "cluster_name is not valid"),
        (("prod", "--host", "192.0.2.11"), "--host: '192.0.2.11' is not NAME=ADDRESS"),
        (("prod", "--host", "cp1=127.0.0.1", "--ssh-args", "uptime"), "'uptime', which is not an ssh option"),
    ],
)
def test_wrong_input_is_refused_before_any_connection(
    working_directory: Path, words: tuple[str, ...], text: str
) -> None:
    with pytest.raises(UsageError, match=text):
        invoke(adopt_app, *words)
    assert not [*working_directory.iterdir()]
