"""Check hosts before a bootstrap."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from ipaddress import ip_address, ip_interface

from cpkit.binaries.cache import ARCHITECTURES
from cpkit.health.checks import Finding, Level, Verdict, fail, ok, unknown, warn
from cpkit.health.control_plane import issuer_problems
from cpkit.health.nodes import compare_clocks
from cpkit.health.pod_network import dropped_pods
from cpkit.health.runtime import containerd_version, other_provider, too_old
from cpkit.layout.catalog import LAYOUTS, NETWORKS
from cpkit.layout.paths import RELAY_UNIT, RIVALS
from cpkit.snapshot.model import (
    PRIVATE_PORTS,
    Disk,
    Listener,
    MachineFacts,
    NodeState,
    PreflightSnapshot,
    VipProbe,
    needed_ports,
)
from cpkit.text import join

Verdicts = Iterator[Verdict]


def readable(snapshot: PreflightSnapshot, role: str = "") -> Iterator[tuple[NodeState, MachineFacts]]:
    """Yield the hosts whose facts were collected, optionally of one role. The access checks report the others."""
    for state in snapshot.nodes:
        if state.facts and role in ("", state.node.role):
            yield state, state.facts


def size(count: float) -> str:
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


# The steps to access a host, in order. If one fails, all earlier ones have succeeded.
STEPS = {
    "ssh.reach": "SSH port is open",
    "ssh.host-key": "host key matches",
    "ssh.login": "SSH login succeeded",
    "python3": "python3 is installed",
    "become-password": "sudo password is accepted or not needed",
    "sudo": "sudo works or is not used",
    "facts": "host facts collected",
}
_DEFINITE = ("python3", "become-password", "sudo")  # problems here are failures; in other steps they are unknown


def access(step: str) -> Callable[[PreflightSnapshot], Verdicts]:
    def check(snapshot: PreflightSnapshot) -> Verdicts:
        steps = list(STEPS)
        for state in snapshot.nodes:
            trouble = state.trouble
            if trouble is None or steps.index(trouble.check) > steps.index(step):
                yield ok(STEPS[step], node=state.name)
            elif trouble.check == step:
                verdict = fail if step in _DEFINITE else unknown
                yield verdict(trouble.text, trouble.hint, node=state.name)

    return check


GB = 10**9
SLOW_FSYNC_MS = 10
# A 2 GB host reports less, because the firmware and the kernel reserve some memory.
ENOUGH_MEMORY, LEAST_MEMORY = 1.7 * GB, 0.85 * GB
OLDEST = {"debian": 12.0, "ubuntu": 22.04}
OLDEST_RHEL = 9.0
OLDEST_SYSTEMD = 249  # Ubuntu 22.04's
GENERATED = "10-containerd-net.conflist"  # containerd generates it from the template that cpkit installs
# Free space per file system: warn below the first value, and fail below the second.
ROOM = {"etcd": (2 * GB, GB), "binaries": (2 * GB, GB), "state": (2 * GB, GB), "packages": (GB, GB // 5)}
FEW_INODES = 1000
NETWORK_MODULES = {module for network in NETWORKS.values() for module in network.kernel_modules}
PACKAGE_OF = {"systemctl": "systemd", "ip": "iproute2"}


def _supported(facts: MachineFacts, role: str) -> tuple[Level, str]:
    name, like = facts.os.get("ID", ""), facts.os.get("ID_LIKE", "").split()
    title = f"{facts.os.get('PRETTY_NAME', name or 'an unknown system')}, {facts.machine}"
    number = re.match(r"\d+(\.\d+)?", facts.os.get("VERSION_ID", ""))
    version = float(number.group()) if number else None
    if role != "load_balancer" and facts.machine not in ARCHITECTURES:  # load balancers get no binaries
        return "fail", f"{title}: no binaries for this CPU architecture"
    if name in OLDEST:
        if version is None:
            return "warn", f"{title}: not a stable release"
        return ("ok", title) if version >= OLDEST[name] else ("fail", f"{title} is too old")
    if {name, *like} & {"rhel", "centos", "fedora"}:
        return ("warn", f"{title}: not tested") if (version or 0) >= OLDEST_RHEL else ("fail", f"{title} is too old")
    if {*like} & {"debian", "ubuntu"}:
        return "warn", f"{title}: not tested"
    return "fail", f"{title} is not supported"


def os_supported(snapshot: PreflightSnapshot) -> Verdicts:
    """The distribution, its version, and the CPU architecture are supported."""
    for state, facts in readable(snapshot):
        level, text = _supported(facts, state.node.role)
        hint = "Use Debian 12 or Ubuntu 22.04 or newer, on amd64 or arm64." if level != "ok" else ""
        yield Verdict(level, text, hint, node=state.name)


def os_systemd(snapshot: PreflightSnapshot) -> Verdicts:
    """The host runs systemd. Versions older than 249 get a warning."""
    for state, facts in readable(snapshot):
        if not facts.systemd:
            yield fail("systemd is not running", "cpkit requires systemd to run its services.", node=state.name)
        elif facts.systemd < OLDEST_SYSTEMD:
            text = f"systemd {facts.systemd} is older than {OLDEST_SYSTEMD}"
            yield warn(text, "Upgrade the operating system.", node=state.name)
        else:
            yield ok(f"systemd {facts.systemd}", node=state.name)


def memory(snapshot: PreflightSnapshot) -> Verdicts:
    """Each control-plane node has 2 GB of memory."""
    for state, facts in readable(snapshot, "control_plane"):
        level: Level = "ok"
        if facts.memory < ENOUGH_MEMORY:
            level = "warn" if facts.memory >= LEAST_MEMORY else "fail"
        hint = "Use at least 2 GB: etcd and kube-apiserver are killed when memory runs out." if level != "ok" else ""
        yield Verdict(level, f"{size(facts.memory)} of memory", hint, node=state.name)


def cpu(snapshot: PreflightSnapshot) -> Verdicts:
    """Each control-plane node has at least two CPUs."""
    for state, facts in readable(snapshot, "control_plane"):
        if facts.cpus < 2:
            hint = "Use at least 2 CPUs. With one, etcd misses heartbeats while kube-apiserver is busy."
            yield warn("only 1 CPU", hint, node=state.name)
        else:
            yield ok(f"{facts.cpus} CPUs", node=state.name)


def _room(disk: Disk, enough: float, least: float) -> tuple[Level, str, str]:
    if disk.read_only:
        return "fail", f"{disk.path} is mounted read-only", "Check `dmesg` for disk errors, then remount it."
    if 0 <= disk.inodes < FEW_INODES:
        return (
            "fail",
            f"{disk.inodes} inodes free for {disk.path}",
            f"Delete unneeded small files. To find them: `du --inodes -x {disk.path}`.",
        )
    text = f"{size(disk.free)} free for {disk.path}"
    if disk.free >= enough:
        return "ok", text, ""
    hint = f"At least {size(enough)} is needed. See what uses the space with `du -xh {disk.path} | sort -h | tail`."
    return ("warn" if disk.free >= least else "fail"), text, hint


def _disks(snapshot: PreflightSnapshot, *kinds: str) -> Verdicts:
    for state, facts in readable(snapshot):
        for kind, disk in facts.disks.items():
            if kind not in kinds:
                continue
            if kind == "binaries" and disk.no_programs:
                hint = f"Run `mount --options remount,exec {disk.path}`, and remove noexec from /etc/fstab."
                yield fail(f"{disk.path} is mounted noexec, so binaries cannot run from it", hint, node=state.name)
            else:
                yield Verdict(*_room(disk, *ROOM[kind]), node=state.name)


def disk_etcd(snapshot: PreflightSnapshot) -> Verdicts:
    """The file system for etcd's data is writable and has enough free space and inodes."""
    return _disks(snapshot, "etcd")


def disk_binaries(snapshot: PreflightSnapshot) -> Verdicts:
    """The file systems for binaries, state, and packages have enough free space, and binaries can be executed."""
    return _disks(snapshot, "binaries", "state", "packages")


def clock_skew(snapshot: PreflightSnapshot) -> Verdicts:
    """The clocks of all hosts agree."""
    if clocks := {state.name: state.clock for state in snapshot.nodes if state.clock}:
        yield from compare_clocks(clocks)


def units_tools(snapshot: PreflightSnapshot) -> Verdicts:
    """The required commands and packages are installed or available."""
    for state, facts in readable(snapshot):
        missing = [tool for tool in PACKAGE_OF if tool not in facts.tools]
        for tool in missing:
            package = PACKAGE_OF[tool]
            yield fail(f"{tool} is missing", f"Install it: `apt-get install {package}`.", node=state.name)
        for package, status in facts.packages.items():
            if status in ("missing", "unknown"):
                text = f"{package} is not installed, and the package manager cannot find it"
                hint = f"cpkit will refresh the package index. If that does not help, install {package} manually."
                yield warn(text, hint, node=state.name)
        if not missing and not {"missing", "unknown"} & {*facts.packages.values()}:
            detail = ", ".join(f"{package} {status}" for package, status in facts.packages.items())
            yield ok(detail or "all required packages are installed", node=state.name)


def kubelet_host(snapshot: PreflightSnapshot) -> Verdicts:
    """The host's swap, cgroup version, kernel modules, and MTU are suitable for the kubelet and Pod networking."""
    for state, facts in readable(snapshot):
        if state.node.role != "load_balancer":
            problems = [fail(*problem, node=state.name) for problem in _kubelet_problems(snapshot, state, facts)]
            yield from problems or [ok("the kubelet can start", node=state.name)]


def container_runtime(snapshot: PreflightSnapshot) -> Verdicts:
    """The host can run cpkit-managed containerd, or the system containerd is compatible with the kubelet."""
    spec = snapshot.cluster.spec
    for state, facts in readable(snapshot):
        if state.node.role != "load_balancer":
            problems = [*other_provider(facts.runtime, own=spec.own_runtime)]
            problems += () if spec.own_runtime else too_old(containerd_version(facts.containerd), spec.kubernetes)
            provider = (
                "cpkit-managed containerd" if spec.own_runtime else f"system containerd {facts.containerd}".strip()
            )
            yield from (verdict._replace(node=state.name) for verdict in problems or [ok(provider)])


def issuers_answer(snapshot: PreflightSnapshot) -> Verdicts:
    """The control-plane nodes can reach and verify the OIDC issuers in the inventory."""
    for state, facts in readable(snapshot, "control_plane"):
        problems = [*issuer_problems(state.name, facts.issuers)]
        issuers = join(sorted(facts.issuers))
        text = f"reachable OIDC issuers: {issuers}" if issuers else "no OIDC issuers were queried"
        yield from problems or [ok(text, node=state.name)]


def _kubelet_problems(snapshot: PreflightSnapshot, state: NodeState, facts: MachineFacts) -> Iterator[tuple[str, str]]:
    spec = snapshot.cluster.spec
    if facts.swap and spec.kubelet_config.get("failSwapOn", True):
        hint = "Run `swapoff --all` and remove swap from /etc/fstab. Or allow it: kubelet_config: {failSwapOn: false}"
        yield "swap is enabled, which prevents the kubelet from starting", hint
    if not facts.unified_cgroups and spec.kubelet_config.get("failCgroupV1", True):
        hint = "Boot with systemd.unified_cgroup_hierarchy=1. Or allow it: kubelet_config: {failCgroupV1: false}"
        yield "the host uses cgroup v1, which prevents the kubelet from starting", hint
    unneeded = NETWORK_MODULES.difference(spec.network.kernel_modules)
    if missing := sorted({*facts.missing_modules} - unneeded):
        hint = "Install the modules (on Ubuntu, from linux-modules-extra-…), or boot a different kernel."
        yield f"missing kernel modules: {join(missing)}", hint
    if blocked := sorted({*facts.blocked_modules} - unneeded):
        hint = (
            "Remove the entries that disable them from /etc/modprobe.d. If kernel.modules_disabled is 1, "
            "list them in /etc/modules-load.d and reboot, so that they load first."
        )
        yield f"blocked kernel modules: {join(blocked)}", hint
    link, overlay, pod_mtu = facts.interface_of(state.node.address), spec.network.overlay, spec.cluster_pod_mtu
    if link and overlay and link.mtu < pod_mtu + overlay.header_bytes:
        yield (
            f"the MTU of {link.name} is {link.mtu}, too small for a Pod MTU of {pod_mtu} plus {overlay.protocol}",
            f"Set cluster_pod_mtu: {link.mtu - overlay.header_bytes}, or raise the MTU of {link.name} on every host.",
        )


DNS_FILE = (
    "List {what} in a file on every node (for example `nameserver 192.0.2.53`), and set its path in the inventory: "
    "kubelet_config: {{resolvConf: /etc/resolv.pods.conf}}"
)


def dns_upstream(snapshot: PreflightSnapshot) -> Verdicts:
    """CoreDNS, which runs on the control plane, has an upstream DNS server for names outside the cluster."""
    for state, facts in readable(snapshot):
        if state.node.role == "load_balancer":
            continue
        problems = [] if "resolvConf" in snapshot.cluster.spec.kubelet_config else [*_dns_problems(state, facts)]
        yield from problems or [ok("Pods can use the host's DNS servers", node=state.name)]


def _dns_problems(state: NodeState, facts: MachineFacts) -> Verdicts:
    if facts.loopback_dns:
        control_plane = state.node.role == "control_plane"
        then = "CoreDNS would forward to itself" if control_plane else "Pods that bypass CoreDNS would have no DNS"
        text = f"the host's only DNS server is loopback address {facts.loopback_dns}, which Pods cannot reach: {then}"
        # An existing control plane may run without kubelets, and therefore without CoreDNS.
        verdict = fail if control_plane and not facts.marker_name else warn
        yield verdict(text, DNS_FILE.format(what="the upstream DNS servers"), node=state.name)
    for domain in facts.wildcards:
        text = (
            f"search domain has a wildcard record (*.{domain}): Pods would resolve example.org as example.org.{domain}"
        )
        yield warn(text, DNS_FILE.format(what="the DNS servers, without that search domain,"), node=state.name)


def pods_forwarded(snapshot: PreflightSnapshot) -> Verdicts:
    """The host firewall allows forwarded Pod traffic."""
    spec = snapshot.cluster.spec
    for state, facts in readable(snapshot):
        if state.node.role == "load_balancer" or not spec.network.managed:
            continue
        dropped = [*dropped_pods(str(spec.cluster_pod_cidr), facts.dropped_forwards)]
        for problem in dropped:
            # An existing control plane may run without Pods.
            verdict = warn if facts.marker_name else fail
            yield verdict(*problem, node=state.name)
        if not dropped:
            yield ok("the firewall allows Pod traffic", node=state.name)


def etcd_fsync(snapshot: PreflightSnapshot) -> Verdicts:
    """The 99th percentile of fsync latency on etcd's disk is at most 10 ms."""
    for state in snapshot.nodes:
        fsync = state.measured.fsync if state.measured else None
        if not fsync:
            continue
        if fsync.error or not fsync.count:
            text = f"cannot write to {fsync.path}: {fsync.error or 'no write finished in time'}"
            yield fail(text, "etcd must be able to write to this directory.", node=state.name)
            continue
        text = f"fsync p99 is {fsync.p99_ms:.1f} ms in {fsync.path} ({fsync.count:,} writes)"
        if fsync.p99_ms > SLOW_FSYNC_MS:
            hint = "etcd needs less than 10 ms. Use a dedicated SSD that no other workload shares."
            yield warn(text, hint, node=state.name)
        else:
            yield ok(text, node=state.name)


def _agreed(values: Iterable[str]) -> str:
    """Return the most frequent non-empty value, or `?` on a tie."""
    most = Counter(value for value in values if value).most_common(2)
    if len(most) == 2 and most[0][1] == most[1][1]:
        return "?"
    return most[0][0] if most else ""


FREE = "machine.free"
OTHER_TOOLS = {program for program, _ in RIVALS.values()}
ADOPTABLE = {name for name, layout in LAYOUTS.items() if not layout.managed}
ANOTHER = "Use a different host. To retire that cluster, back it up and tear it down with the tool that created it."
ADOPT = f"{ANOTHER} Until then, cpkit can maintain it: cpkit adopt --help"


def machine_free(snapshot: PreflightSnapshot) -> Verdicts:
    """No host is part of another running cluster."""
    machines = [*_compared(snapshot)]
    others = {
        serving.authority: serving for _, facts, difference, _ in machines if difference and (serving := facts.serves)
    }
    for state, facts, difference, advice in machines:
        # A node whose services are down still belongs to its cluster.
        serving = facts.serves or (others.get(facts.authority) if difference and facts.authority else None)
        if not serving or not (difference or serving.tool in OTHER_TOOLS):
            yield ok("not part of another running cluster", node=state.name)
            continue
        details = (
            f"{serving.tool} {serving.version}".strip(),
            serving.api,
            serving.authority and f"CA sha256 {serving.authority[:12]}",
        )
        text = f"part of a running cluster: {', '.join(filter(None, details))}"
        if facts.marker_name and difference:
            text = f"{difference}; {text}"
        yield fail(text, advice or (ADOPT if serving.tool in ADOPTABLE else ANOTHER), node=state.name)


def leftovers(snapshot: PreflightSnapshot) -> Verdicts:
    """The host has no data from another cluster. An interrupted bootstrap of this cluster is resumed."""
    data_dir = snapshot.cluster.spec.etcd_data_dir
    for state, facts, difference, advice in _compared(snapshot):
        hint = f"{advice} If it is no longer needed: {_move_aside(facts, data_dir)}".strip()
        problems = [fail(difference, hint, node=state.name)] if difference else []
        problems += _units(state, facts, snapshot.cluster.name)
        if snapshot.cluster.network.managed and state.node.role != "load_balancer":
            problems += _pod_networks(state, facts)
        yield from problems
        if not problems:
            yield ok(
                f"already part of {snapshot.cluster.name}" if facts.marker_name else "no leftovers", node=state.name
            )


def _compared(snapshot: PreflightSnapshot) -> Iterator[tuple[NodeState, MachineFacts, str, str]]:
    """Yield each host, how it differs from both a clean host and this cluster's hosts, and how to fix that."""
    cluster = snapshot.cluster.name
    ours = [facts for _, facts in readable(snapshot) if facts.marker_name == cluster]
    id_, authority = _agreed(facts.marker_id for facts in ours), _agreed(facts.authority for facts in ours)
    for state, facts in readable(snapshot):
        remains = _leftovers(facts, snapshot.cluster.spec.etcd_data_dir)
        difference = advice = ""
        if facts.marker_name not in ("", cluster):
            difference = f"belongs to the cluster {facts.marker_name} (/etc/cpkit/cluster.json)"
            advice = "Use that cluster's inventory, or a different host."
        elif not facts.marker_name:
            if (remains or facts.serves) and not (facts.authority and facts.authority == authority):
                difference = f"has data from a previous cluster: {join(remains)}"
        elif id_ and facts.marker_id != id_:
            difference = f"belongs to another cluster that is also named {cluster} (id {facts.marker_id or 'none'})"
        elif facts.marker_node not in ("", state.name):
            difference = f"this host is node {facts.marker_node} of {cluster}, not {state.name}"
            advice = f"Give {state.name} its own ansible_host."
        elif authority and facts.authority and facts.authority != authority:
            difference = f"its CA (sha256 {facts.authority[:12]}) differs from the CA on the other nodes"
            advice = "If a CA rotation is in progress, finish it first. See `cpkit health`."
        yield state, facts, difference, advice


def _leftovers(facts: MachineFacts, data_dir: str) -> list[str]:
    kubernetes = [name for name in facts.kubernetes if name != "manifests" or facts.manifests]
    remains = [f"etcd data in {data_dir}"] if facts.etcd_data else []
    if kubernetes:
        remains.append(f"/etc/kubernetes ({', '.join(kubernetes[:4])}{', …' if len(kubernetes) > 4 else ''})")
    return remains


def _move_aside(facts: MachineFacts, data_dir: str) -> str:
    """Return the commands that would move the leftovers aside without deleting anything."""
    steps = []
    if facts.etcd_data and facts.etcd_data_mounted:
        steps.append(f"mv {data_dir}/member ELSEWHERE")
    elif facts.etcd_data:
        steps.append(f"mv {data_dir} {data_dir}.old")
    if facts.kubernetes:
        steps.append("mv /etc/kubernetes /etc/kubernetes.old")
    if facts.marker_name:
        steps.append("mv /etc/cpkit /etc/cpkit.old")
    return f"`{' && '.join(steps)}`."


def _pod_networks(state: NodeState, facts: MachineFacts) -> Verdicts:
    """Report CNI configurations that would keep containerd from generating the cluster's own."""
    if facts.pod_networks and GENERATED not in facts.pod_networks:
        where = ", ".join(f"/etc/cni/net.d/{name}" for name in facts.pod_networks)
        hint = "Move the configuration elsewhere, or uninstall the CNI plugin that created it."
        yield fail(f"Pods would use another CNI configuration instead of the cluster's: {where}", hint, node=state.name)


def _units(state: NodeState, facts: MachineFacts, cluster: str) -> Verdicts:
    for name in (unit.name.removesuffix(".service") for unit in facts.units if unit.enabled):
        if name in RIVALS:
            hint = f"Uninstall it, run `systemctl disable {name}`, or use a different host."
            yield fail(f"conflicting service {name} is enabled at boot", hint, node=state.name)
    if (
        state.node.role == "load_balancer"
        and facts.balancing_in_use
        and not (facts.balancing_managed or facts.marker_name == cluster)
    ):
        text = "haproxy or keepalived is already configured for another purpose"
        hint = "cpkit would replace /etc/haproxy/haproxy.cfg and /etc/keepalived/keepalived.conf. Use a different host."
        yield fail(text, hint, node=state.name)


WILDCARDS = ("0.0.0.0", "::")  # noqa: S104
WHY = {
    "timeout": "timed out",
    "refused": "connection refused",
    "no route": "no route, or rejected by a firewall",
}


def names_unique(snapshot: PreflightSnapshot) -> Verdicts:
    """Each host has a unique hostname and machine ID."""
    alike: dict[tuple[str, str], list[str]] = defaultdict(list)
    for state, facts in readable(snapshot):
        alike["hostname", facts.hostname.lower()].append(state.name)
        alike["machine ID", facts.machine_id].append(state.name)
    hints = {
        "hostname": "Run `hostnamectl set-hostname NAME`. Leases and API servers are identified by hostname.",
        "machine ID": "The host is listed twice or cloned. On a clone: `rm /etc/machine-id; systemd-machine-id-setup`.",
    }
    for state, facts in readable(snapshot):
        shared = False
        for kind, value in (("hostname", facts.hostname.lower()), ("machine ID", facts.machine_id)):
            others = [name for name in alike[kind, value] if name != state.name]
            if others:
                shared = True
                yield fail(f"has the same {kind} as {join(others)}: {value}", hints[kind], node=state.name)
        if not shared:
            yield ok("hostname and machine ID are unique", node=state.name)


def addresses_unique(snapshot: PreflightSnapshot) -> Verdicts:
    """Each node's address is assigned to that host and to no other."""
    everyone = list(readable(snapshot))
    for state, facts in everyone:
        address = state.node.address
        others = [other.name for other, theirs in everyone if other is not state and theirs.interface_of(address)]
        if not facts.interface_of(address):
            text = f"{address} is not assigned to any interface on this host"
            hint = "Set node_address in its host_vars to the address that the other nodes use to reach it."
            yield fail(text, hint, node=state.name)
        elif others:
            hint = "Duplicate IP addresses cause packet loss. Change the address of one host."
            yield fail(f"{address} is also assigned to {join(others)}", hint, node=state.name)
        else:
            yield ok("IP address is unique", node=state.name)


def _ours(listener: Listener, facts: MachineFacts, cluster: str) -> bool:
    proxy = listener.unit == "haproxy.service" and (facts.balancing_managed or facts.marker_name == cluster)
    return listener.installed_by_cpkit or proxy or listener.unit == f"{RELAY_UNIT}.service"


def _in_the_way(listener: Listener, address: str) -> bool:
    if listener.address in WILDCARDS or ip_address(listener.address).is_loopback:
        return True
    return listener.port not in PRIVATE_PORTS and listener.address == address


def _holder(listener: Listener) -> str:
    if listener.unit:
        return f"{listener.process} ({listener.unit})"
    return f"{listener.process} (pid {listener.pid}: {listener.command})" if listener.pid else "an unknown process"


def ports_free(snapshot: PreflightSnapshot) -> Verdicts:
    """The required ports are free, or already in use by cpkit's own services."""
    cluster = snapshot.cluster
    for state, facts in readable(snapshot):
        needed = needed_ports(cluster, state.node)
        conflicts = {
            (listener.port, listener.pid): listener
            for listener in facts.listeners
            if _in_the_way(listener, state.node.address) and not _ours(listener, facts, cluster.name)
        }
        for (port, _), listener in sorted(conflicts.items()):
            text = f"port {port}, needed for {needed.get(port, 'cpkit')}, is in use by {_holder(listener)}"
            # Suggest no command: the process may be a load balancer that serves another cluster.
            yield fail(
                text, "Find out what depends on that process, then move it to another port or host.", node=state.name
            )
        if not conflicts:
            yield ok("all required ports are available", node=state.name)


def ports_reachable(snapshot: PreflightSnapshot) -> Verdicts:
    """The etcd, API server, and kubelet ports are reachable from the hosts that need them."""
    failed: dict[tuple[str, str, str], dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
    for state in snapshot.nodes:
        if state.unmeasured:
            yield unknown(state.unmeasured, "Run preflight again.", node=state.name)
        if not state.measured or not state.measured.dials:
            continue
        for dial in state.measured.dials:
            if dial.error:
                failed[dial.node, dial.address, dial.error][state.name].append(dial.port)
        if not any(dial.error for dial in state.measured.dials):
            yield ok("all required ports are reachable", node=state.name)
    busy = {state.name: state.measured.busy for state in snapshot.nodes if state.measured}
    for (target, address, why), callers in failed.items():
        yield from _unreached(target, address, why, callers, busy.get(target, {}))


def _unreached(
    target: str, address: str, why: str, callers: dict[str, list[int]], unopened: dict[int, str]
) -> Verdicts:
    """Yield one verdict for all hosts that fail the same way, because one firewall is one problem."""
    by_ports: dict[tuple[int, ...], list[str]] = defaultdict(list)
    for caller, failed in callers.items():
        by_ports[tuple(sorted(failed))].append(caller)
    for ports, who in by_ports.items():
        listed = ",".join(map(str, ports))
        if all(port in unopened for port in ports):
            text = f"{target}:{listed} could not be tested from {join(who)} ({unopened[ports[0]]})"
            yield unknown(text, "Run preflight again.", node=target)
            continue
        hint = (
            f"Allow TCP {listed} to {address}. Check `nft list ruleset` on {target}, then on "
            f"{who[0] if len(who) == 1 else 'the other hosts'}, then the security groups and routes between them."
        )
        yield fail(f"{join(who)} cannot reach {target}:{listed} ({WHY.get(why, why)})", hint, node=target)


def endpoint_binding(snapshot: PreflightSnapshot) -> Verdicts:
    """The API endpoint resolves, and its address is in the load balancers' subnet."""
    cluster = snapshot.cluster
    for state, facts in readable(snapshot, "load_balancer" if cluster.load_balancers else "control_plane"):
        host = cluster.endpoint.host
        if not facts.resolved:
            hint = f"Add {host} to DNS or to /etc/hosts, or use an IP address in cluster_endpoint."
            yield fail(f"{host} does not resolve", hint, node=state.name)
        elif cluster.load_balancers:
            yield _carried(state, facts, cluster.spec.load_balancer_interface)
        else:
            yield ok(f"{host} resolves to {join(list(facts.resolved))}", node=state.name)


def _carried(state: NodeState, facts: MachineFacts, wanted: str) -> Verdict:
    vip = ip_address(facts.resolved[0])
    by_name = {interface.name: interface for interface in facts.interfaces}
    if wanted and wanted not in by_name:
        hint = f"Set load_balancer_interface to one of {join(sorted(by_name))}." if by_name else ""
        return fail(f"interface {wanted} does not exist", hint, node=state.name)
    interface = by_name[wanted] if wanted else facts.interface_of(state.node.address)
    if not interface:
        return unknown(
            f"no interface has the address {state.node.address}", "Set node_address in its host_vars.", node=state.name
        )
    if not any(vip in ip_interface(address).network for address in interface.addresses):
        text = f"VIP {vip} is outside the subnets of {interface.name} ({', '.join(interface.addresses)})"
        return warn(text, "Other hosts can reach the VIP only if it is routed to the load balancers.", node=state.name)
    return ok(f"VIP {vip} on {interface.name}", node=state.name)


def vip_unused(snapshot: PreflightSnapshot) -> Verdicts:
    """No host other than the cluster's load balancers uses the virtual IP (VIP)."""
    vips = {facts.resolved[0] for _, facts in readable(snapshot, "load_balancer") if facts.resolved}
    for vip in sorted(vips):
        answered = {mac for state in snapshot.nodes if (probe := _probe(vip, state)) for mac in probe.macs}
        holders = [
            (state, facts)
            for state, facts in readable(snapshot)
            if facts.interface_of(vip) or _has_taken(state, facts, answered)
        ]
        troubles = [*_vip_holders(vip, holders), *_answered(vip, snapshot, holders)]
        yield from troubles
        if troubles:
            continue
        if holders:
            yield ok(f"VIP {vip} is held by {join([state.name for state, _ in holders])}")
        elif not snapshot.quick:
            yield ok(f"VIP {vip} is not in use")


def _probe(vip: str, state: NodeState) -> VipProbe | None:
    """Return the result of a host's probe for the VIP."""
    probe = state.measured.vip if state.measured else None
    return probe if probe and probe.address == vip else None


def _has_taken(state: NodeState, facts: MachineFacts, answered: set[str]) -> bool:
    """Whether a load balancer took the VIP after its facts were read, because an earlier run started it."""
    answers = not answered.isdisjoint(interface.mac for interface in facts.interfaces)
    return answers and state.node.role == "load_balancer" and _keeps_alive(facts)


def _keeps_alive(facts: MachineFacts) -> bool:
    return any(unit.name == "keepalived.service" and unit.active for unit in facts.units)


def _vip_holders(vip: str, holders: list[tuple[NodeState, MachineFacts]]) -> Verdicts:
    for state, facts in holders:
        remove = "" if facts.serves else f": `{_remove(vip, facts)}`"  # clients may be using the address
        if state.node.role == "control_plane":
            hint = f"Choose another VIP, or remove the address{remove}."
            yield fail(f"VIP {vip} is assigned to this control-plane node", hint, node=state.name)
        elif not _keeps_alive(facts):
            hint = f"The VIP cannot fail over without keepalived. Remove the address{remove}."
            yield warn(f"VIP {vip} is assigned to this host, but keepalived is not running", hint, node=state.name)


def _remove(vip: str, facts: MachineFacts) -> str:
    here = ((i.name, a) for i in facts.interfaces for a in i.addresses if a.partition("/")[0] == vip)
    return " && ".join(f"ip address del {address} dev {name}" for name, address in here)


def _answered(vip: str, snapshot: PreflightSnapshot, holders: list[tuple[NodeState, MachineFacts]]) -> Verdicts:
    ours = {interface.mac for _, facts in holders for interface in facts.interfaces}
    responders: dict[str, str] = {}
    for state in snapshot.nodes:
        probe = _probe(vip, state)
        if not probe:
            continue
        if probe.error:
            yield unknown(
                f"cannot check whether VIP {vip} is in use: {probe.error}", "Run preflight again.", node=state.name
            )
        for who in _strangers(snapshot, probe.macs, ours):
            responders.setdefault(who, state.name)
        if probe.answers and not holders:
            responders.setdefault(f"a host on another network ({probe.answers})", state.name)
    for who, prober in responders.items():
        hint = "Choose an unused VIP. This one may be another cluster's API endpoint."
        yield fail(f"VIP {vip} is in use: {prober} got a reply from {who}", hint)


def _strangers(snapshot: PreflightSnapshot, macs: tuple[str, ...], ours: set[str]) -> Iterator[str]:
    known = {i.mac: state.name for state, facts in readable(snapshot) for i in facts.interfaces}
    for mac in macs:
        if mac not in ours:
            yield known.get(mac) or f"a host outside this inventory ({mac})"


CHECKS: dict[str, Callable[[PreflightSnapshot], Verdicts]] = {
    **{step: access(step) for step in STEPS},
    FREE: machine_free,
    "os.supported": os_supported,
    "os.systemd": os_systemd,
    "memory": memory,
    "cpu": cpu,
    "disk.etcd": disk_etcd,
    "disk.binaries": disk_binaries,
    "etcd.fsync": etcd_fsync,
    "clock.skew": clock_skew,
    "units.tools": units_tools,
    "kubelet.host": kubelet_host,
    "kubelet.runtime": container_runtime,
    "dns.upstream": dns_upstream,
    "pods.forwarded": pods_forwarded,
    "api.issuers": issuers_answer,
    "names.unique": names_unique,
    "addresses.unique": addresses_unique,
    "ports.free": ports_free,
    "ports.reachable": ports_reachable,
    "endpoint.binding": endpoint_binding,
    "vip.unused": vip_unused,
    "leftovers": leftovers,
}


IGNORABLE = tuple(name for name in CHECKS if name != FREE)


def judge_preflight(snapshot: PreflightSnapshot) -> tuple[Finding, ...]:
    """Run all preflight checks, in the order of CHECKS.

    For a host that belongs to another running cluster, only that is reported. Its other conflicts come from that
    cluster.
    """
    findings = [verdict.finding(name) for name, check in CHECKS.items() for verdict in check(snapshot)]
    taken = {finding.node for finding in findings if finding.check == FREE and finding.level == "fail"}
    return tuple(finding for finding in findings if finding.node not in taken or finding.check in (*STEPS, FREE))
