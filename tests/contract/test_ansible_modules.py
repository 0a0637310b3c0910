"""cpkit's Ansible modules for files, binaries and the lock."""

import hashlib
import json
import os
import shutil
import stat
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from cpkit.snapshot.agent import preflight as agent_preflight
from tests.contract.ansible_module import Result, run_module

SECRET = "never-to-be-seen-42"
ME = Path("/proc/self").owner()
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")


def tree(root: Path) -> dict[str, tuple[int, bytes]]:
    """Return the mode and content of every file below a directory."""
    return {
        str(path.relative_to(root)): (stat.S_IMODE(path.stat().st_mode), path.read_bytes())
        for path in sorted(root.rglob("*"))
        if path.is_file()
    }


def folders(root: Path) -> dict[str, int]:
    """Return the mode of every folder below a directory."""
    return {str(path.relative_to(root)): stat.S_IMODE(path.stat().st_mode) for path in root.rglob("*") if path.is_dir()}


# cpkit_files


def files(*entries: dict[str, Any], check: bool = False, diff: bool = True, **more: Any) -> Result:
    owned = [{"owner": ME, "mode": "0600"} | entry for entry in entries]
    return run_module("cpkit_files", {"files": owned, **more}, check=check, diff=diff)


def test_files_are_written_once(tmp_path: Path) -> None:
    entries = (
        {"path": f"{tmp_path}/deep/er/key", "content": SECRET, "secret": True},
        {"path": f"{tmp_path}/open", "content": "open\n", "mode": "0644"},
    )
    first = files(*entries, directories=[{"path": f"{tmp_path}/data", "mode": "0700", "owner": ME}])
    assert first.changed
    assert first.values["paths"] == [f"{tmp_path}/data", f"{tmp_path}/deep/er/key", f"{tmp_path}/open"]
    assert tree(tmp_path) == {"deep/er/key": (0o600, SECRET.encode()), "open": (0o644, b"open\n")}
    assert stat.S_IMODE((tmp_path / "data").stat().st_mode) == 0o700
    inodes = {path: path.stat().st_ino for path in tmp_path.rglob("*")}
    second = files(*entries, directories=[{"path": f"{tmp_path}/data", "mode": "0700", "owner": ME}])
    assert (second.changed, second.values["paths"], second.values["diff"]) == (False, [], [])
    assert inodes == {path: path.stat().st_ino for path in tmp_path.rglob("*")}


@pytest.mark.parametrize("difference", ["content", "mode", "link"])
def test_only_files_that_differ_are_written(tmp_path: Path, difference: str) -> None:
    entries = [{"path": f"{tmp_path}/{name}", "content": name} for name in ("one", "two")]
    files(*entries)
    one, two = tmp_path / "one", tmp_path / "two"
    inode = two.stat().st_ino
    if difference == "content":
        one.write_text("other")
    elif difference == "mode":
        one.chmod(0o644)
    else:
        one.rename(tmp_path / "elsewhere")
        one.symlink_to(tmp_path / "elsewhere")
    result = files(*entries)
    assert result.values["paths"] == [str(one)]
    assert (one.read_text(), stat.S_IMODE(one.stat().st_mode), one.is_symlink()) == ("one", 0o600, False)
    assert two.stat().st_ino == inode


@pytest.mark.usefixtures("narrow_umask")
def test_folders_are_open_whatever_the_umask_is(tmp_path: Path) -> None:
    files(
        {"path": f"{tmp_path}/etc/unit.d/key", "content": SECRET},
        {"path": f"{tmp_path}/opt/etcd/current", "link": "3.6.16"},
        directories=[{"path": f"{tmp_path}/disk/etcd", "mode": "0700", "owner": ME}],
    )
    opened = dict.fromkeys(("etc", "etc/unit.d", "opt", "opt/etcd", "disk"), 0o755)
    assert folders(tmp_path) == opened | {"disk/etcd": 0o700}


def test_check_mode_shows_what_would_change_and_changes_nothing(tmp_path: Path) -> None:
    (tmp_path / "open").write_text("before")
    before = tree(tmp_path)
    result = files(
        {"path": f"{tmp_path}/open", "content": "after"},
        {"path": f"{tmp_path}/new/file", "content": "x"},
        check=True,
        directories=[{"path": f"{tmp_path}/made", "mode": "0755", "owner": ME}],
    )
    assert result.changed
    assert [(diff["before"], diff["after"]) for diff in result.values["diff"]] == [("before", "after"), ("", "x")]
    assert tree(tmp_path) == before
    assert not (tmp_path / "made").exists()


@pytest.mark.parametrize("check", [True, False])
@pytest.mark.parametrize("old_content", ["", "an older secret"])
def test_a_secret_is_in_no_result(tmp_path: Path, old_content: str, *, check: bool) -> None:
    if old_content:
        (tmp_path / "key").write_text(old_content)
    result = files({"path": f"{tmp_path}/key", "content": SECRET, "secret": True}, check=check)
    assert result.changed
    assert len(result.values["diff"]) == 1
    # Ansible itself prints the arguments of a module, so tasks with keys set no_log.
    printed = json.dumps({key: value for key, value in result.values.items() if key != "invocation"})
    assert SECRET not in printed
    assert not old_content or old_content not in printed


def test_if_one_file_cannot_be_written_none_is_changed(tmp_path: Path) -> None:
    (tmp_path / "one").write_text("before")
    (tmp_path / "one").chmod(0o600)
    before = tree(tmp_path)
    result = files(
        {"path": f"{tmp_path}/one", "content": SECRET},
        {"path": f"{tmp_path}/two", "content": SECRET, "owner": "no-such-user"},
    )
    assert "no-such-user" in result.problem
    assert tree(tmp_path) == before


@as_root
def test_a_file_never_exists_with_another_owner_mode_or_content(tmp_path: Path) -> None:
    path = tmp_path / "key"
    states: set[tuple[int, int, bytes]] = set()
    finished = threading.Event()

    def watch_file() -> None:
        while not finished.is_set():
            try:
                descriptor = os.open(path, os.O_RDONLY)
            except FileNotFoundError:
                continue
            status = os.fstat(descriptor)
            states.add((status.st_uid, stat.S_IMODE(status.st_mode), os.read(descriptor, 100)))
            os.close(descriptor)

    watcher = threading.Thread(target=watch_file)
    watcher.start()
    try:
        files({"path": str(path), "content": SECRET, "owner": "nobody", "mode": "0400"})
    finally:
        finished.set()
        watcher.join()
    assert states <= {(path.stat().st_uid, 0o400, SECRET.encode())}
    assert path.owner() == "nobody"


def test_links_are_written_and_rolled_back_with_the_files(tmp_path: Path) -> None:
    unit, link, kept_files = tmp_path / "unit", tmp_path / "opt/etcd/current", tmp_path / "kept"
    for version in ("3.6.16", "3.7.3"):
        (tmp_path / "opt/etcd" / version).mkdir(parents=True)
        entries = ({"path": str(unit), "content": version}, {"path": str(link), "link": version})
        first = files(*entries, keep=str(kept_files) if version == "3.7.3" else "")
        assert first.values["paths"] == [str(unit), str(link)]
        assert link.readlink() == Path(version)
        assert not files(*entries).changed
    assert first.values["diff"][1]["before"] == "3.6.16\n"
    assert first.values["diff"][1]["after"] == "3.7.3\n"
    rollback = run_module("cpkit_rollback", {"path": str(kept_files), "state": "restored"})
    assert set(rollback.values["paths"]) == {str(unit), str(link)}
    assert (unit.read_text(), link.readlink()) == ("3.6.16", Path("3.6.16"))
    assert not kept_files.exists()


def test_check_mode_changes_no_link(tmp_path: Path) -> None:
    link = tmp_path / "current"
    link.symlink_to("3.6.16")
    assert files({"path": str(link), "link": "3.7.3"}, check=True).changed
    assert link.readlink() == Path("3.6.16")


# cpkit_binaries


class Binaries:
    """A node's directories, and the binaries that a controller has sent."""

    def __init__(self, root: Path) -> None:
        self.root = root / "opt"
        self.cache = root / "cache"
        self.cache.mkdir()

    def entry(self, name: str, content: bytes, *, component: str = "etcd", version: str = "3.6.16") -> dict[str, Any]:
        return {
            "component": component,
            "version": version,
            "name": name,
            "sha256": hashlib.sha256(content).hexdigest(),
            "size": len(content),
            "cached": f"{component}/{version}/{name}",
        }

    def send(self, entry: dict[str, Any], content: bytes) -> None:
        Path(self(entry).values["missing"][entry["sha256"]]).write_bytes(content)

    def __call__(self, *entries: dict[str, Any], check: bool = False, select: list[str] | None = None) -> Result:
        arguments = {
            "select": select,
            "binaries": list(entries),
            "node_cache": str(self.cache),
            "root": str(self.root),
        }
        return run_module("cpkit_binaries", arguments, check=check)


@pytest.fixture
def node(tmp_path: Path) -> Binaries:
    return Binaries(tmp_path)


def test_a_node_of_another_architecture_is_refused() -> None:
    result = run_module("cpkit_binaries", {"binaries": [], "arch": "s390x"})
    assert "cpkit has binaries for s390x" in result.values["msg"]


def test_missing_binaries_are_requested_and_nothing_is_changed(node: Binaries) -> None:
    entry = node.entry("etcd", b"program")
    result = node(entry)
    staging = node.root / ".incoming"
    assert (result.changed, result.values["missing"]) == (False, {entry["sha256"]: f"{staging}/{entry['sha256']}"})
    assert [*node.root.rglob("*")] == [staging]
    assert stat.S_IMODE(staging.stat().st_mode) == 0o700


def test_an_interrupted_transfer_is_repeated_and_a_complete_one_is_not(node: Binaries) -> None:
    whole, cut = node.entry("etcd", b"server"), node.entry("etcdctl", b"client")
    paths = node(whole, cut).values["missing"]
    Path(paths[whole["sha256"]]).write_bytes(b"server")
    Path(paths[cut["sha256"]]).write_bytes(b"cli")
    assert [*node(whole, cut).values["missing"]] == [cut["sha256"]]
    Path(paths[cut["sha256"]]).write_bytes(b"client")
    assert node(whole, cut).changed
    assert sorted(path.name for path in node.root.iterdir()) == ["etcd", "verified.json"]


def test_binaries_staged_for_another_version_are_deleted_to_make_room(node: Binaries) -> None:
    node.send(node.entry("etcd", b"abandoned", version="3.6.15"), b"abandoned")
    assert node(node.entry("etcd", b"program")).values["missing"]
    assert not [*(node.root / ".incoming").iterdir()]


def test_all_binaries_are_sent_again_after_a_power_cut_has_damaged_them(node: Binaries) -> None:
    entries = node.entry("etcd", b"server"), node.entry("etcdctl", b"client")
    for path in node(*entries).values["missing"].values():
        Path(path).write_bytes(bytes(6))
    assert node(*entries).problem
    assert len(node(*entries).values["missing"]) == 2


def test_nothing_is_requested_that_the_disk_cannot_hold(node: Binaries) -> None:
    result = node(node.entry("etcd", b"program") | {"size": 1 << 60})
    assert f"not enough disk space in {node.root}" in result.problem
    assert "missing" not in result.values


def test_a_binary_is_installed_and_selected_once(node: Binaries) -> None:
    entry = node.entry("etcd", b"program")
    node.send(entry, b"program")
    assert node(entry).changed
    placed = node.root / "etcd/current/etcd"
    assert (placed.read_bytes(), stat.S_IMODE(placed.stat().st_mode)) == (b"program", 0o755)
    assert (node.root / "etcd/current").readlink() == Path("3.6.16")
    second = node(entry)
    assert (second.changed, second.values["paths"], second.values["missing"]) == (False, [], {})


@pytest.mark.usefixtures("narrow_umask")
def test_binaries_can_be_run_by_others_whatever_the_umask_is(node: Binaries) -> None:
    entry = node.entry("etcd", b"program")
    node.send(entry, b"program")
    node(entry)
    opened = dict.fromkeys(("etcd", "etcd/3.6.16", "etcd/current"), 0o755)
    assert folders(node.root) == opened
    assert stat.S_IMODE(node.root.stat().st_mode) == 0o755
    assert {mode for mode, _ in tree(node.root).values()} == {0o755, 0o644}
    (node.root / "etcd/3.6.16").chmod(0o700)  # as earlier versions made it
    assert node(entry, check=True).values["paths"] == [f"{node.root}/etcd/3.6.16"]
    assert node(entry).changed
    assert folders(node.root) == opened
    assert not node(entry).changed


def test_the_nodes_own_cache_is_used_before_anything_is_sent(node: Binaries) -> None:
    entry = node.entry("etcd", b"program")
    path = node.cache / entry["cached"]
    path.parent.mkdir(parents=True)
    path.write_bytes(b"program")
    assert node(entry).changed
    assert path.exists()


def test_a_binary_with_another_checksum_is_refused_and_not_selected(node: Binaries) -> None:
    old = node.entry("etcd", b"program", version="3.6.15")
    node.send(old, b"program")
    node(old)
    entry = node.entry("etcd", b"program")
    node.send(entry, b"PROGRAM")
    result = node(entry)
    assert "its sha256 is not" in result.problem
    assert not (node.root / "etcd/3.6.16/etcd").exists()
    assert (node.root / "etcd/current").readlink() == Path("3.6.15")
    assert [*node(entry).values["missing"]] == [entry["sha256"]], "the next run sends it again"


def test_a_binary_that_has_changed_on_the_node_is_replaced(node: Binaries) -> None:
    entry = node.entry("etcd", b"program")
    node.send(entry, b"program")
    node(entry)
    (node.root / "etcd/3.6.16/etcd").write_bytes(b"PROGRAM")
    assert [*node(entry).values["missing"]] == [entry["sha256"]]
    node.send(entry, b"program")
    assert node(entry).changed
    assert (node.root / "etcd/3.6.16/etcd").read_bytes() == b"program"


def test_the_same_content_under_two_names_is_one_file(node: Binaries) -> None:
    one = node.entry("kube-apiserver", b"all in one", component="kube-apiserver", version="1.36.3")
    two = node.entry("kubectl", b"all in one", component="kubectl", version="1.36.3")
    node.send(one, b"all in one")
    assert node(one, two).changed
    paths = [node.root / f"{entry['component']}/current/{entry['name']}" for entry in (one, two)]
    assert paths[0].stat().st_ino == paths[1].stat().st_ino
    assert not node(one, two).changed


def test_selecting_another_version_keeps_the_previous_one(node: Binaries) -> None:
    old, new = (
        node.entry("etcd", content, version=version) for content, version in ((b"o", "3.6.16"), (b"n", "3.7.3"))
    )
    for entry, content in ((old, b"o"), (new, b"n")):
        node.send(entry, content)
        node(entry)
    assert (node.root / "etcd/current/etcd").read_bytes() == b"n"
    result = node(old)
    assert result.values["paths"] == [f"{node.root}/etcd/current"]
    assert (node.root / "etcd/current/etcd").read_bytes() == b"o"


def test_binaries_can_be_installed_without_being_selected(node: Binaries) -> None:
    old, new = (
        node.entry("etcd", content, version=version) for content, version in ((b"o", "3.6.16"), (b"n", "3.7.3"))
    )
    tool = node.entry("kubectl", b"tool", component="kubectl", version="1.37.2")
    node.send(old, b"o")
    node(old)
    for path, content in zip(node(new, tool).values["missing"].values(), (b"n", b"tool"), strict=True):
        Path(path).write_bytes(content)
    assert node(new, tool, select=[]).changed
    assert (node.root / "etcd/3.7.3/etcd").read_bytes() == b"n"
    assert (node.root / "etcd/current").readlink() == Path("3.6.16")
    assert not (node.root / "kubectl/current").exists()
    assert node(new, tool, select=["kubectl"]).values["paths"] == [f"{node.root}/kubectl/current"]
    assert (node.root / "etcd/current").readlink() == Path("3.6.16")
    assert not node(new, tool, select=["kubectl"]).changed


def test_check_mode_installs_no_binary(node: Binaries) -> None:
    entry = node.entry("etcd", b"program")
    result = node(entry, check=True)
    assert result.changed
    assert not node.root.exists()
    node.send(entry, b"program")
    node(entry)
    assert not node(entry, check=True).changed


# cpkit_lock

RESOLVERS = ("resolved", "resolv.conf", "network-manager", "dnsmasq")


class Lock:
    """A node with a path for the lock."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.path = root / "run" / "lock.json"

    def __call__(self, owner: str, *, state: str = "taken", check: bool = False, path: str = "", **more: Any) -> Result:
        arguments = {
            "state": state,
            "owner": owner,
            "cluster": "prod",
            "paths": [f"{self.root}/ca.crt", f"{self.root}/missing"],
            "etcd_data_dir": f"{self.root}/etcd",
        }
        constants: dict[str, Any] = {"LOCK": str(self.path), "API_SERVER": f"{self.root}/kube-apiserver.service"}
        constants |= {"RESTORE": f"{self.root}/restore.json", "CLUSTER": f"{self.root}/cluster.json"}
        constants |= {"RESOLVERS": [f"{self.root}/{name}" for name in RESOLVERS]}
        constants |= {"KUBELET": f"{self.root}/kubelet", "KUBELET_CERTIFICATE": f"{self.root}/kubelet.crt"}
        return run_module("cpkit_lock", arguments | more, check=check, constants=constants, path=path)


@pytest.fixture
def lock(tmp_path: Path) -> Lock:
    return Lock(tmp_path)


@pytest.mark.parametrize("stage", ["begun", "quiet", "switched", "started", "aborting", ""])
def test_during_a_restore_only_the_restore_can_take_the_lock(lock: Lock, stage: str) -> None:
    text = json.dumps({"stage": stage, "backup": "prod-1"}) if stage else "{ rubbish"
    (lock.root / "restore.json").write_text(text)
    for check in (True, False):
        assert "is in progress on this node" in lock("alice@one", check=check).problem
    assert not lock.path.exists()
    assert lock("alice@one", during_restore=True).problem == ""
    (lock.root / "restore.json").write_text('{"stage": "done"}')
    assert lock("alice@one").problem == ""


def test_a_damaged_file_is_read_so_that_it_can_be_replaced(lock: Lock) -> None:
    (lock.root / "ca.crt").write_bytes(b"\xffrubbish")
    assert lock("alice@one", state="read").values["files"] == {f"{lock.root}/ca.crt": "\ufffdrubbish"}


def test_the_lock_is_taken_by_one_owner_who_may_take_it_again(lock: Lock) -> None:
    assert lock("alice@one").problem == ""
    written = lock.path.read_bytes()
    assert lock("alice@one").problem == ""
    assert lock.path.read_bytes() == written


@pytest.mark.usefixtures("narrow_umask")
def test_the_folder_of_the_lock_is_open_whatever_the_umask_is(lock: Lock) -> None:
    assert lock("alice@one").problem == ""
    assert stat.S_IMODE(lock.path.parent.stat().st_mode) == 0o755


def test_another_owner_learns_who_holds_the_lock_and_nothing_else(lock: Lock) -> None:
    (lock.root / "ca.crt").write_text(SECRET)
    lock("alice@one")
    result = lock("bob@two")
    assert "locked by alice@one since 20" in result.problem
    assert "cpkit unlock" in result.problem
    assert SECRET not in result.text
    assert json.loads(lock.path.read_text())["owner"] == "alice@one"


def test_only_the_owner_can_release_the_lock(lock: Lock) -> None:
    lock("alice@one")
    lock("bob@two", state="released")
    assert lock.path.exists()
    lock("alice@one", state="released", check=True)
    assert lock.path.exists()
    lock("alice@one", state="released")
    assert not lock.path.exists()
    assert lock("bob@two").problem == ""


def owner_of(state: Path) -> str:
    """Return the owner of locks that a machine with this state directory takes."""
    line = [sys.executable, "-c", "from cpkit.runs.cluster_lock import lock_owner; print(lock_owner())"]
    environment = os.environ | {"XDG_STATE_HOME": str(state)}
    return subprocess.run(line, env=environment, capture_output=True, text=True, check=True).stdout.strip()


def test_two_machines_with_the_same_user_and_host_name_do_not_share_the_lock(lock: Lock, tmp_path: Path) -> None:
    one, two = owner_of(tmp_path / "one"), owner_of(tmp_path / "two")
    assert lock(one).problem == ""
    assert f"locked by {one}" in lock(two).problem
    lock(two, state="released")
    assert lock.path.exists()
    assert lock(owner_of(tmp_path / "one")).problem == ""  # as the next run of the first machine


def test_two_containers_of_one_image_with_a_state_directory_do_not_share_the_lock(tmp_path: Path) -> None:
    owners = {owner_of(tmp_path / "image")}
    for container in ("one", "two"):
        shutil.copytree(tmp_path / "image", tmp_path / container)
        owners.add(owner_of(tmp_path / container))
        assert owner_of(tmp_path / container) in owners
    assert len(owners) == 3


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ("LANG=C\nno_proxy=a", None),
        ("https_proxy=http://proxy:3128", ""),
        ("HTTP_PROXY=http://proxy:3128\nno_proxy=$'10.0.0.0/8,*.example.org'", "10.0.0.0/8,*.example.org"),
    ],
)
def test_a_proxy_of_all_services_is_found(lock: Lock, environment: str, expected: str | None) -> None:
    tool = lock.root / "bin" / "systemctl"
    tool.parent.mkdir()
    tool.write_text(f"#!/bin/sh\n[ $1 = show-environment ] && cat <<'END'\n{environment}\nEND\n")
    tool.chmod(0o755)
    assert lock("alice@one", state="read", path=str(tool.parent)).values["no_proxy"] == expected


@pytest.mark.parametrize(
    ("servers", "chosen", "loopback"),
    [
        ({"resolv.conf": "192.0.2.53"}, "resolv.conf", ""),
        ({"resolved": "192.0.2.53", "resolv.conf": "127.0.0.53"}, "resolved", ""),
        ({"resolved": "", "resolv.conf": "192.0.2.53"}, "resolv.conf", ""),
        ({"resolv.conf": "127.0.0.1", "network-manager": "192.0.2.53"}, "network-manager", ""),
        ({"resolv.conf": "127.0.0.1", "dnsmasq": "192.0.2.53"}, "dnsmasq", ""),
        ({"resolved": "", "resolv.conf": "127.0.0.53"}, "resolved", "127.0.0.53"),
        ({"resolv.conf": "::1"}, "resolv.conf", "::1"),
    ],
)
def test_pods_get_dns_servers_that_they_reach_and_preflight_knows_if_there_are_none(
    lock: Lock, monkeypatch: pytest.MonkeyPatch, servers: dict[str, str], chosen: str, loopback: str
) -> None:
    for name, server in servers.items():
        (lock.root / name).write_text(f"search example.org\nnameserver {server}\n" if server else "# none\n")
    assert lock("alice@one", state="read").values["resolv_conf"] == f"{lock.root}/{chosen}"
    monkeypatch.setattr(agent_preflight, "RESOLVERS", [f"{lock.root}/{name}" for name in RESOLVERS])
    assert agent_preflight.loopback_dns() == loopback
    assert agent_preflight.search_domains() == {"example.org"}


@pytest.mark.parametrize("text", ["", "{ rubbish", "[]"])
def test_an_unreadable_lock_is_held_until_it_is_removed(lock: Lock, text: str) -> None:
    lock.path.parent.mkdir()
    lock.path.write_text(text)
    assert "unreadable" in lock("alice@one").problem
    lock("alice@one", state="released")
    assert lock.path.exists()
    lock("", state="released")
    assert lock("alice@one").problem == ""


@as_root
def test_a_full_disk_leaves_no_lock_behind(lock: Lock) -> None:
    lock.path.parent.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4k", "tmpfs", lock.path.parent], check=True)
    try:
        (lock.path.parent / "filling").write_bytes(bytes(4096))
        assert "No space left" in lock("alice@one").problem
        (lock.path.parent / "filling").unlink()
        assert lock("bob@two").problem == ""
    finally:
        subprocess.run(["umount", lock.path.parent], check=True)


@pytest.mark.parametrize("state", ["taken", "read", "released"])
@pytest.mark.parametrize("check", [True, False])
def test_a_machine_of_another_cluster_is_refused_and_keeps_its_lock(lock: Lock, state: str, *, check: bool) -> None:
    lock("alice@one", cluster="prod")
    (lock.root / "cluster.json").write_text('{"name": "prod", "node": "cp1"}')
    result = lock("alice@one", state=state, check=check, cluster="staging")
    assert result.values["other_cluster"] == "prod"
    assert lock.path.exists()
    assert lock("alice@one", state=state, check=check, cluster="prod").problem == ""


@pytest.mark.parametrize(("state", "check"), [("taken", True), ("read", False)])
def test_check_mode_and_reading_neither_take_nor_respect_the_lock(lock: Lock, state: str, *, check: bool) -> None:
    (lock.root / "ca.crt").write_text("certificate")
    result = lock("bob@two", state=state, check=check)
    assert result.values["files"] == {f"{lock.root}/ca.crt": "certificate"}
    assert not lock.path.exists()


def test_only_one_of_two_simultaneous_owners_gets_the_lock(lock: Lock) -> None:
    answers: dict[str, str] = {}

    def take(owner: str) -> None:
        answers[owner] = lock(owner).problem

    threads = [threading.Thread(target=take, args=(owner,)) for owner in ("alice@one", "bob@two")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    (winner,) = [owner for owner, problem in answers.items() if not problem]
    assert json.loads(lock.path.read_text())["owner"] == winner


def test_etcd_has_started_once_it_has_a_log_and_not_before(lock: Lock) -> None:
    wal = lock.root / "etcd/member/wal"
    wal.mkdir(parents=True)
    result = lock("alice@one")
    assert (result.values["started"], result.values["established"]) == (False, False)
    (wal / "0000000000000000-0000000000000000.wal").touch()
    (lock.root / "kube-apiserver.service").touch()
    result = lock("alice@one")
    assert (result.values["started"], result.values["established"]) == (True, True)


def test_a_control_plane_is_alone_until_a_kubelet_was_prepared_for(lock: Lock) -> None:
    assert not lock("alice@one").values["without_kubelet"]
    (lock.root / "kube-apiserver.service").touch()
    assert lock("alice@one").values["without_kubelet"]
    (lock.root / "kubelet.crt").touch()
    assert not lock("alice@one").values["without_kubelet"]


# cpkit_files with keep, and cpkit_rollback


def replace_files(tmp_path: Path, text: str, **more: Any) -> Result:
    entries = (
        {"path": f"{tmp_path}/pki/{name}", "content": f"{name} {text}", "secret": True} for name in ("crt", "key")
    )
    return files(*entries, keep=f"{tmp_path}/kept", **more)


def roll_back(tmp_path: Path, state: str, **more: Any) -> Result:
    return run_module("cpkit_rollback", {"path": f"{tmp_path}/kept", "state": state}, **more)


def test_a_rollback_restores_every_byte_and_leaves_nothing(tmp_path: Path) -> None:
    files(
        {"path": f"{tmp_path}/pki/crt", "content": "crt", "mode": "0640"},
        {"path": f"{tmp_path}/pki/key", "content": "k"},
    )
    before = tree(tmp_path / "pki")
    assert replace_files(tmp_path, "new").changed
    assert tree(tmp_path / "pki") != before
    assert stat.S_IMODE((tmp_path / "kept").stat().st_mode) == 0o700
    result = roll_back(tmp_path, "restored")
    assert result.changed
    assert result.values["paths"] == [f"{tmp_path}/pki/crt", f"{tmp_path}/pki/key"]
    assert tree(tmp_path) == {f"pki/{name}": value for name, value in before.items()}
    assert not roll_back(tmp_path, "restored").changed


def test_a_rollback_restores_the_files_from_before_the_first_change(tmp_path: Path) -> None:
    replace_files(tmp_path, "first")
    replace_files(tmp_path, "second")
    replace_files(tmp_path, "third")
    roll_back(tmp_path, "restored")
    assert (tmp_path / "pki/crt").read_text() == "crt first"


def test_a_file_that_is_to_be_absent_is_removed_and_comes_back_by_a_rollback(tmp_path: Path) -> None:
    replace_files(tmp_path, "first")
    gone = {"path": f"{tmp_path}/pki/crt", "absent": True}
    assert files(gone, check=True).values["diff"][0]["before"] == "crt first"
    assert files(gone, keep=f"{tmp_path}/kept").changed
    assert [*tree(tmp_path / "pki")] == ["key"]
    assert not files(gone).changed
    roll_back(tmp_path, "restored")
    assert (tmp_path / "pki/crt").read_text() == "crt first"


def test_an_incomplete_copy_is_not_restored(tmp_path: Path) -> None:
    replace_files(tmp_path, "first")
    folder = tmp_path / "kept" / str(tmp_path).lstrip("/") / "pki"
    folder.mkdir(parents=True)
    (folder / ".cpkit-crt.x").write_text("cr")
    replace_files(tmp_path, "second")
    roll_back(tmp_path, "restored")
    assert (tmp_path / "pki/crt").read_text() == "crt first"


def test_no_copy_is_kept_of_files_that_do_not_change(tmp_path: Path) -> None:
    assert replace_files(tmp_path, "same").changed
    assert not replace_files(tmp_path, "same").changed
    assert not (tmp_path / "kept").exists()


def test_removing_the_previous_files_leaves_the_new_ones(tmp_path: Path) -> None:
    replace_files(tmp_path, "first")
    replace_files(tmp_path, "second")
    after = tree(tmp_path / "pki")
    assert roll_back(tmp_path, "removed").changed
    assert tree(tmp_path) == {f"pki/{name}": value for name, value in after.items()}
    assert not roll_back(tmp_path, "removed").changed


@pytest.mark.parametrize("state", ["restored", "removed"])
def test_check_mode_neither_restores_nor_removes_previous_files(tmp_path: Path, state: str) -> None:
    replace_files(tmp_path, "first")
    replace_files(tmp_path, "second")
    before = tree(tmp_path)
    result = roll_back(tmp_path, state, check=True)
    assert result.changed
    assert tree(tmp_path) == before
    assert "crt first" not in result.text
