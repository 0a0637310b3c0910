"""Ansible module: advance an etcd restore on a node by one stage, or roll it back by one stage.

Invariant: no member starts with new data while another could start with old data. From the `held` stage on, a drop-in
keeps every service from starting, even after a reboot, and it is removed only after every node has `switched`. A
rollback works the same way in reverse: once a node is `aborting`, it never advances. Once any node is `committed`, no
node may abort, unless the new data was `rejected` before an API server could use it.
"""

from __future__ import annotations

DOCUMENTATION = r"""
module: cpkit_restore
short_description: Advance an etcd restore on a node by one stage, or roll it back by one stage
description:
  - Each stage can be interrupted and run again. A completed stage is not repeated.
  - A file on the node records the restore and its stage.
  - From C(quiet) on, each service is kept from starting until its own stage, even after a reboot.
  - The play must complete a stage on all nodes before it begins the next one.
options:
  stage:
    description:
      - C(begun) and C(prepared) do not affect running services. C(prepared) creates the new data next to the old data.
      - C(quiet) stops the controllers and the API server.
      - C(switched) stops etcd, moves the old data aside, and moves the new data into place.
      - C(started), C(serving), and C(done) start the services. From C(started) on, the restore cannot be rolled back.
      - C(rejected) allows a rollback again, if the API server has not been allowed to start.
      - C(aborting), C(reverted), C(resumed), and C(aborted) roll back to the old data.
    type: str
    required: true
    choices: [begun, prepared, quiet, switched, started, rejected, serving, done, aborting, reverted, resumed, aborted]
  restore:
    description: The ID of this restore.
    type: str
    required: true
  backup:
    description: The backup's name. The C(begun) stage records this option and the following ones.
    type: str
    default: ""
  sha256:
    description: The snapshot's checksum, which is also its file name.
    type: str
    default: ""
  revision:
    description: The revision of the restored data, which is the same on every member.
    type: int
    default: 0
  member:
    description:
      - The member's C(name), C(initial_cluster), C(token), C(peer_url), and C(bump_revision), for etcdutl.
    type: dict
    default: {}
  data_dir:
    description: The etcd data directory.
    type: str
    default: /var/lib/etcd
  layout:
    description: Whether the control plane runs as systemd services (C(cpkit)) or as static Pods (C(kubeadm)).
    type: str
    choices: [cpkit, kubeadm]
    default: cpkit
  etcdutl:
    description: The path of the etcdutl binary.
    type: str
    default: /opt/cpkit/etcd/current/etcdutl
  ready_url:
    description: A URL on the node that returns 200 once its API server is ready.
    type: str
    default: https://127.0.0.1:6443/readyz
  timeout_scale:
    description: Multiplies how long to wait for O(ready_url).
    type: int
    default: 1
author: cpkit
"""

RETURN = r"""
reached:
  description: The stage of the restore on this node.
  type: str
  returned: always
aside:
  description: The location of the old data, after it has been moved aside.
  type: str
  returned: always
"""

import fcntl
import json
import os
import pwd
import shutil
import subprocess
import time
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from ansible.module_utils import cpkit_pods
from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.cpkit_files import is_mount, make_directory, sync, write_file
from ansible.module_utils.cpkit_units import (
    CHECK,
    COMMAND,
    UNCHECKED,
    UNITS,
    UnitFailed,
    bring_up,
    properties,
    systemctl,
    wait_until_ready,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MARKER = Path("/var/lib/cpkit/restore.json")
SNAPSHOTS = Path("/var/lib/cpkit/restore")
FIRST_START = Path("/run/systemd/system/etcd.service.d/cpkit-first-start.conf")
ETCDUTL = "/opt/cpkit/etcd/current/etcdutl"
OWNER = "etcd"
READY_URL, AUTHORITY = "https://127.0.0.1:6443/readyz", "/etc/kubernetes/pki/ca.crt"
READY_TIMEOUT = 120.0  # seconds
API = ("kube-apiserver",)
CONTROLLERS = ("kube-controller-manager", "kube-scheduler")
EVERY = ("etcd", *API, *CONTROLLERS)
# In order. Two stages have no task of their own: `held` is recorded before the first service stops, and `committed`
# before etcd may start with the new data. `aborting` is the first stage of a rollback.
STAGES = ("begun", "prepared", "held", "quiet", "switched", "committed", "started", "serving", "done")
ABORTING = "aborting"
BACK = (ABORTING, "reverted", "resumed", "aborted")


class RestoreFailed(Exception):
    """The restore cannot continue on this node."""


@contextmanager
def exclusive(path: Path) -> Iterator[None]:
    """Hold a file lock, because a module from an interrupted run may still be running on this node."""
    make_directory(path.parent, 0o700)
    path.parent.chmod(0o700)  # any user who can open the lock can hold it, and earlier releases allowed that
    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


class Marker:
    """The file that records the stage of a restore on this node. Each change is synced to disk."""

    def __init__(self) -> None:
        try:
            self.values: dict[str, Any] = json.loads(MARKER.read_text())
        except FileNotFoundError:
            self.values = {}
        except ValueError as error:
            raise RestoreFailed(
                f"{MARKER} cannot be read: {error}. It records the stage of a restore. "
                'To return to the old data, see "Roll back by hand" in docs/runbooks/restore.md.'
            ) from error

    @property
    def stage(self) -> str:
        return str(self.values.get("stage", ""))

    def reached(self, stage: str) -> bool:
        return self.stage in STAGES and STAGES.index(self.stage) >= STAGES.index(stage)

    def require(self, stage: str) -> None:
        if not self.reached(stage):
            raise RestoreFailed(f"the restore is at stage {self.stage or 'none'} on this node, and must be at {stage}")

    def advance(self, stage: str, **values: object) -> bool:
        """Record a stage unless it was already reached, and return whether it is new."""
        if self.reached(stage):
            return False
        self.write(stage=stage, **values)
        return True

    def write(self, **values: object) -> None:
        self.values |= values
        write_file(MARKER, json.dumps(self.values), "0600")


class Data:
    """The etcd data directory. New and old data are kept next to it, or inside it if it is a mount point."""

    def __init__(self, path: str, restore: str, owner: str) -> None:
        self.path = Path(path).resolve()
        self.owner = pwd.getpwnam(owner)
        inside = is_mount(self.path)
        place = self.path if inside else self.path.parent
        stem = "" if inside else self.path.name
        self.new, self.part, self.old = (place / f"{stem}.{word}-{restore}" for word in ("restore", "part", "before"))
        self.current = self.path / "member"

    def prepare(self, command: list[str]) -> None:
        """Create the new data directory. It gets its final name only when it is complete, owned by etcd, and synced."""
        shutil.rmtree(self.part, ignore_errors=True)
        done = subprocess.run([*command, f"--data-dir={self.part}"], capture_output=True, text=True, check=False)
        if done.returncode:
            shutil.rmtree(self.part, ignore_errors=True)
            raise RestoreFailed(f"etcdutl could not restore the snapshot: {_last(done.stderr or done.stdout)}")
        for directory, _, names in os.walk(self.part):
            self._own(Path(directory), 0o700)
            for name in names:
                self._own(Path(directory) / name, 0o600)
                sync(Path(directory) / name)
            sync(Path(directory))
        self.part.rename(self.new)
        sync(self.new.parent)

    def switch(self) -> None:
        """Move the old data aside and the new data into place. Safe to repeat after an interruption."""
        if (self.new / "member").exists():
            self._make(self.path)
            self._make(self.old)
            if self.current.exists():
                _rename(self.current, self.old / "member")
            _rename(self.new / "member", self.current)
        if not (self.current.exists() and self.old.exists()):
            raise RestoreFailed(f"the restored data is missing from {self.new}")
        if self.new.exists():
            self.new.rmdir()
            sync(self.new.parent)

    def switch_back(self) -> None:
        """Move the old data back and delete the new data. Safe to repeat after an interruption."""
        if self.old.exists():
            if not (self.new / "member").exists() and self.current.exists():
                self._make(self.new)
                _rename(self.current, self.new / "member")
            if (self.old / "member").exists():
                _rename(self.old / "member", self.current)
            self.old.rmdir()
            sync(self.old.parent)
        shutil.rmtree(self.part, ignore_errors=True)
        shutil.rmtree(self.new, ignore_errors=True)

    def _make(self, path: Path) -> None:
        path.mkdir(mode=0o700, exist_ok=True)
        self._own(path, 0o700)
        sync(path.parent)

    def _own(self, path: Path, mode: int) -> None:
        os.chown(path, self.owner.pw_uid, self.owner.pw_gid)
        path.chmod(mode)


def _rename(source: Path, target: Path) -> None:
    source.rename(target)
    sync(source.parent)
    sync(target.parent)


def _last(text: str) -> str:
    lines = [line for line in text.strip().splitlines() if line.strip()]
    return lines[-1][:500] if lines else "no output"


def drop_in(unit: str) -> Path:
    """Return the path of the drop-in that keeps a unit from starting by asserting its own absence."""
    return Path(UNITS, f"{unit}.service.d", "cpkit-restore.conf")


def hold(units: tuple[str, ...]) -> bool:
    """Keep units from starting, and return whether any was not held yet."""
    free = [path for path in map(drop_in, units) if not path.exists()]
    for path in free:
        write_file(
            path,
            "# A restore is in progress. Resume it: cpkit restore etcd. Go back: cpkit restore etcd --abort\n"
            f"[Unit]\nAssertPathExists=!{path}\n",
        )
        sync(UNITS)
    systemctl("daemon-reload")  # also if a killed run wrote the drop-ins but did not reload
    return bool(free)


def is_held(unit: str) -> bool:
    return drop_in(unit).exists()


def release(units: tuple[str, ...]) -> bool:
    """Allow units to start again, and return whether any was held."""
    held = [path for path in map(drop_in, units) if path.exists()]
    for path in held:
        path.unlink()
        if not any(path.parent.iterdir()):
            path.parent.rmdir()
        sync(UNITS)
    if held:
        systemctl("daemon-reload")
    return bool(held)


GRACE, POLL = 1.0, 0.05  # seconds


def running(unit: str) -> bool:
    """Whether any process of a unit still runs."""
    return properties(f"{unit}.service").get("ActiveState") not in {"inactive", "failed"}


def stop(units: tuple[str, ...]) -> bool:
    """Stop units and wait for them. Return whether any was running.

    They are killed after a short grace period, which loses nothing that is on disk. Otherwise an API server would
    accept writes for several more seconds that the restore then discards, and the last etcd member would wait several
    seconds to transfer leadership.
    """
    alive = [f"{unit}.service" for unit in units if running(unit)]
    if not alive:
        return False
    systemctl("stop", "--no-block", *alive)
    deadline = time.monotonic() + GRACE
    while any(map(running, units)) and time.monotonic() < deadline:
        time.sleep(POLL)
    left = [f"{unit}.service" for unit in units if running(unit)]
    if left:
        systemctl("kill", "--signal=SIGKILL", *left, check=False)
        systemctl("stop", *left)
    for unit in units:
        if running(unit):
            raise RestoreFailed(f"{unit} did not stop, so the etcd data cannot be moved")
    return True


def start(units: tuple[str, ...]) -> bool:
    """Release and start units, and wait for them. Return whether that changed anything."""
    changed = release(units)
    for unit in units:
        changed = bool(bring_up(f"{unit}.service")) or changed
    return changed


def start_soon(units: tuple[str, ...]) -> None:
    """Release and start units without waiting for them."""
    release(units)
    systemctl("start", "--no-block", *units)


SERVICES = SimpleNamespace(
    hold=hold, is_held=is_held, stop=stop, running=running, start=start, start_soon=start_soon, release=release
)


class Restore:
    """One restore on this node, with a method for each stage."""

    def __init__(self, wanted: dict[str, Any]) -> None:
        self.wanted = wanted
        self.marker = Marker()

    @cached_property
    def data(self) -> Data:
        owner = "root" if self._static_pods else OWNER
        return Data(self.marker.values["data_dir"], self.marker.values["restore"], owner)

    @property
    def _static_pods(self) -> bool:
        return self.marker.values.get("layout") == "kubeadm"

    @property
    def runs(self) -> Any:
        """The functions that stop and start the control plane on this node."""
        return cpkit_pods if self._static_pods else SERVICES

    def would_change(self, stage: str) -> bool:
        if stage == "rejected":
            return not self.marker.values.get("rejected")
        if stage not in BACK:
            return self.marker.values.get("restore") != self.wanted["restore"] or not self.marker.reached(stage)
        if self._over:
            return False
        self._refuse_other(stage)
        self._refuse_no_way_back()
        return True

    def run(self, stage: str) -> bool:
        if stage in BACK and self._over:
            return False
        if stage != "begun":
            self._refuse_other(stage)
        return VERBS[stage](self)

    @property
    def _over(self) -> bool:
        """Whether no restore is in progress on this node."""
        return self.marker.stage in {"", "done"}

    def _refuse_other(self, stage: str) -> None:
        held = self.marker.values
        if not held:
            raise RestoreFailed("no restore is in progress on this node")
        if held.get("restore") != self.wanted["restore"]:
            raise RestoreFailed(
                f"a restore of {held.get('backup')} is in progress on this node; finish it, or use --abort"
            )
        if self.marker.stage == ABORTING and stage in STAGES:
            raise RestoreFailed("this restore is being rolled back. To finish, run: cpkit restore etcd --abort")
        if self.marker.stage != ABORTING and stage in BACK[1:]:
            raise RestoreFailed(f"the restore is at stage {self.marker.stage} on this node, not being rolled back")

    # Stages of a restore

    def begin(self) -> bool:
        """Record the start of a restore. A finished restore is replaced, unless other nodes are still working on it."""
        held, wanted = self.marker.values, self.wanted
        if not self._over:
            self._refuse_other("begun")
            same = held["member"].get("initial_cluster") == wanted["member"].get("initial_cluster")
            if not same and not self.marker.reached("committed"):
                raise RestoreFailed(
                    "the control-plane nodes have changed since the restore began. Run: cpkit restore etcd --abort"
                )
            return self._retarget()
        if held.get("restore") == wanted["restore"]:
            return False
        self.marker.values = {}
        self.marker.write(**wanted | {"stage": "begun"})
        return True

    def _retarget(self) -> bool:
        """Start over on this node if the restore has been working on a directory that etcd does not use."""
        wanted = self.wanted["data_dir"]
        wrong = self._static_pods and self.data.path != Path(wanted).resolve()
        if not wrong or self.marker.reached("serving"):
            return False
        self.data.switch_back()
        self.marker.write(stage="begun", data_dir=wanted, aside="", rejected=False)
        return True

    def prepare(self) -> bool:
        """Create the new data directory from the snapshot, next to the old one."""
        if self.marker.reached("prepared"):
            return False
        if not self.data.new.exists():
            member = self.marker.values["member"]
            options = {
                "name": member["name"],
                "initial-cluster": member["initial_cluster"],
                "initial-cluster-token": member["token"],
                "initial-advertise-peer-urls": member["peer_url"],
                "bump-revision": member["bump_revision"],
            }
            flags = [f"--{name}={value}" for name, value in options.items()]
            snapshot = SNAPSHOTS / f"{self.marker.values['sha256']}.db"
            etcdutl = self.marker.values.get("etcdutl", ETCDUTL)
            self.data.prepare([etcdutl, "snapshot", "restore", str(snapshot), *flags, "--mark-compacted"])
        return self.marker.advance("prepared")

    def stop_clients(self) -> bool:
        """Keep all services from starting, even after a reboot, and stop etcd's clients."""
        if self.marker.reached("committed"):
            return False
        self.marker.require("prepared")
        self.marker.advance("held", held=True)
        changed = self.runs.hold(EVERY)
        changed = self.runs.stop((*CONTROLLERS, *API)) or changed
        return self.marker.advance("quiet") or changed

    def switch(self) -> bool:
        """Stop etcd, move the old data aside, and move the new data into place."""
        if self.marker.reached("committed"):
            return False
        self.marker.require("quiet")
        changed: bool = self.runs.stop(("etcd",))
        if self.marker.reached("switched"):
            return changed
        self.data.switch()
        return self.marker.advance("switched", aside=str(self.data.old) if (self.data.old / "member").exists() else "")

    def start_etcd(self) -> bool:
        """Start etcd with the new data. Every node must have switched first, and there is no rollback afterward.

        This start skips the initial corruption check, in which etcd asks all other members for their hashes before it
        serves. When all members start together, none of them responds, so each would wait 7 seconds per member for
        nothing. cpkit compares the hashes once all members are running.
        """
        self.marker.require("switched")
        self.marker.advance("committed")
        if not (self._static_pods or running("etcd")):
            self._skip_corruption_check()
        try:
            return self._start("started", ("etcd",))
        finally:
            if FIRST_START.exists():
                FIRST_START.unlink()
                systemctl("daemon-reload")

    def _skip_corruption_check(self) -> None:
        command = COMMAND.search((UNITS / "etcd.service").read_text())
        if command and CHECK in command.group():
            write_file(FIRST_START, f"[Service]\nExecStart=\n{command.group().replace(CHECK, UNCHECKED)}\n")
            systemctl("daemon-reload")

    def reject(self) -> bool:
        """Record that the new data failed its check. No client has written to it, so a rollback loses nothing."""
        self.marker.require("started")
        if self.marker.reached("serving") or not self.runs.is_held(API[0]):
            raise RestoreFailed("the API server may already have used the new data")
        changed = not self.marker.values.get("rejected")
        self.marker.write(rejected=True)
        return changed

    def start_api_server(self) -> bool:
        """Start the API server, and wait until it is ready."""
        self.marker.require("started")
        if self.marker.values.get("rejected"):
            self.marker.write(rejected=False)
        changed = self._start("serving", API)
        url = self.marker.values.get("ready_url", READY_URL)
        wait_until_ready("kube-apiserver.service", url, AUTHORITY, READY_TIMEOUT * self.wanted["timeout_scale"])
        return changed

    def start_controllers(self) -> bool:
        """Start the controllers and delete the snapshot. The old data is kept."""
        self.marker.require("serving")
        changed = self._start("done", CONTROLLERS)
        shutil.rmtree(SNAPSHOTS, ignore_errors=True)
        return changed

    def _start(self, stage: str, units: tuple[str, ...]) -> bool:
        changed = self.runs.start(units)
        return self.marker.advance(stage) or changed

    # Stages of a rollback, which change nothing on a node without a restore in progress

    def begin_abort(self) -> bool:
        """Record that the restore is being rolled back."""
        if self.marker.stage == ABORTING:
            return False
        self._refuse_no_way_back()
        self.marker.write(stage=ABORTING)
        return True

    def put_old_data_back(self) -> bool:
        """Move the old data back into place."""
        if self.marker.values.get("held"):
            # If the run was interrupted before it wrote the drop-ins, the services may still be running.
            self.runs.hold(EVERY)
            self.runs.stop(EVERY)
        self.data.switch_back()
        return True

    def start_old_etcd(self) -> bool:
        """Start etcd with the old data. Do not wait, because it may have lacked quorum before the restore too."""
        if self._served:
            self.runs.start_soon(("etcd",))
        return self._served

    def forget(self) -> bool:
        """Start the other services, and delete the record of the restore."""
        self.runs.release(EVERY)
        if self._served:
            self.runs.start_soon((*API, *CONTROLLERS))
        shutil.rmtree(SNAPSHOTS, ignore_errors=True)
        MARKER.unlink()
        return True

    @property
    def _served(self) -> bool:
        """Whether the restore stopped the services and the node has old data, without which etcd would start empty."""
        return bool(self.marker.values.get("held")) and self.data.current.exists()

    def _refuse_no_way_back(self) -> None:
        if self.marker.reached("committed") and not self.marker.values.get("rejected"):
            raise RestoreFailed(
                f"the restore is at stage {self.marker.stage} and cannot be rolled back, because etcd may have "
                f"accepted writes since. The old data is in {self.data.old}"
            )


# The method for each stage, which returns whether it changed anything.
VERBS: dict[str, Callable[[Restore], bool]] = {
    "begun": Restore.begin,
    "prepared": Restore.prepare,
    "quiet": Restore.stop_clients,
    "switched": Restore.switch,
    "started": Restore.start_etcd,
    "rejected": Restore.reject,
    "serving": Restore.start_api_server,
    "done": Restore.start_controllers,
    "aborting": Restore.begin_abort,
    "reverted": Restore.put_old_data_back,
    "resumed": Restore.start_old_etcd,
    "aborted": Restore.forget,
}


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "stage": {"type": "str", "required": True, "choices": [*VERBS]},
            "restore": {"type": "str", "required": True},
            "backup": {"type": "str", "default": ""},
            "sha256": {"type": "str", "default": ""},
            "revision": {"type": "int", "default": 0},
            "member": {"type": "dict", "default": {}},
            "data_dir": {"type": "str", "default": "/var/lib/etcd"},
            "layout": {"type": "str", "choices": ["cpkit", "kubeadm"], "default": "cpkit"},
            "etcdutl": {"type": "str", "default": ETCDUTL},
            "ready_url": {"type": "str", "default": READY_URL},
            "timeout_scale": {"type": "int", "default": 1},
        },
        supports_check_mode=True,
    )
    stage = module.params["stage"]
    try:
        with exclusive(MARKER.with_suffix(".lock")):
            restore = Restore(module.params)
            changed = restore.would_change(stage) if module.check_mode else restore.run(stage)
    except (RestoreFailed, UnitFailed, cpkit_pods.PodFailed, OSError, KeyError) as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=changed, reached=restore.marker.stage, aside=restore.marker.values.get("aside", ""))


if __name__ == "__main__":
    main()
