"""Create, inspect and delete a lab's hosts, which are containers that boot systemd."""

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
TRAITS_ON_NODE = "/usr/local/lib/cpkit-lab"  # path prefix of the trait scripts that cpkit-lab.sh runs
ARTIFACTS_ON_NODE = "/var/cache/cpkit/artifacts"
BOOT_TIMEOUT = 60.0
SERVICES_TIMEOUT = 30  # seconds that a host gets to start its services once it accepts SSH
BOOTED = ("running", "degraded", "waiting")
INOTIFY = Path("/proc/sys/fs/inotify/max_user_instances")
MEMINFO = Path("/proc/meminfo")
AT_ONCE = 12  # hosts handled in parallel; with more, booting exceeds BOOT_TIMEOUT
DEFAULT_SHARES = 1024
MIN_MEMORY = 1 << 30  # bytes per host
# The second command is for cgroup v1, where a cgroup's OOM count does not include its children.
KILLED = "cat /sys/fs/cgroup/memory.events 2>&- || find /sys/fs/cgroup/memory -name memory.oom_control -exec cat {} +"

T = TypeVar("T")
Progress = Callable[[str], None]


def path_on_node(cached: Path) -> str:
    """Return the path at which lab hosts see a cached file."""
    return f"{ARTIFACTS_ON_NODE}/{cached.relative_to(cache_dir() / 'artifacts')}"


def containers(engine: Engine, name: str) -> dict[str, Any]:
    """Return a lab's containers by node name, whatever their state."""

    def list_containers() -> dict[str, Any]:  # fails if a container is deleted between listing and inspecting it
        labeled = engine.client.container.list(all=True, filters=[("label", f"{LAB_LABEL}={name}")])
        return {container.config.labels[NODE_LABEL]: container for container in labeled}

    with engine_errors("cannot list the lab's containers"):
        return retry(list_containers)


def is_missing(container: Any | None) -> bool:
    """Return whether a host has no container, or one whose creation was interrupted."""
    return container is None or container.state.status in ("created", "configured", "initialized")


def _bring_up(
    engine: Engine, layout: Layout, machine: Machine, image: str, container: Any | None, progress: Progress
) -> bool:
    """Create or start a host as needed; return False if it was already running."""
    running = container is not None and container.state.status == "running"
    if is_missing(container):
        progress(f"{machine.name}: creating")

        def remove() -> None:  # by name, because a killed engine can leave an unlisted container that holds the name
            engine.client.container.remove(layout.container(machine), force=True, volumes=True)

        with engine_errors("cannot create the container", node=machine.name):
            if container:
                retry(remove)
            retry(lambda: _create(engine, layout, machine, image), cleanup=remove)
    else:
        resume(container, machine)
    wait_for_boot(engine, layout, machine, progress)
    return not running


def memory_limit(layout: Layout, machine: Machine) -> int:
    """Return a host's memory limit in bytes, so that a lab cannot exhaust the workstation's memory.

    etcd and the API server caches grow the most, so the control plane gets three quarters of the free memory.
    """
    free = next(int(line.split()[1]) for line in MEMINFO.read_text().splitlines() if "MemAvailable" in line) << 10
    share = free * 3 // 4 // layout.control_plane if machine.role in ("control_plane", "spare") else free // 8
    return max(share, MIN_MEMORY)


def cpu_shares(layout: Layout, machine: Machine) -> int | None:
    """Return a host's CPU weight, or None for the default. All workers together weigh as much as two other hosts.

    A real control plane has its own CPUs. Here, dozens of busy workers would starve etcd.
    """
    return DEFAULT_SHARES * layout.workers // 2 if machine.role != "worker" and layout.workers > 2 else None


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
        # containerd's overlay snapshotter does not work on top of another overlay, so it gets a volume.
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


def resume(container: Any, machine: Machine) -> None:
    """Start or unpause an existing host."""
    with engine_errors("cannot start the container", node=machine.name):
        if container.state.status == "paused":
            container.unpause()
        elif container.state.status != "running":
            container.start()


def wait_for_boot(engine: Engine, layout: Layout, machine: Machine, progress: Progress) -> None:
    """Wait until a host has booted and accepts SSH."""
    progress(f"{machine.name}: booting")
    name, deadline = layout.container(machine), time.monotonic() + BOOT_TIMEOUT
    state = ""
    while not (_accepts_ssh(machine) and (state := _system_state(engine, name)) in BOOTED):
        with engine_errors("cannot inspect the container", node=machine.name):
            container = engine.client.container.inspect(name).state
        if not (container.running or container.paused):
            raise CpkitError(
                f"systemd exited with code {container.exit_code} during boot",
                node=machine.name,
                hint="With many hosts, the usual cause is the kernel's limit on inotify instances "
                f"({INOTIFY.read_text().strip()} in {INOTIFY}). Delete other labs, or raise the limit.",
            )
        if time.monotonic() > deadline:
            raise CpkitError(
                f"did not boot and accept SSH at {machine.address} within {BOOT_TIMEOUT:.0f} s {state}".rstrip(),
                node=machine.name,
                hint=f"See: {engine.kind} exec {name} systemctl list-jobs. A firewall may block the lab's bridge.",
            )
        time.sleep(POLL_INTERVAL)
    hint = f"See: {engine.kind} exec {name} journalctl -u cpkit-lab"
    with engine_errors("cpkit-lab.service failed", node=machine.name, hint=hint):
        engine.client.container.execute(name, ["sh", "-c", "! systemctl is-failed --quiet cpkit-lab.service"])
    if not layout.balancers and machine.name == "cp1":  # without a load balancer, cp1 holds the VIP
        with engine_errors("cannot assign the lab's VIP", node=machine.name):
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

    # Read the output, because `degraded` exits with 1. Services on a node that left its cluster hang at startup.
    wait = f"timeout {SERVICES_TIMEOUT} systemctl is-system-running --wait; [ $? != 124 ] || echo waiting"
    try:
        return str(engine.client.container.execute(container, ["sh", "-c", wait])).strip()
    except DockerException:
        return ""


@dataclass(frozen=True)
class Lab:
    """A lab and the state of each host, which is `missing` if the host has no container."""

    layout: Layout
    states: dict[str, str]
    killed: dict[str, int]  # host -> number of OOM-killed processes


def up(name: str, sizes: Sizes, progress: Progress) -> tuple[Machine, ...]:
    """Create a lab, or add what it lacks; return the hosts that were created or started."""
    require_lab_name(name)
    engine = find_engine()
    with lock_file(labs_dir() / ".lock", lambda: progress("waiting for another lab command")):
        before, existing = load_layout(name), containers(engine, name)
        if existing and not before:
            raise CpkitError(
                f"lab {name!r} has containers, but its SSH keys are not on this machine",
                hint=f"Delete it: cpkit lab down {name}",
            )
        layout = (before or Layout(name, free_number(name))).resized(sizes)
        lost = [machine.name for machine in before.machines if machine not in layout.machines] if before else []
        if lost:
            raise UsageError(
                f"lab {name!r} already has {', '.join(lost)}, and `cpkit lab up` never removes hosts",
                hint=f"Ask for at least as many hosts as it has, or delete it first: cpkit lab down {name}",
            )
        if before and layout.like != before.like:
            raise UsageError(
                f"lab {name!r} was created with different traits",
                hint=f"Delete it first: cpkit lab down {name}",
            )
        new = any(is_missing(existing.get(machine.name)) for machine in layout.machines)
        image = ensure_image(engine, traits.suite(layout.like), progress) if new else ""
        save(layout, new_variables=sizes.kubernetes_version is not None)
        _ensure_network(engine, layout)
        changed = on_each(
            layout.machines,
            lambda machine: _bring_up(engine, layout, machine, image, existing.get(machine.name), progress),
        )
    return tuple(machine for machine, started in changed.items() if started)


def _ensure_network(engine: Engine, layout: Layout) -> None:
    if engine.client.network.exists(layout.network_name):
        return
    if layout.number in routed_numbers(Path("/proc/net/route").read_text()):
        raise CpkitError(
            f"this machine already has a route to {layout.network}", hint=f"See: ip route show {layout.network}"
        )
    with engine_errors(f"cannot create the network {layout.network}", hint="Another network may use this subnet."):
        engine.client.network.create(
            layout.network_name,
            subnet=str(layout.network),
            gateway=str(layout.network[1]),
            labels={LAB_LABEL: layout.name},
        )


def down(name: str, progress: Progress) -> bool:
    """Delete a lab's containers, network, keys and inventory; return False if the lab did not exist."""
    from python_on_whales.exceptions import DockerException

    require_lab_name(name)
    engine, network = find_engine(), f"cpkit-{name}"
    with lock_file(labs_dir() / ".lock", lambda: progress("waiting for another lab command")):
        existing = list(containers(engine, name).values())
        existed = bool(existing) or lab_dir(name).exists() or engine.client.network.exists(network)
        with engine_errors("cannot delete the lab", hint=f"Run it again: cpkit lab down {name}"):
            if running := [container for container in existing if container.state.status == "running"]:
                engine.client.container.kill(running)
            if existing:
                retry(lambda: engine.client.container.remove(existing, force=True, volumes=True))
            # A killed engine can leave containers that are not listed but can be removed by name.
            if names := [f"{network}-{path.name}" for path in (lab_dir(name) / "nodes").glob("*")]:
                with suppress(DockerException):
                    engine.client.container.remove(names, force=True, volumes=True)
            if engine.client.network.exists(network):
                retry(lambda: engine.client.network.remove(network))
        forget(name)
    return existed


def all_names() -> tuple[str, ...]:
    """Return every lab that has files on this machine or containers in the engine."""
    with engine_errors("cannot list containers"):
        existing = find_engine().client.container.list(all=True, filters=[("label", LAB_LABEL)])
    return tuple(sorted({*lab_names(), *(container.config.labels[LAB_LABEL] for container in existing)}))


def inspect(name: str) -> Lab:
    layout, existing = known_layout(name), containers(find_engine(), name)
    names = [machine.name for machine in layout.machines]
    states = {node: existing[node].state.status if node in existing else "missing" for node in names}

    def killed(machine: Machine) -> int:
        with engine_errors("cannot read the OOM kill count", node=machine.name):
            counters = existing[machine.name].execute(["sh", "-c", KILLED])
        return sum(map(int, re.findall(r"^oom_kill (\d+)", counters, re.MULTILINE)))

    running = [machine for machine in layout.machines if states[machine.name] == "running"]
    return Lab(layout, states, {machine.name: count for machine, count in on_each(running, killed).items() if count})


def on_each(machines: Iterable[Machine], work: Callable[[Machine], T]) -> dict[Machine, T]:
    """Run `work` for many hosts in parallel, and raise one error that lists every failure."""
    with ThreadPoolExecutor(max_workers=AT_ONCE) as pool:
        futures = {machine: pool.submit(work, machine) for machine in machines}
    errors = [error for future in futures.values() if (error := future.exception())]
    if len(errors) == 1 or not all(isinstance(error, CpkitError) for error in errors):
        raise errors[0]
    if errors:
        raise CpkitError("; ".join(map(str, errors)), hint=getattr(errors[0], "hint", ""))
    return {machine: future.result() for machine, future in futures.items()}


def ssh_command(layout: Layout, machine: Machine, command: Sequence[str]) -> list[str]:
    """Return the ssh argv. A single argument goes to the remote shell as is; several arguments are quoted."""
    argv = ["ssh", "-i", str(lab_dir(layout.name) / KEY_NAME)]
    argv += ["-o", f"UserKnownHostsFile={inventory_dir(layout.name) / 'known_hosts'}"]
    argv += ["-o", "StrictHostKeyChecking=yes", "-o", "IdentitiesOnly=yes", "-o", "ConnectTimeout=5"]
    argv += ["--", f"{SSH_USER}@{machine.address}"]
    if command:
        argv.append(command[0] if len(command) == 1 else shlex.join(command))
    return argv
