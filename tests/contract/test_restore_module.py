"""The module that restores etcd on a node, with real etcdutl and members, and a fake systemctl."""

import json
import os
import shutil
import stat
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from queue import Queue
from typing import Any

import pytest

from cpkit.etcd.client import EtcdRefused, MemberClient
from cpkit.operations.restore.checks import next_revision
from tests.contract.ansible_module import Result, run_module
from tests.contract.etcd_members import EtcdMember, etcd_binary, local_etcd, wait_for_quorum

ME = Path("/proc/self").owner()
ID = "20310506T070809Z-1f2e"
BACKUP = "prod-20310506T070809Z-r42"
BUMP = 1_000_000
NAMES = ("cp1", "cp2", "cp3")


# Units that run or not, and the assertion that a drop-in adds.
SYSTEMCTL = """#!/bin/sh
root=$(dirname "$(dirname "$0")")
verb=$1; shift
echo "$verb $*" >> "$root/calls"
for unit in "$@"; do
  case $unit in --*) continue;; esac
  case $verb in
    show) state=inactive; [ -e "$root/running/$unit" ] && state=active
      printf 'ActiveState=%s\\nUnitFileState=enabled\\n' $state;;
    stop) [ -e "$root/stubborn" ] || rm -f "$root/running/$unit";;
    start) guard="$root/units/$unit.d/cpkit-restore.conf"
      if [ -e "$guard" ]; then grep -q "AssertPathExists=!$guard" "$guard" && echo "Assertion failed" >&2; exit 1; fi
      [ -e "$root/run/first.conf" ] && cp "$root/run/first.conf" "$root/first-$unit"
      touch "$root/running/$unit";;
  esac
done
"""
UNIT = """[Service]
ExecStart=/opt/etcd \\
  --feature-gates=InitialCorruptCheck=true,CompactHashCheck=true \\
  --name=cp1
Restart=always
"""
UNITS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")


@dataclass(frozen=True)
class Node:
    """A node's paths, all below one folder."""

    root: Path
    name: str = "cp1"
    peers: tuple[tuple[str, str], ...] = (("cp1", "https://127.0.0.1:2380"),)

    @property
    def data(self) -> Path:
        return self.root / "lib" / "etcd"

    @property
    def old(self) -> Path:
        return self.root / "lib" / f"etcd.before-{ID}"

    @property
    def new(self) -> Path:
        return self.root / "lib" / f"etcd.restore-{ID}"

    @property
    def marker(self) -> Path:
        return self.root / "restore.json"

    @property
    def member(self) -> dict[str, Any]:
        """The member as etcdutl needs it."""
        return {
            "name": self.name,
            "initial_cluster": ",".join(f"{name}={url}" for name, url in self.peers),
            "token": f"prod-{ID}",
            "peer_url": dict(self.peers)[self.name],
            "bump_revision": BUMP,
        }

    def run_stage(self, stage: str, *, check: bool = False, **more: Any) -> Result:
        arguments = {
            "stage": stage,
            "restore": ID,
            "backup": BACKUP,
            "sha256": "snapshot",
            "data_dir": str(self.data),
            "member": self.member,
        }
        constants = {
            "MARKER": str(self.marker),
            "SNAPSHOTS": str(self.root / "snapshots"),
            "UNITS": str(self.root / "units"),
            "FIRST_START": str(self.root / "run" / "first.conf"),
            "ETCDUTL": str(etcd_binary().with_name("etcdutl")),
            "OWNER": ME,
        }
        return run_module(
            "cpkit_restore", arguments | more, check=check, constants=constants, path=str(self.root / "bin")
        )

    @property
    def running(self) -> set[str]:
        return {path.name.removesuffix(".service") for path in (self.root / "running").iterdir()}

    @property
    def guarded(self) -> set[str]:
        return {path.parent.name.removesuffix(".service.d") for path in (self.root / "units").glob("*/*.conf")}

    def reboot(self) -> None:
        """Start every unit that is allowed to start."""
        shutil.rmtree(self.root / "running")
        (self.root / "running").mkdir()
        for unit in UNITS:
            if unit not in self.guarded:
                (self.root / "running" / f"{unit}.service").touch()

    def set_stage(self, stage: str) -> None:
        """Pretend that the node has reached a stage."""
        self.marker.write_text(json.dumps(json.loads(self.marker.read_text()) | {"stage": stage}))

    @property
    def stage(self) -> str:
        return str(json.loads(self.marker.read_text())["stage"])


def make_node(root: Path, snapshot: Path, **more: Any) -> Node:
    """Prepare a node with old data and the snapshot."""
    node = Node(root, **more)
    (node.data / "member" / "snap").mkdir(parents=True)
    (node.data / "member" / "snap" / "db").write_text("old")
    (root / "snapshots").mkdir()
    shutil.copy(snapshot, root / "snapshots" / "snapshot.db")
    for folder in ("bin", "units", "running"):
        (root / folder).mkdir()
    (root / "units" / "etcd.service").write_text(UNIT)
    (root / "bin" / "systemctl").write_text(SYSTEMCTL)
    (root / "bin" / "systemctl").chmod(0o755)
    for unit in UNITS:
        (root / "running" / f"{unit}.service").touch()
    return node


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[EtcdMember, Path]]:
    """A member with keys, and a snapshot of it."""
    root = tmp_path_factory.mktemp("source")
    with local_etcd(etcd_binary(), root) as local:
        local.add_peer("cp1")
        member = local.start("cp1")
        wait_for_quorum(member)
        with member.client() as client:
            for number in range(300):
                client.etcd3.put(f"/registry/configmaps/{number}", "x" * 300)
            client.etcd3.delete("/registry/configmaps/7")
            snapshot = root / "snapshot.db"
            snapshot.write_bytes(b"".join(client.snapshot(timeout=20)))
        yield member, snapshot


@pytest.fixture
def node(tmp_path: Path, source: tuple[EtcdMember, Path]) -> Node:
    return make_node(tmp_path, source[1])


def content(data_dir: Path) -> str:
    """Return what a data directory has: "old" data, "new" data or "nothing"."""
    db = data_dir / "member" / "snap" / "db"
    if not db.exists():
        return "nothing"
    return "old" if db.read_bytes() == b"old" else "new"


def test_new_data_is_prepared_once_next_to_the_old(node: Node) -> None:
    assert node.run_stage("begun").changed
    assert not node.run_stage("begun").changed
    answer = node.run_stage("prepared")
    assert answer.changed, answer.problem
    assert (content(node.data), content(node.new), node.stage) == ("old", "new", "prepared")
    assert stat.S_IMODE(node.new.stat().st_mode) == 0o700
    files = [path for path in node.new.rglob("*") if path.is_file()]
    assert {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o600}
    assert {path.owner() for path in node.new.rglob("*")} == {ME}
    inode = (node.new / "member" / "snap" / "db").stat().st_ino
    assert not node.run_stage("prepared").changed
    assert (node.new / "member" / "snap" / "db").stat().st_ino == inode
    assert stat.S_IMODE(node.marker.stat().st_mode) == 0o600


def test_no_other_account_can_hold_the_lock(node: Node) -> None:
    node.root.chmod(0o755)  # as earlier versions have it
    assert node.run_stage("begun").changed
    assert stat.S_IMODE(node.marker.with_suffix(".lock").parent.stat().st_mode) == 0o700


def test_incomplete_new_data_is_prepared_again(node: Node) -> None:
    node.run_stage("begun")
    part = node.new.with_name(f"etcd.part-{ID}")
    (part / "member").mkdir(parents=True)
    (part / "member" / "rubbish").write_text("half")
    assert node.run_stage("prepared").changed
    assert not part.exists()
    assert content(node.new) == "new"


@pytest.mark.parametrize("damage", ["flipped", "cut", "trailer", "empty", "absent"])
def test_a_damaged_snapshot_leaves_nothing(node: Node, damage: str) -> None:
    path = node.root / "snapshots" / "snapshot.db"
    data = bytearray(path.read_bytes())
    if damage == "flipped":
        data[len(data) // 2] ^= 1
    elif damage == "cut":
        data = data[: len(data) // 2]
    elif damage == "trailer":
        data = data[:-32]
    elif damage == "empty":
        data = bytearray()
    path.write_bytes(data)
    if damage == "absent":
        path.unlink()
    node.run_stage("begun")
    assert "etcdutl could not restore the snapshot" in node.run_stage("prepared").problem
    assert node.stage == "begun"
    assert sorted(path.name for path in node.data.parent.iterdir()) == ["etcd"]
    assert content(node.data) == "old"


# The states in which an interrupted switch can leave the three directories.
def interrupt_switch(node: Node, renames: int) -> None:
    """Leave the node as if the switch had been interrupted after this many steps."""
    if renames >= 1:
        node.old.mkdir()
    if renames >= 2:
        (node.data / "member").rename(node.old / "member")
    if renames >= 3:
        (node.new / "member").rename(node.data / "member")
    if renames >= 4:
        node.new.rmdir()


@pytest.mark.parametrize("renames", range(5))
def test_an_interrupted_switch_resumes_from_any_step(node: Node, renames: int) -> None:
    node.run_stage("begun")
    node.run_stage("prepared")
    node.set_stage("quiet")
    interrupt_switch(node, renames)
    answer = node.run_stage("switched")
    assert not answer.problem
    assert (content(node.data), content(node.old), node.new.exists(), node.stage) == ("new", "old", False, "switched")
    assert answer.values["aside"] == str(node.old)
    assert not node.run_stage("switched").changed


@pytest.mark.parametrize("renames", range(5))
def test_a_rollback_can_begin_after_any_step_of_the_switch(node: Node, renames: int) -> None:
    node.run_stage("begun")
    node.run_stage("prepared")
    interrupt_switch(node, renames)
    assert node.run_stage("aborting").changed
    assert not node.run_stage("reverted").problem
    assert (content(node.data), node.old.exists(), node.new.exists()) == ("old", False, False)
    assert not node.run_stage("reverted").problem
    assert content(node.data) == "old"
    assert not node.run_stage("aborted").problem
    assert not node.marker.exists()


@pytest.mark.parametrize("steps", range(3))
def test_an_interrupted_rollback_resumes_from_any_step(node: Node, steps: int) -> None:
    node.run_stage("begun")
    node.run_stage("prepared")
    interrupt_switch(node, 4)
    node.run_stage("aborting")
    if steps >= 1:
        node.new.mkdir()
        (node.data / "member").rename(node.new / "member")
    if steps >= 2:
        (node.old / "member").rename(node.data / "member")
    assert not node.run_stage("reverted").problem
    assert (content(node.data), node.old.exists(), node.new.exists()) == ("old", False, False)


def test_an_empty_machine_gets_data_and_is_empty_again_after_a_rollback(
    tmp_path: Path, source: tuple[EtcdMember, Path]
) -> None:
    for direction in ("forth", "back"):
        (tmp_path / direction).mkdir()
        empty_node = make_node(tmp_path / direction, source[1])
        shutil.rmtree(empty_node.data / "member")
        empty_node.run_stage("begun")
        empty_node.run_stage("prepared")
        empty_node.set_stage("quiet")
        assert empty_node.run_stage("switched").changed
        assert (content(empty_node.data), content(empty_node.old)) == ("new", "nothing")
        if direction == "back":
            empty_node.run_stage("aborting")
            assert not empty_node.run_stage("reverted").problem
            assert (content(empty_node.data), empty_node.old.exists()) == ("nothing", False)


@pytest.mark.usefixtures("narrow_umask")
def test_drop_ins_can_be_read_whatever_the_umask_is(node: Node) -> None:
    node.run_stage("begun")
    node.run_stage("prepared")
    assert node.run_stage("quiet").changed
    drop_in = node.root / "units" / "etcd.service.d" / "cpkit-restore.conf"
    assert [stat.S_IMODE(path.stat().st_mode) for path in (drop_in.parent, drop_in, node.marker)] == [
        0o755,
        0o644,
        0o600,
    ]


def test_services_stay_stopped_until_their_turn_even_after_a_reboot(node: Node) -> None:
    node.run_stage("begun")
    node.run_stage("prepared")
    assert (node.running, node.guarded) == (set(UNITS), set())
    assert node.run_stage("quiet").changed
    assert (node.running, node.guarded) == ({"etcd"}, set(UNITS))
    assert not node.run_stage("quiet").changed
    node.reboot()
    assert node.running == set()
    assert node.run_stage("switched").changed
    node.reboot()
    assert (node.running, node.stage) == (set(), "switched")
    assert node.run_stage("started").changed
    assert (node.running, node.guarded) == ({"etcd"}, set(UNITS) - {"etcd"})
    first = (node.root / "first-etcd.service").read_text()
    assert first.startswith(
        "[Service]\nExecStart=\nExecStart=/opt/etcd \\\n  --feature-gates=InitialCorruptCheck=false,"
    )
    assert first.endswith("--name=cp1\n")
    assert not (node.root / "run" / "first.conf").exists()
    node.reboot()
    assert node.running == {"etcd"}
    assert not node.run_stage("quiet").changed
    assert not node.run_stage("switched").changed
    assert (node.running, content(node.data)) == ({"etcd"}, "new")


def test_etcds_data_is_not_moved_while_it_runs(node: Node) -> None:
    node.run_stage("begun")
    node.run_stage("prepared")
    node.set_stage("quiet")
    (node.root / "stubborn").touch()
    assert "etcd did not stop" in node.run_stage("switched").problem
    assert content(node.data) == "old"


@pytest.mark.parametrize("stage", ["prepared", "quiet", "switched"])
def test_a_rollback_starts_the_services_that_were_stopped(node: Node, stage: str) -> None:
    stages = ("begun", "prepared", "quiet", "switched")
    for earlier in stages[: stages.index(stage) + 1]:
        assert not node.run_stage(earlier).problem
    for earlier in ("aborting", "reverted", "resumed", "aborted"):
        assert not node.run_stage(earlier).problem
    assert (node.running, node.guarded, content(node.data)) == (set(UNITS), set(), "old")
    assert sorted(path.name for path in node.data.parent.iterdir()) == ["etcd"]
    assert not (node.root / "snapshots").exists()
    assert not node.run_stage("aborting").changed  # the node no longer takes part


def test_a_rollback_starts_no_empty_cluster_where_there_was_no_data(node: Node) -> None:
    shutil.rmtree(node.data)
    for unit in UNITS:
        (node.root / "running" / f"{unit}.service").unlink()
    for stage in ("begun", "prepared", "quiet", "switched", "aborting", "reverted", "resumed", "aborted"):
        assert not node.run_stage(stage).problem
    assert (node.running, node.guarded, content(node.data)) == (set(), set(), "nothing")
    assert not node.marker.exists()


def test_missing_drop_ins_are_added(node: Node) -> None:
    node.run_stage("begun")
    node.run_stage("prepared")
    node.set_stage("held")
    assert node.run_stage("quiet").changed
    assert node.guarded == set(UNITS)


@pytest.mark.parametrize("stage", ["committed", "started", "serving"])
def test_a_rollback_is_refused_once_etcd_may_have_started(node: Node, stage: str) -> None:
    node.run_stage("begun")
    node.run_stage("prepared")
    node.set_stage(stage)
    for check in (True, False):
        assert "etcd may have accepted writes" in node.run_stage("aborting", check=check).problem
    assert node.stage == stage


def test_during_a_rollback_every_other_stage_is_refused(node: Node) -> None:
    node.run_stage("begun")
    node.run_stage("aborting")
    for stage in ("begun", "prepared", "quiet", "switched", "started", "serving", "done"):
        assert "this restore is being rolled back" in node.run_stage(stage).problem
    assert (content(node.data), node.stage) == ("old", "aborting")


@pytest.mark.parametrize(
    ("before", "stage"), [("begun", "switched"), ("prepared", "switched"), ("quiet", "started"), ("begun", "serving")]
)
def test_no_stage_can_be_skipped(node: Node, before: str, stage: str) -> None:
    node.run_stage("begun")
    node.set_stage(before)
    assert f"the restore is at stage {before} on this node, and must be" in node.run_stage(stage).problem
    assert (content(node.data), node.stage) == ("old", before)


def test_another_restore_is_refused_until_this_one_is_done(node: Node) -> None:
    node.run_stage("begun")
    for stage in ("begun", "prepared", "aborting"):
        assert f"a restore of {BACKUP} is in progress on this node" in node.run_stage(stage, restore="another").problem
    node.set_stage("done")
    assert node.run_stage("begun", restore="another").changed
    assert json.loads(node.marker.read_text())["restore"] == "another"


def test_a_finished_node_is_not_touched_while_others_continue(node: Node) -> None:
    stages = ("begun", "prepared", "quiet", "switched", "started")
    for stage in stages:
        assert not node.run_stage(stage).problem
    node.set_stage("done")
    node.reboot()
    before = node.running
    for stage in stages:
        assert not node.run_stage(stage, check=True).changed
        answer = node.run_stage(stage)
        assert (answer.problem, answer.changed) == ("", False)
    assert (node.stage, node.running, content(node.data), content(node.old)) == ("done", before, "new", "old")


def test_check_mode_changes_nothing(node: Node) -> None:
    assert node.run_stage("begun", check=True).changed
    assert not node.marker.exists()
    node.run_stage("begun")
    before = node.marker.read_bytes()
    for stage in ("prepared", "quiet", "switched", "started", "aborting"):
        assert node.run_stage(stage, check=True).changed
    assert node.marker.read_bytes() == before
    assert sorted(path.name for path in node.data.parent.iterdir()) == ["etcd"]


def test_an_unreadable_marker_stops_every_stage(node: Node) -> None:
    node.marker.write_text("{ rubbish")
    for stage in ("begun", "prepared", "aborting"):
        assert "cannot be read" in node.run_stage(stage).problem


@pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts")
@pytest.mark.parametrize("disk", ["another", "the same"])
def test_a_data_directory_that_is_a_mount_point_is_restored_inside(node: Node, tmp_path: Path, disk: str) -> None:
    tmpfs = ["-t", "tmpfs", "-o", "size=200m", "tmpfs"]
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    subprocess.run(["mount", *(tmpfs if disk == "another" else ["--bind", elsewhere]), node.data], check=True)
    try:
        (node.data / "member" / "snap").mkdir(parents=True)
        (node.data / "member" / "snap" / "db").write_text("old")
        node.run_stage("begun")
        assert not node.run_stage("prepared").problem
        node.set_stage("quiet")
        answer = node.run_stage("switched")
        assert not answer.problem
        assert answer.values["aside"] == str(node.data / f".before-{ID}")
        assert (content(node.data), content(Path(answer.values["aside"]))) == ("new", "old")
    finally:
        subprocess.run(["umount", str(node.data)], check=True)


def test_three_members_start_with_the_restored_data(tmp_path: Path, source: tuple[EtcdMember, Path]) -> None:
    member, snapshot = source
    with local_etcd(etcd_binary(), tmp_path) as local:
        for name in NAMES:
            local.add_peer(name)
        for name in NAMES:
            home = tmp_path / f"node-{name}"
            home.mkdir()
            node = make_node(home, snapshot, name=name, peers=tuple(local.peers.items()))
            node.run_stage("begun")
            assert not node.run_stage("prepared").problem
            node.set_stage("quiet")
            assert not node.run_stage("switched").problem
        local.data = {name: tmp_path / f"node-{name}" / "lib" / "etcd" for name in NAMES}
        started = [local.start(name) for name in NAMES]
        for unit in started:
            wait_for_quorum(unit)
        with member.client() as before, started[1].client(timeout=5) as after:
            revision = before.status().revision
            assert after.probe() == revision + BUMP
            assert after.status().cluster != before.status().cluster
            assert sorted(row.name for row in after.members()) == list(NAMES)
            kept, restored = (
                client.rows(b"/registry/configmaps/", b"/registry/configmaps0", revision=0, limit=1000)
                for client in (before, after)
            )
            assert len(kept) == 299  # of 300, one was deleted
            assert restored == kept
            # Whoever watches from an old revision has to list again.
            with pytest.raises(EtcdRefused, match="compacted"):
                after.keys(b"/", b"0", revision=revision, limit=1)
            now = after.prove_write(b"cpkit/test")
        hashes = set()
        for unit in started:
            with unit.client(timeout=5) as client:
                client.probe()
                hashes.add(client.hash_kv(now).hash)
        assert len(hashes) == 1


def is_compacted(client: MemberClient, revision: int) -> bool:
    """Return whether etcd refuses a watch from a revision as compacted; raise if it does not answer."""
    rpc, requests = client._rpc, Queue[object]()
    create = rpc.WatchCreateRequest(key=b"/registry/configmaps/1", start_revision=revision)
    requests.put(rpc.WatchRequest(create_request=create))
    try:
        replies = rpc.WatchStub(client.etcd3.channel).Watch(iter(requests.get, None), 5)
        return any(reply.compact_revision for reply in replies if not reply.created or reply.canceled)
    finally:
        requests.put(None)


def test_an_old_watch_has_to_list_again_even_if_a_backup_is_restored_twice(
    tmp_path: Path, source: tuple[EtcdMember, Path]
) -> None:
    """If the revision were lower than the client's, etcd would accept its watch and send nothing."""
    with source[0].client() as client:
        saved = seen = client.status().revision
    for restore in ("first", "second"):
        root = tmp_path / restore
        root.mkdir()
        with local_etcd(etcd_binary(), root) as local:
            local.add_peer("cp1")
            node = make_node(root, source[1], peers=tuple(local.peers.items()))
            member = node.member | {"bump_revision": next_revision(time.time(), [saved]) - saved}
            node.run_stage("begun", member=member)
            assert not node.run_stage("prepared").problem
            local.data = {"cp1": node.new}
            started = local.start("cp1")
            wait_for_quorum(started)
            with started.client(timeout=5) as client:
                assert is_compacted(client, seen + 1)
                assert client.probe() > seen
                for _ in range(3):
                    seen = client.prove_write(b"cpkit/test")


def test_rejected_data_can_be_rolled_back_after_etcd_has_started(node: Node) -> None:
    for stage in ("begun", "prepared", "quiet", "switched", "started", "rejected"):
        assert node.run_stage(stage).problem == ""
    for stage in ("aborting", "reverted", "resumed", "aborted"):
        assert node.run_stage(stage).problem == ""
    assert (content(node.data), len(node.running), node.marker.exists()) == ("old", len(UNITS), False)


def test_data_that_an_api_server_may_have_used_is_not_rolled_back(node: Node) -> None:
    for stage in ("begun", "prepared", "quiet", "switched", "started", "rejected"):
        assert node.run_stage(stage).problem == ""
    (node.root / "bin" / "systemctl").write_text("#!/bin/sh\necho failed >&2; exit 1\n")
    assert node.run_stage("serving").problem, "cut off after it released the API server"
    assert node.run_stage("rejected").problem
    assert node.run_stage("aborting").problem
    assert (node.stage, content(node.data)) == ("started", "new")


def test_a_restore_that_swapped_the_wrong_directory_starts_over_in_the_right_one(node: Node) -> None:
    for stage in ("begun", "prepared", "quiet", "switched", "started"):
        node.run_stage(stage)
    node.marker.write_text(json.dumps(json.loads(node.marker.read_text()) | {"layout": "kubeadm"}))
    assert not node.run_stage("begun", data_dir=f"{node.data}/").changed
    right = node.root / "lib" / "moved"
    assert node.run_stage("begun", data_dir=str(right)).changed
    assert (node.stage, content(node.data), node.old.exists()) == ("begun", "old", False)
    assert json.loads(node.marker.read_text())["data_dir"] == str(right)
