"""The way to a machine is the one that the user's own ssh takes."""

import getpass
from pathlib import Path

import pytest

from cpkit.errors import UsageError
from cpkit.inventory.cluster import SshTarget
from cpkit.ssh import route

ME = getpass.getuser()


@pytest.fixture
def config(empty_home: Path) -> Path:
    return empty_home / ".ssh" / "config"


def known_hosts(*paths: str) -> tuple[str, ...]:
    return ("-o", f"UserKnownHostsFile={' '.join(paths)}")


def test_an_inventory_goes_before_ssh_config(config: Path) -> None:
    config.write_text("Host cp1\n HostName 10.0.0.1\n Port 2200\n User configured\n IdentityFile /k1\n")
    (hop,) = route(SshTarget("cp1", user=""))
    assert (hop.host, hop.port, hop.user, hop.key_files[0]) == ("10.0.0.1", 2200, "configured", Path("/k1"))
    target = SshTarget("cp1", user="admin", port=2222, key_file=Path("/my key"), options=known_hosts("/a", "/b"))
    (hop,) = route(target)
    assert (hop.host, hop.port, hop.user, hop.key_files[0]) == ("10.0.0.1", 2222, "admin", Path("/my key"))
    assert hop.known_hosts == (Path("/a"), Path("/b"))


def test_include_match_and_comments_are_understood(config: Path) -> None:
    more = config.with_name("more")
    more.write_text('Host cp1\n Port 2201 # the new one\nMatch originalhost cp1 exec "true"\n User matched\n')
    config.write_text(f"Include {more}\nHost cp1\n HostName 10.0.0.1\n Port 2200\n")
    (hop,) = route(SshTarget("cp1", user=""))
    assert (hop.host, hop.port, hop.user) == ("10.0.0.1", 2201, "matched")


@pytest.mark.parametrize(
    ("jump", "hops"),
    [
        ("bastion", [f"{ME}@bastion:22"]),
        ("me@bastion:2222", ["me@bastion:2222"]),
        ("ssh://me@bastion:2222", ["me@bastion:2222"]),
        ("[fd00::1]:2222", [f"{ME}@[fd00::1]:2222"]),
        ("one,two@two:2", [f"{ME}@one:22", "two@two:2"]),
        ("none", []),
        ("", []),
    ],
)
@pytest.mark.usefixtures("config")
def test_proxy_jumps_are_hops_before_the_node(jump: str, hops: list[str]) -> None:
    resolved = route(SshTarget("cp1", proxy_jump=jump))
    assert [f"{hop.user}@{hop}" for hop in resolved[:-1]] == hops
    assert resolved[-1].host == "cp1"


def test_a_proxy_jump_in_ssh_config_is_reached_by_its_own(config: Path) -> None:
    config.write_text(
        "Host cp1\n ProxyJump inner\n"
        "Host inner\n HostName 10.0.0.9\n User jumper\n ProxyJump outer\n"
        "Host outer\n Port 2222\n"
    )
    hops = route(SshTarget("cp1"))
    assert [str(hop) for hop in hops] == ["outer:2222", "10.0.0.9:22", "cp1:22"]
    assert [hop.user for hop in hops] == [ME, "jumper", "root"]
    # Only the first of a written chain is reached as its configuration says.
    written = route(SshTarget("cp1", proxy_jump="outer,inner"))
    assert [hop.host for hop in written] == ["outer", "10.0.0.9", "cp1"]


def test_another_configuration_counts_for_jump_hosts_too(config: Path) -> None:
    other = config.with_name("other")
    other.write_text("Host cp1\n ProxyJump bastion\nHost bastion\n Port 2222\n")
    assert [str(hop) for hop in route(SshTarget("cp1", options=("-F", str(other))))] == ["bastion:2222", "cp1:22"]


def test_what_ssh_refuses_is_refused_in_its_words(config: Path) -> None:
    config.write_text("Host one\n ProxyJump two\nHost two\n ProxyJump one\n")
    with pytest.raises(UsageError, match=r"check (one|two) for a loop"):
        route(SshTarget("one"))
    config.write_text("Nonsense yes\n")
    with pytest.raises(UsageError, match=r"config.* line 1: Bad configuration option: nonsense"):
        route(SshTarget("cp1"))
