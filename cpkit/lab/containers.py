"""The machines of a lab: containers that boot systemd."""

import re
import shlex
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from cpkit.errors import CpkitError, UsageError
from cpkit.lab import traits
from cpkit.lab.engine import POLL_INTERVAL, Engine, engine_errors, find_engine, retry
from cpkit.lab.image import ensure_image
from cpkit.lab.layout import (
    KEY_NAME,
    SSH_USER,
    Layout,
    Machine,
    Sizes,
    forget,
    free_number,
    inventory_dir,
    known_layout,
    lab_dir,
    lab_names,
    labs_dir,
    load_layout,
    node_dir,
    require_lab_name,
    routed_numbers,
    save,
)
from cpkit.paths import cache_dir, lock_file

LAB_LABEL = "cpkit.lab"
NODE_LABEL = "cpkit.node"
TRAITS_ON_NODE = "/usr/local/lib/cpkit-lab"  # with each one's name; cpkit-lab.sh runs them
ARTIFACTS_ON_NODE = "/var/cache/cpkit/artifacts"
BOOT_TIMEOUT = 60.0
SERVICES_TIMEOUT = 30  # seconds that a machine which accepts SSH is given to start its services
BOOTED = ("running", "degraded", "waiting")
INOTIFY = Path("/proc/sys/fs/inotify/max_user_instances")
MEMINFO = Path("/proc/meminfo")
AT_ONCE = 12  # machines; more would take so long to boot that they count as failed
USUAL_SHARES = 1024
LEAST_MEMORY = 1 << 30  # for a machine
# The second is for hierarchies of version 1, where each group counts its own alone.
KILLED = "cat /sys/fs/cgroup/memory.events 2>&- || find /sys/fs/cgroup/memory -name memory.oom_control -exec cat {} +"

T = TypeVar("T")
Progress = Callable[[str], None]


def path_on_node(cached: Path) -> str:
    """Where a lab's machines see a file of the cache."""
    return f"{ARTIFACTS_ON_NODE}/{cached.relative_to(cache_dir() / 'artifacts')}"


def containers(engine: Engine, name: str) -> dict[str, Any]:
    """A lab's containers by node, in any state."""

    def listed() -> dict[str, Any]:  # one that is deleted meanwhile is on the list, and cannot be inspected
        found = engine.client.container.list(all=True, filters=[("label", f"{LAB_LABEL}={name}")])
        return {container.config.labels[NODE_LABEL]: container for container in found}

    with engine_errors("listing the lab's containers"):
        return retry(listed)


def is_missing(found: Any | None) -> bool:
    """Whether a machine has no container, or one whose creation was interrupted."""
    return found is None or found.state.status in ("created", "configured", "initialized")


def _bring_up(
    engine: Engine, layout: Layout, machine: Machine, image: str, found: Any | None, progress: Progress
) -> bool:
    """Have a machine run, whatever state it is in; False when it already ran."""
    running = found is not None and found.state.status == "running"
    if is_missing(found):
        progress(f"{machine.name}: creating")

        def remove() -> None:  # by name: what a killed engine leaves is on no list, yet holds the name
            engine.client.container.remove(layout.container(machine), force=True, volumes=True)

        with engine_errors("creating the machine", node=machine.name):
            if found:
                retry(remove)
            retry(lambda: _create(engine, layout, machine, image), cleanup=remove)
    else:
        resume(found, machine)
    wait_for_boot(engine, layout, machine, progress)
    return not running


def memory_limit(layout: Layout, machine: Machine) -> int:
    """How much a machine may use, in bytes, so that a lab does not take its host down.

    Databases and the caches of API servers are what grows: the control plane may have three quarters of what is free.
    """
    free = next(int(line.split()[1]) for line in MEMINFO.read_text().splitlines() if "MemAvailable" in line) << 10
    ours = free * 3 // 4 // layout.control_plane if machine.role in ("control_plane", "spare") else free // 8
    return max(ours, LEAST_MEMORY)


def cpu_shares(layout: Layout, machine: Machine) -> int | None:
    """A machine's weight while the host is busy, if not the usual one. All workers together count as two others.

    In the world the control plane has processors of its own. Here, dozens of busy workers would leave etcd none.
    """
    return USUAL_SHARES * layout.workers // 2 if machine.role != "worker" and layout.workers > 2 else None


def _create(engine: Engine, layout: Layout, machine: Machine, image: str) -> None:
    artifacts = cache_dir() / "artifacts"
    artifacts.mkdir(parents=True, exist_ok=True)
    container = engine.client.container.create(
        image,
        ["/sbin/init"],
        name=layout.container(machine),
        hostname=machine.name,
        networks=[layout.network_name],
        ip=machine.address,
        mac_address=machine.mac,
        privileged=True,
        memory=memory_limit(layout, machine),
        cpu_shares=cpu_shares(layout, machine),
        pids_limit=-1,
        # Container images need another file system than an overlay.
        volumes=[(artifacts, ARTIFACTS_ON_NODE, "ro"), ("/var/lib/containerd",)],
        envs={"container": engine.kind},
        labels={LAB_LABEL: layout.name, NODE_LABEL: machine.name},
        pull="never",
        **engine.run_options,
    )
    container.copy_to(f"{node_dir(layout.name, machine.name)}/.", "/etc/ssh/")
    for name in layout.like:
        container.copy_to(traits.script(name), f"{TRAITS_ON_NODE}-{name}.sh")
    container.start()


def resume(found: Any, machine: Machine) -> None:
    """Start or unpause a machine that exists."""
    with engine_errors("starting the machine", node=machine.name):
        if found.state.status == "paused":
            found.unpause()
        elif found.state.status != "running":
            found.start()


def wait_for_boot(engine: Engine, layout: Layout, machine: Machine, progress: Progress) -> None:
    """Wait until a machine has booted and accepts SSH."""
    progress(f"{machine.name}: booting")
    name, deadline = layout.container(machine), time.monotonic() + BOOT_TIMEOUT
    state = ""
    while not (_accepts_ssh(machine) and (state := _system_state(engine, name)) in BOOTED):
        with engine_errors("reading the machine's state", node=machine.name):
            container = engine.client.container.inspect(name).state
        if not (container.running or container.paused):
            raise CpkitError(
                f"systemd exited while booting, with code {container.exit_code}",
                node=machine.name,
                hint="With many machines the usual reason is the kernel's limit of inotify instances "
                f"({INOTIFY.read_text().strip()} in {INOTIFY}): delete other labs, or raise it.",
            )
        if time.monotonic() > deadline:
            raise CpkitError(
                f"not booted, or no SSH at {machine.address}, after {BOOT_TIMEOUT:.0f} s {state}".rstrip(),
                node=machine.name,
                hint=f"See: {engine.kind} exec {name} systemctl list-jobs. The host's firewall may block its bridge.",
            )
        time.sleep(POLL_INTERVAL)
    hint = f"See: {engine.kind} exec {name} journalctl -u cpkit-lab"
    with engine_errors("cpkit-lab.service failed", node=machine.name, hint=hint):
        engine.client.container.execute(name, ["sh", "-c", "! systemctl is-failed --quiet cpkit-lab.service"])
    if not layout.balancers and machine.name == "cp1":  # the endpoint has to be somewhere
        with engine_errors("giving cp1 the lab's endpoint address", node=machine.name):
            command = ["ip", "address", "replace", f"{layout.vip}/32", "dev", "eth0"]
            engine.client.container.execute(name, command)
    progress(f"{machine.name}: ready")


def _accepts_ssh(machine: Machine) -> bool:
    try:
        with socket.create_connection((machine.address, 22), timeout=1) as connection:
            return connection.recv(4) == b"SSH-"
    except OSError:
        return False


def _system_state(engine: Engine, container: str) -> str:
    from python_on_whales.exceptions import DockerException

    # `degraded` exits 1, so the word is what counts. Services of a node that has left its cluster never start.
    wait = f"timeout {SERVICES_TIMEOUT} systemctl is-system-running --wait; [ $? != 124 ] || echo waiting"
    try:
        return str(engine.client.container.execute(container, ["sh", "-c", wait])).strip()
    except DockerException:
        return ""


@dataclass(frozen=True)
class Lab:
    """A lab and the state of each machine; `missing` without a container."""

    layout: Layout
    states: dict[str, str]
    killed: dict[str, int]  # processes that were ended as their machine had reached its limit of memory


def up(name: str, sizes: Sizes, progress: Progress) -> tuple[Machine, ...]:
    """Create or complete a lab; return the machines that were created or started."""
    require_lab_name(name)
    engine = find_engine()
    with lock_file(labs_dir() / ".lock", lambda: progress("waiting for another lab command")):
        before, found = load_layout(name), containers(engine, name)
        if found and not before:
            raise CpkitError(
                f"lab {name!r} has containers, but its keys are not on this machine",
                hint=f"Delete it: cpkit lab down {name}",
            )
        layout = (before or Layout(name, free_number(name))).resized(sizes)
        lost = [machine.name for machine in before.machines if machine not in layout.machines] if before else []
        if lost:
            raise UsageError(
                f"lab {name!r} already has {', '.join(lost)}, and `up` only adds",
                hint=f"Ask for at least what it has, or delete it first: cpkit lab down {name}",
            )
        if before and layout.like != before.like:
            raise UsageError(
                f"the machines of lab {name!r} were made without these traits",
                hint=f"Delete it first: cpkit lab down {name}",
            )
        new = any(is_missing(found.get(machine.name)) for machine in layout.machines)
        image = ensure_image(engine, traits.suite(layout.like), progress) if new else ""
        save(layout, new_variables=sizes.kubernetes_version is not None)
        _ensure_network(engine, layout)
        changed = on_each(
            layout.machines, lambda each: _bring_up(engine, layout, each, image, found.get(each.name), progress)
        )
    return tuple(machine for machine, did in changed.items() if did)


def _ensure_network(engine: Engine, layout: Layout) -> None:
    if engine.client.network.exists(layout.network_name):
        return
    if layout.number in routed_numbers(Path("/proc/net/route").read_text()):
        raise CpkitError(
            f"this host already routes {layout.network} elsewhere", hint=f"See: ip route show {layout.network}"
        )
    with engine_errors(f"creating the network {layout.network}", hint="Does another network here use these addresses?"):
        engine.client.network.create(
            layout.network_name,
            subnet=str(layout.network),
            gateway=str(layout.network[1]),
            labels={LAB_LABEL: layout.name},
        )


def down(name: str, progress: Progress) -> bool:
    """Delete a lab's containers, network, keys and inventory; False when there was none."""
    from python_on_whales.exceptions import DockerException

    require_lab_name(name)
    engine, network = find_engine(), f"cpkit-{name}"
    with lock_file(labs_dir() / ".lock", lambda: progress("waiting for another lab command")):
        found = list(containers(engine, name).values())
        existed = bool(found) or lab_dir(name).exists() or engine.client.network.exists(network)
        with engine_errors("deleting the lab", hint=f"Run it again: cpkit lab down {name}"):
            if running := [container for container in found if container.state.status == "running"]:
                engine.client.container.kill(running)
            if found:
                retry(lambda: engine.client.container.remove(found, force=True, volumes=True))
            # What a killed engine leaves is on no list, but found by name.
            if names := [f"{network}-{path.name}" for path in (lab_dir(name) / "nodes").glob("*")]:
                with suppress(DockerException):
                    engine.client.container.remove(names, force=True, volumes=True)
            if engine.client.network.exists(network):
                retry(lambda: engine.client.network.remove(network))
        forget(name)
    return existed


def all_names() -> tuple[str, ...]:
    """Every lab with files on this machine or containers in the engine."""
    with engine_errors("listing containers"):
        found = find_engine().client.container.list(all=True, filters=[("label", LAB_LABEL)])
    return tuple(sorted({*lab_names(), *(container.config.labels[LAB_LABEL] for container in found)}))


def inspect(name: str) -> Lab:
    layout, found = known_layout(name), containers(find_engine(), name)
    states = {each.name: found[each.name].state.status if each.name in found else "missing" for each in layout.machines}

    def killed(machine: Machine) -> int:
        with engine_errors("reading the machine's memory", node=machine.name):
            told = found[machine.name].execute(["sh", "-c", KILLED])
        return sum(map(int, re.findall(r"^oom_kill (\d+)", told, re.MULTILINE)))

    running = [machine for machine in layout.machines if states[machine.name] == "running"]
    return Lab(layout, states, {machine.name: count for machine, count in on_each(running, killed).items() if count})


def on_each(machines: Iterable[Machine], work: Callable[[Machine], T]) -> dict[Machine, T]:
    """Work on many machines at once; raise one error that names every failure."""
    with ThreadPoolExecutor(max_workers=AT_ONCE) as pool:
        futures = {machine: pool.submit(work, machine) for machine in machines}
    errors = [error for future in futures.values() if (error := future.exception())]
    if len(errors) == 1 or not all(isinstance(error, CpkitError) for error in errors):
        raise errors[0]
    if errors:
        raise CpkitError("; ".join(map(str, errors)), hint=getattr(errors[0], "hint", ""))
    return {machine: future.result() for machine, future in futures.items()}


def ssh_command(layout: Layout, machine: Machine, command: Sequence[str]) -> list[str]:
    """The argv of ssh; a single word is a line for the remote shell, several are quoted."""
    argv = ["ssh", "-i", str(lab_dir(layout.name) / KEY_NAME)]
    argv += ["-o", f"UserKnownHostsFile={inventory_dir(layout.name) / 'known_hosts'}"]
    argv += ["-o", "StrictHostKeyChecking=yes", "-o", "IdentitiesOnly=yes", "-o", "ConnectTimeout=5"]
    argv += ["--", f"{SSH_USER}@{machine.address}"]
    if command:
        argv.append(command[0] if len(command) == 1 else shlex.join(command))
    return argv
