import json
import re
from pathlib import Path

import pytest
from typer import Typer
from typer.testing import CliRunner, Result

from cpkit.cli.bootstrap import bootstrap_app
from cpkit.cli.inventory import init_app, schema_app
from cpkit.errors import Exit, UsageError
from cpkit.inventory.load import load_inventory
from cpkit.inventory.spec import ClusterSpec
from cpkit.inventory.template import InitRequest, create_inventory
from cpkit.paths import ansible_root
from tests.contract.cli import invoke

# The command that writes inventories/example.
EXAMPLE = [
    "example",
    *("--control-plane", "cp1=192.0.2.11,cp2=192.0.2.12,cp3=192.0.2.13"),
    *("--load-balancer", "lb1=192.0.2.21,lb2=192.0.2.22"),
    *("--worker", "wk1=192.0.2.31,wk2=192.0.2.32"),
    *("--endpoint", "192.0.2.100", "--user", "admin", "--key", "~/.ssh/id_ed25519"),
]


pytestmark = pytest.mark.usefixtures("working_directory")


def run(*words: str, app: Typer = init_app) -> Result:
    return invoke(app, *words)


def files(folder: Path) -> dict[str, str]:
    paths = filter(Path.is_file, folder.rglob("*"))
    return {str(path.relative_to(folder)): re.sub(r".*`make generate`.*\n", "", path.read_text()) for path in paths}


def test_the_example_is_what_init_writes(working_directory: Path) -> None:
    assert run(*EXAMPLE).exit_code == 0
    assert files(working_directory / "inventories" / "example") == files(ansible_root() / "inventories" / "example")


def test_a_new_inventory_loads_with_the_requested_values(working_directory: Path) -> None:
    run("prod", *EXAMPLE[1:], "--kubernetes-version", "1.35")
    cluster = load_inventory("prod")
    assert cluster.name == "prod"
    assert [(node.name, node.address) for node in cluster.load_balancers] == [
        ("lb1", "192.0.2.21"),
        ("lb2", "192.0.2.22"),
    ]
    assert cluster.endpoint.host == "192.0.2.100"
    assert cluster.nodes[0].ssh.user == "admin"
    assert cluster.nodes[0].ssh.key_file == Path.home() / ".ssh" / "id_ed25519"
    assert cluster.spec.kubernetes.series == "1.35"
    assert cluster.inventory.parent == working_directory / "inventories" / "prod"


def test_every_variable_is_documented_with_its_real_default() -> None:
    run(*EXAMPLE)
    path = Path("inventories/example/group_vars/all.yml")
    text = path.read_text()
    written = set(re.findall(r"^(?:# )?(\w+): ", text, re.MULTILINE)) & set(ClusterSpec.model_fields)
    assert written == set(ClusterSpec.model_fields)
    assert not re.findall(r"^# --- (\w+_\w+) ---", text, re.MULTILINE), (
        "add a title to _TITLES in inventory/template.py"
    )
    before = load_inventory("example").spec
    names = "|".join(ClusterSpec.model_fields)
    path.write_text(re.sub(rf"^# (?=(?:{names}): )", "", text, flags=re.MULTILINE))
    assert path.read_text() != text
    assert load_inventory("example").spec == before


def test_an_inventory_can_be_written_to_any_directory(working_directory: Path) -> None:
    run("deep/down/prod", "--control-plane", "a=192.0.2.1", "--endpoint", "192.0.2.1")
    assert load_inventory("deep/down/prod").name == "prod"
    assert (working_directory / "deep" / "down" / "prod").stat().st_mode & 0o700 == 0o700
    assert [path.name for path in (working_directory / "deep" / "down").iterdir()] == ["prod"]


def test_an_existing_inventory_is_not_changed(working_directory: Path) -> None:
    run(*EXAMPLE)
    before = files(working_directory)
    with pytest.raises(UsageError, match="already exists"):
        run("example", "--control-plane", "a=192.0.2.1", "--endpoint", "192.0.2.1")
    assert files(working_directory) == before


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (
            ("p", "--control-plane", "a=192.0.2.1,b=192.0.2.2", "--endpoint", "192.0.2.9"),
            "2 control-plane nodes are no safer",
        ),
        (("p", "--control-plane", "a=192.0.2.1", "--endpoint", "192.0.2.1:1"), "port 6443"),
        (
            ("p", "--control-plane", "a=192.0.2.1,a=192.0.2.2,a=192.0.2.3", "--endpoint", "x"),
            "duplicate host name a",
        ),
        (("p", "--control-plane", "a: b=192.0.2.1", "--endpoint", "x"), "'a: b'"),
        (("p", "--control-plane", "a={{ x }}", "--endpoint", "x"), "'{{ x }}' is no"),
        (("p", "--control-plane", "a=192.0.2.1", "--endpoint", "{{ x }}"), "'{{ x }}' is no"),
        (("Bad_Name", "--control-plane", "a=192.0.2.1", "--endpoint", "x"), "cluster_name is not valid"),
        (("p", "--control-plane", "192.0.2.1", "--endpoint", "x"), "is not NAME=ADDRESS"),
        (("p", "--control-plane", "a=192.0.2.1", "--endpoint", "x", "--kubernetes-version", "1.20"), "not supported"),
    ],
)
def test_an_invalid_inventory_is_not_written(working_directory: Path, words: tuple[str, ...], text: str) -> None:
    with pytest.raises(UsageError, match=re.escape(text)) as caught:
        run(*words)
    assert caught.value.code is Exit.USAGE
    assert [*working_directory.iterdir()] == []


@pytest.fixture(params=[".", "./link", "new/deeper/prod"])
def place(request: pytest.FixtureRequest, working_directory: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Make an empty folder and a link to it; return where an inventory may go."""
    (working_directory / "folder").mkdir()
    (working_directory / "link").symlink_to("folder")
    monkeypatch.chdir(working_directory / "folder" if request.param == "." else working_directory)
    return str(request.param)


def test_an_invalid_inventory_leaves_every_folder_as_it_was(working_directory: Path, place: str) -> None:
    with pytest.raises(UsageError, match="port 6443"):
        run(place, "--control-plane", "a=192.0.2.1", "--endpoint", "192.0.2.1:1")
    assert {path.name for path in working_directory.rglob("*")} == {"folder", "link"}


def test_an_interrupted_init_leaves_every_folder_as_it_was(
    working_directory: Path, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(path: Path, hint: str) -> None:
        assert (path / "hosts.yml").exists(), hint
        raise KeyboardInterrupt

    monkeypatch.setattr("cpkit.inventory.template.load_draft", interrupted)
    with pytest.raises(KeyboardInterrupt):
        create_inventory(InitRequest(place, (("a", "192.0.2.1"),), (), "192.0.2.1"))
    assert {path.name for path in working_directory.rglob("*")} == {"folder", "link"}


def test_a_new_cluster_with_an_even_number_of_nodes_is_refused(
    working_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(working_directory / "state"))
    run("prod", "--control-plane", "a=127.0.0.2", "--endpoint", "127.0.0.100")
    hosts = working_directory / "inventories" / "prod" / "hosts.yml"
    closed = "ansible_port: 1}\\n"
    nodes = rf"\1a: {{ansible_host: 127.0.0.2, {closed}\1b: {{ansible_host: 127.0.0.3, {closed}"
    hosts.write_text(re.sub(r"^( *)a: .*\n", nodes, hosts.read_text(), flags=re.MULTILINE))
    assert len(load_inventory("prod").control_plane) == 2
    with pytest.raises(UsageError, match="2 control-plane nodes are no safer than 1: etcd quorum needs 2 of them"):
        run("-i", "prod", "--yes", app=bootstrap_app)


def test_schema_prints_every_variable_with_its_meaning() -> None:
    printed = json.loads(CliRunner().invoke(schema_app, []).stdout)
    assert set(ClusterSpec.model_fields) <= set(printed["properties"])
    assert all(printed["properties"][name]["description"] for name in printed["properties"])
    assert json.loads(CliRunner().invoke(schema_app, ["--hosts"]).stdout)["required"] == ["all"]
