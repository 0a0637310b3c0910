"""Follow the README in a clone, on a terminal, and run the commands from the docs. The tests run in order."""

import json
import os
import pty
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from cpkit.errors import Exit
from cpkit.kube import default_kubeconfig_path
from cpkit.lab.layout import known_layout
from tests.contract.test_docs import COMMAND_REFERENCE, PAGES, ROOT, blocks_of, commands_of
from tests.e2e.lab import TIMEOUT, Lab, LabFactory

pytestmark = pytest.mark.long(minutes=15)

MACHINES = {11: "cp1", 12: "cp2", 13: "cp3", 14: "sp1", 21: "lb1", 22: "lb2", 31: "wk1", 32: "wk2"}
# These need machines, files, servers or a state that this cluster does not have, or run until they are stopped.
NEEDS_MORE = re.compile(
    r"cp4|wk3|=|NAME|example\.org|…|--oidc|--recover-expired|--address|--csr-dir|backup open|finalize|etcd recover"
)
OF_LABS = ("ansible_ssh", "kubelet_config", "kube_proxy_config")
CHANGES = re.compile(r"(node|reconfigure|reset|restore|rotate-certs|upgrade rolling) ")
GUIDES = [page for page in PAGES if page.is_relative_to(ROOT / "docs") and page != COMMAND_REFERENCE]
OF_PAGES = {" ".join(words) for page in GUIDES for words in commands_of(page.read_text(), spans=False)}


@dataclass(frozen=True)
class Reader:
    """A reader who types the documented commands, with the lab's addresses and a unique name instead of prod."""

    lab: Lab
    home: Path

    @property
    def name(self) -> str:
        return f"{self.lab.name}-prod"

    def type(self, line: str, *, answer: str = "y") -> str:
        addresses = {100: str(known_layout(self.lab.name).vip)} | {n: self.lab.address(m) for n, m in MACHINES.items()}
        line = re.sub(r"192\.0\.2\.(\d+)", lambda match: addresses[int(match[1])], line)
        line = re.sub(r"\bprod\b", self.name, line).replace("~/", f"{self.home}/")
        others = (place for place in os.get_exec_path() if not Path(place, "cpkit").exists())
        variables = {"PATH": ":".join([f"{self.home}/cpkit/bin", *others]), "XDG_STATE_HOME": f"{self.home}/state"}
        keyboard, terminal = pty.openpty()
        os.write(keyboard, f"{answer}\n".encode())
        done = subprocess.run(
            ["bash", "-ec", line],
            stdin=terminal,
            cwd=self.home / "clone",
            env=os.environ | variables,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        os.close(keyboard)
        os.close(terminal)
        print(f"$ {line}\n{done.stderr}{done.stdout}")  # noqa: T201 - what a user reads
        assert done.returncode == Exit.OK
        return done.stdout


@pytest.fixture(scope="module")
def reader(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    reader = Reader(make_lab(nodes=3, balancers=2, workers=2, spare=1), tmp_path_factory.mktemp("home"))
    yield reader
    default_kubeconfig_path(reader.name).unlink(missing_ok=True)


def lines_of(title: str) -> list[str]:
    """The commands in a section of the README."""
    section = PAGES[0].read_text().partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    assert section, title
    return "".join(blocks_of(section)).replace("\\\n", " ").splitlines()


def test_from_the_clone_to_a_proven_backup(reader: Reader) -> None:
    yaml = YAML()
    subprocess.run(["git", "clone", "--quiet", ROOT, reader.home / "clone"], check=True)
    of_lab = yaml.load(reader.lab.inventory / "group_vars/all.yml")
    for line in lines_of("Create a cluster"):
        reader.type(line)
        if line.startswith("cpkit init"):  # add the lab's SSH settings, and what containers need
            with (reader.home / "clone/inventories" / reader.name / "group_vars/all.yml").open("a") as file:
                yaml.dump({name: value for name, value in of_lab.items() if name.startswith(OF_LABS)}, file)
    (backup,) = json.loads(reader.type("cpkit backup list -i prod -o json"))["backups"]
    assert backup["proven"]
    reader.type("echo 'backup_keep_last: 144' >> inventories/prod/group_vars/all.yml")  # as in docs/backup.md


@pytest.mark.parametrize("line", sorted(line for line in OF_PAGES if "-i prod" in line and not NEEDS_MORE.search(line)))
def test_a_command_of_the_pages_runs_or_shows_its_plan(reader: Reader, line: str) -> None:
    assert reader.type(f"cpkit {line} --dry-run" if CHANGES.match(line) else f"cpkit {line}")


def test_the_quorum_example_runs(reader: Reader) -> None:
    assert "3 of 3" in reader.type("python docs/examples/check_quorum.py prod")


def test_the_maintenance_commands_work(reader: Reader) -> None:
    """Nothing has expired here. The upgrade, which takes longest, is left to the journey."""
    for line in (line for line in lines_of("Maintain and repair it") if "--recover-expired" not in line):
        if "replace cp3" in line.replace(" -i prod", ""):
            reader.lab.power_off("cp3")
        reader.type(
            f"{line} --dry-run" if "upgrade" in line else line, answer=reader.name if "restore" in line else "y"
        )
    assert json.loads(reader.type("cpkit health -i prod -o json"))["etcd"]["fault_tolerance"] == 1


def test_a_reset_reports_what_is_kept(reader: Reader) -> None:
    assert "/opt/cpkit" in reader.type("cpkit reset -i prod 2>&1", answer=reader.name)
    left = "nft list tables | grep cpkit; pgrep -f [m]etrics_relay; pidof etcd kubelet metrics-server; true"
    assert {reader.lab.on(node, left) for node in ("cp1", "wk1")} == {""}
