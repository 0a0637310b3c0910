"""Add nodes to a hosts file and remove them, without changing any other byte."""

from pathlib import Path

import pytest

from cpkit.errors import UsageError
from cpkit.inventory.edit import with_address, with_nodes, without_nodes, write_hosts, write_versions
from cpkit.inventory.load import load_inventory

HOSTS = """\
# Ours, do not touch.
all:
  children:
    control_plane:
      hosts:
        cp1: {ansible_host: 192.0.2.11}  # rack 1
        cp2:
          ansible_host: 192.0.2.12
          node_address: 198.51.100.12
        cp3: {ansible_host: 192.0.2.13}

    # The balancers.
    load_balancer:
      hosts:
        lb1: {ansible_host: 192.0.2.21}
"""
VARIABLES = "cluster_name: prod\ncluster_endpoint: 192.0.2.100\n"


@pytest.fixture
def hosts(tmp_path: Path) -> Path:
    (tmp_path / "group_vars").mkdir()
    (tmp_path / "group_vars" / "all.yml").write_text(VARIABLES)
    path = tmp_path / "hosts.yml"
    path.write_text(HOSTS)
    path.chmod(0o640)
    return path


def names(hosts: Path) -> list[str]:
    return [node.name for node in load_inventory(hosts).control_plane]


def test_nodes_are_added_after_the_last_one_and_removed_without_a_trace(hosts: Path) -> None:
    text, cluster = with_nodes(hosts, {"cp4": "192.0.2.14", "cp5": "192.0.2.15"})
    assert [node.name for node in cluster.control_plane] == ["cp1", "cp2", "cp3", "cp4", "cp5"]
    assert hosts.read_text() == HOSTS, "nothing is written yet"
    more = "        cp4: {ansible_host: 192.0.2.14}\n        cp5: {ansible_host: 192.0.2.15}\n"
    last = "        cp3: {ansible_host: 192.0.2.13}\n"
    assert text == HOSTS.replace(last, last + more)
    assert cluster.inventory == hosts
    assert [node.name for node in write_hosts(hosts, text).control_plane] == names(hosts)
    assert hosts.stat().st_mode & 0o777 == 0o640
    assert without_nodes(hosts, frozenset({"cp4", "cp5"})) == HOSTS
    assert [path.name for path in sorted(hosts.parent.iterdir())] == ["group_vars", "hosts.yml"]


def test_a_node_of_several_lines_is_removed_completely(hosts: Path) -> None:
    text = without_nodes(hosts, frozenset({"cp2"}))
    assert "192.0.2.12" not in text
    assert "198.51.100.12" not in text
    assert len(HOSTS.splitlines()) - len(text.splitlines()) == 3


def test_a_node_is_added_to_a_file_without_a_final_newline(hosts: Path) -> None:
    one_node = HOSTS.partition("        cp2:")[0].rstrip() + "\n    "
    one_node = f"all:\n  children:\n{one_node.partition('children:')[2].strip(chr(10)).rstrip()}"
    hosts.write_text(one_node)
    (hosts.parent / "group_vars" / "all.yml").write_text(VARIABLES.replace("192.0.2.100", "api.example.org"))
    text, _ = with_nodes(hosts, {"cp2": "192.0.2.12"})
    assert text == f"{one_node}\n        cp2: {{ansible_host: 192.0.2.12}}\n"


def test_a_new_address_changes_nothing_else(hosts: Path) -> None:
    text, cluster = with_address(hosts, "cp1", "192.0.2.31")
    assert text == HOSTS.replace("192.0.2.11", "192.0.2.31")
    assert cluster.control_plane[0].ssh.host == "192.0.2.31"
    with pytest.raises(UsageError, match="variables other than its address"):
        with_address(hosts, "cp2", "192.0.2.32")


def test_a_link_to_a_hosts_file_stays_one(hosts: Path) -> None:
    shared = hosts.rename(hosts.with_name("shared.yml"))
    hosts.symlink_to(shared)
    write_hosts(hosts, with_address(hosts, "cp3", "192.0.2.14")[0])
    assert hosts.is_symlink()
    assert "192.0.2.14" in shared.read_text()


@pytest.mark.parametrize(
    ("nodes", "message"),
    [
        ({"cp4": "192.0.2.11"}, "same address"),
        ({"cp4": "cp4.example.org"}, "not an IPv4 address"),
        ({"CP_4": "192.0.2.14"}, "not a valid node name"),
        ({"lb1": "192.0.2.14"}, "in two groups"),
        ({f"cp{n}": f"192.0.2.1{n}" for n in range(4, 9)}, "etcd slows down beyond 7"),
    ],
)
def test_an_invalid_cluster_is_refused_before_anything_is_written(
    hosts: Path, nodes: dict[str, str], message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        with_nodes(hosts, nodes)
    assert hosts.read_text() == HOSTS
    assert len(list(hosts.parent.iterdir())) == 2


@pytest.mark.parametrize(
    "line",
    [
        "    control_plane: {hosts: {cp1: {ansible_host: 192.0.2.11}, cp2: {ansible_host: 192.0.2.12}}}\n",
        "    control_plane:\n      hosts: {cp1: {ansible_host: 192.0.2.11}, cp2: {ansible_host: 192.0.2.12}}\n",
    ],
)
def test_hosts_on_one_line_are_left_to_the_user(hosts: Path, line: str) -> None:
    hosts.write_text(f"all:\n  children:\n{line}    load_balancer: {{hosts: {{lb1: {{ansible_host: 192.0.2.21}}}}}}\n")
    before = hosts.read_text()
    with pytest.raises(UsageError, match="not listed one per line"):
        with_nodes(hosts, {"cp4": "192.0.2.14"})
    assert hosts.read_text() == before


def test_groups_may_be_below_others_and_have_others_below(hosts: Path) -> None:
    racks = HOSTS.replace(
        "    control_plane:\n      hosts:\n",
        """\
    kubernetes:
      children:
        control_plane:
          hosts:
            cp0: {ansible_host: 192.0.2.10}
          children:
            rack_a:
    rack_a:
      hosts:
""",
    )
    hosts.write_text(racks)
    text, cluster = with_nodes(hosts, {"cp4": "192.0.2.14"})
    first = "            cp0: {ansible_host: 192.0.2.10}\n"
    assert text == racks.replace(first, f"{first}            cp4: {{ansible_host: 192.0.2.14}}\n")
    assert len(cluster.control_plane) == 5
    assert "192.0.2.10" not in without_nodes(hosts, frozenset({"cp0"}))


def test_a_node_is_removed_from_a_group_below(hosts: Path) -> None:
    racks = """\
all:
  children:
    control_plane:
      children:
        rack_a:
          hosts:
            cp1: {ansible_host: 192.0.2.11}
        rack_b:
          hosts:
            cp2: {ansible_host: 192.0.2.12}
            cp3: {ansible_host: 192.0.2.13}
"""
    hosts.write_text(racks)
    assert without_nodes(hosts, frozenset({"cp2"})) == racks.replace(
        "            cp2: {ansible_host: 192.0.2.12}\n", ""
    )
    with pytest.raises(UsageError, match="cannot edit the group control_plane"):  # in which rack is it?
        with_nodes(hosts, {"cp4": "192.0.2.14"})


def test_line_ends_of_windows_are_kept(hosts: Path) -> None:
    windows, variables = HOSTS.replace("\n", "\r\n"), hosts.parent / "group_vars" / "all.yml"
    hosts.write_bytes(windows.encode())
    write_hosts(hosts, with_nodes(hosts, {"cp4": "192.0.2.14"})[0])
    write_hosts(hosts, with_address(hosts, "cp4", "192.0.2.15")[0])
    assert b"192.0.2.15}\r\n" in hosts.read_bytes()
    write_hosts(hosts, without_nodes(hosts, frozenset({"cp4"})))
    assert hosts.read_bytes() == windows.encode()
    variables.write_bytes(VARIABLES.replace("\n", "\r\n").encode() + b"cluster_kubernetes_version: 1.36.3  # ours\r\n")
    assert write_versions(hosts, {"cluster_kubernetes_version": "1.37.2", "cluster_etcd_version": "3.7.0"}) == variables
    after = VARIABLES + "cluster_kubernetes_version: 1.37.2  # ours\ncluster_etcd_version: 3.7.0\n"
    assert variables.read_bytes() == after.replace("\n", "\r\n").encode()


@pytest.mark.parametrize("auto", ["auto", '"auto"'])
def test_an_etcd_version_replaces_auto(hosts: Path, auto: str) -> None:
    variables = hosts.parent / "group_vars" / "all.yml"
    variables.write_text(f"{VARIABLES}cluster_etcd_version: {auto}\n")
    assert write_versions(hosts, {"cluster_etcd_version": "3.6.18"}) == variables
    assert variables.read_text() == f"{VARIABLES}cluster_etcd_version: {auto.replace('auto', '3.6.18')}\n"
