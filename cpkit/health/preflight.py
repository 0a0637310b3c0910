"""Check machines before a bootstrap."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from ipaddress import ip_address, ip_interface

from cpkit.binaries.cache import ARCHITECTURES
from cpkit.health.checks import Finding, Level, Verdict, fail, ok, unknown, warn
from cpkit.health.control_plane import issuer_problems
from cpkit.health.nodes import compare_clocks
from cpkit.health.pod_network import dropped_pods
from cpkit.health.quorum import join
from cpkit.health.runtime import containerd_version, other_provider, too_old
from cpkit.snapshot.agent import RELAY_UNIT, RIVALS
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

Verdicts = Iterator[Verdict]


def readable(snapshot: PreflightSnapshot, role: str = "") -> Iterator[tuple[NodeState, MachineFacts]]:
    """The nodes whose facts are known, of one role or of all. The others have a finding that says why not."""
    for state in snapshot.nodes:
        if state.facts and role in ("", state.node.role):
            yield state, state.facts


def size(count: float) -> str:
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


# The steps on the way into a node, in order: a problem with one means that those before it went well.
STEPS = {
    "ssh.reach": "port is open",
    "ssh.host-key": "host key matches",
    "ssh.login": "logged in",
    "python3": "found",
    "become-password": "accepted, or none needed",
    "sudo": "works, or is not used",
    "facts": "read",
}
_DEFINITE = ("python3", "become-password", "sudo")  # a node that refuses fails; one that does not answer is unknown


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
# A machine sold with 2 GB shows less: firmware and the kernel keep some for themselves.
ENOUGH_MEMORY, LEAST_MEMORY = 1.7 * GB, 0.85 * GB
OLDEST = {"debian": 12.0, "ubuntu": 22.04}
OLDEST_RHEL = 9.0
OLDEST_SYSTEMD = 249  # Ubuntu 22.04's
GENERATED = "10-containerd-net.conflist"  # by containerd, from the template that role containerd installs
VXLAN_HEADERS = 50  # bytes
# What each disk needs: warn below the first, fail below the second.
ROOM = {"etcd": (2 * GB, GB), "binaries": (2 * GB, GB), "state": (2 * GB, GB), "packages": (GB, GB // 5)}
FEW_INODES = 1000
PACKAGE_OF = {"systemctl": "systemd", "ip": "iproute2"}


def _supported(facts: MachineFacts, role: str) -> tuple[Level, str]:
    name, like = facts.os.get("ID", ""), facts.os.get("ID_LIKE", "").split()
    title = f"{facts.os.get('PRETTY_NAME', name or 'an unknown system')}, {facts.machine}"
    number = re.match(r"\d+(\.\d+)?", facts.os.get("VERSION_ID", ""))
    version = float(number.group()) if number else None
    if role != "load_balancer" and facts.machine not in ARCHITECTURES:  # balancers get no binaries
        return "fail", f"{title}: no binaries for this machine type"
    if name in OLDEST:
        if version is None:
            return "warn", f"{title}: not a release"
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
            yield fail("systemd does not run here", "cpkit's services are systemd units.", node=state.name)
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
        hint = "Give it 2 GB: etcd and kube-apiserver are killed when memory runs out." if level != "ok" else ""
        yield Verdict(level, size(facts.memory), hint, node=state.name)


def cpu(snapshot: PreflightSnapshot) -> Verdicts:
    """Each control-plane node has at least two CPUs."""
    for state, facts in readable(snapshot, "control_plane"):
        if facts.cpus < 2:
            hint = "Give it two: with one, etcd misses heartbeats while kube-apiserver works."
            yield warn("1 CPU", hint, node=state.name)
        else:
            yield ok(f"{facts.cpus} CPUs", node=state.name)


def _room(disk: Disk, enough: float, least: float) -> tuple[Level, str, str]:
    if disk.read_only:
        return "fail", f"{disk.path} is mounted read-only", "Look for disk errors with `dmesg`, then remount it."
    if 0 <= disk.inodes < FEW_INODES:
        return (
            "fail",
            f"{disk.inodes} inodes free for {disk.path}",
            f"Remove small files: `du --inodes -x {disk.path}`.",
        )
    text = f"{size(disk.free)} free for {disk.path}"
    if disk.free >= enough:
        return "ok", text, ""
    hint = f"{size(enough)} are needed. See what fills it with `du -xh {disk.path} | sort -h | tail`."
    return ("warn" if disk.free >= least else "fail"), text, hint


def _disks(snapshot: PreflightSnapshot, *kinds: str) -> Verdicts:
    for state, facts in readable(snapshot):
        for kind, disk in facts.disks.items():
            if kind not in kinds:
                continue
            if kind == "binaries" and disk.no_programs:
                hint = f"Without `noexec`: mount --options remount,exec {disk.path}, and in /etc/fstab."
                yield fail(f"{disk.path} is mounted so that no program runs from there", hint, node=state.name)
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
    """The commands and packages the roles need are there or can be installed."""
    for state, facts in readable(snapshot):
        missing = [tool for tool in PACKAGE_OF if tool not in facts.tools]
        for tool in missing:
            package = PACKAGE_OF[tool]
            yield fail(f"{tool} is missing", f"Install it: `apt-get install {package}`.", node=state.name)
        for package, found in facts.packages.items():
            if found in ("missing", "unknown"):
                text = f"{package} is not installed, and no package of that name is known"
                hint = f"If its package lists are only old, they are refreshed. Otherwise install {package} by hand."
                yield warn(text, hint, node=state.name)
        if not missing and not {"missing", "unknown"} & {*facts.packages.values()}:
            detail = ", ".join(f"{package} {found}" for package, found in facts.packages.items())
            yield ok(detail or "all installed", node=state.name)


def kubelet_host(snapshot: PreflightSnapshot) -> Verdicts:
    """A kubelet starts on the machine, and Pods reach each other."""
    for state, facts in readable(snapshot):
        if state.node.role != "load_balancer":
            found = [fail(*problem, node=state.name) for problem in _kubelet_problems(snapshot, state, facts)]
            yield from found or [ok("the kubelet can start", node=state.name)]


def container_runtime(snapshot: PreflightSnapshot) -> Verdicts:
    """The machine can get cpkit's containerd, or has one that the kubelet works with."""
    spec = snapshot.cluster.spec
    for state, facts in readable(snapshot):
        if state.node.role != "load_balancer":
            found = [*other_provider(facts.runtime, own=spec.own_runtime)]
            found += () if spec.own_runtime else too_old(containerd_version(facts.containerd), spec.kubernetes)
            whose = "cpkit's containerd" if spec.own_runtime else f"the system's containerd {facts.containerd}".strip()
            yield from (each._replace(node=state.name) for each in found or [ok(whose)])


def issuers_answer(snapshot: PreflightSnapshot) -> Verdicts:
    """The control plane trusts the OIDC issuers as the inventory describes them."""
    for state, facts in readable(snapshot, "control_plane"):
        found = [*issuer_problems(state.name, facts.issuers)]
        yield from found or [ok(f"answering: {join(sorted(facts.issuers)) or 'none was asked'}", node=state.name)]


def _kubelet_problems(snapshot: PreflightSnapshot, state: NodeState, facts: MachineFacts) -> Iterator[tuple[str, str]]:
    spec = snapshot.cluster.spec
    if facts.swap and spec.kubelet_config.get("failSwapOn", True):
        hint = "`swapoff --all`, and take it out of /etc/fstab. Or allow it: kubelet_config: {failSwapOn: false}"
        yield "swap is on, and the kubelet does not start with it", hint
    if not facts.unified_cgroups and spec.kubelet_config.get("failCgroupV1", True):
        hint = "Boot with systemd.unified_cgroup_hierarchy=1. Or allow it: kubelet_config: {failCgroupV1: false}"
        yield "it has cgroup v1, and the kubelet does not start with it", hint
    unneeded = {"vxlan"} if spec.cluster_pod_network != "flannel" else set()
    if missing := sorted({*facts.missing_modules} - unneeded):
        hint = "Install them, on Ubuntu with a package linux-modules-extra-…, or boot another kernel."
        yield f"the kernel has no {join(missing)}", hint
    if blocked := sorted({*facts.blocked_modules} - unneeded):
        hint = (
            "Take what switches them off out of /etc/modprobe.d. If kernel.modules_disabled is 1, have them loaded "
            "before: name them in /etc/modules-load.d, and reboot."
        )
        yield f"the kernel may not load {join(blocked)}", hint
    link = facts.interface_of(state.node.address)
    if link and spec.cluster_pod_network == "flannel" and link.mtu < spec.cluster_pod_mtu + VXLAN_HEADERS:
        text = f"{link.name} carries {link.mtu} bytes a packet, too few for Pods that send {spec.cluster_pod_mtu}"
        yield (
            text,
            f"Set cluster_pod_mtu: {link.mtu - VXLAN_HEADERS}, or raise the MTU of {link.name} on every machine.",
        )


DNS_FILE = (
    "Write {what} into a file on every node, as `nameserver 192.0.2.53`, and name the file in the inventory: "
    "kubelet_config: {{resolvConf: /etc/resolv.pods.conf}}"
)


def dns_upstream(snapshot: PreflightSnapshot) -> Verdicts:
    """The cluster's DNS, which runs on the control plane, has a server to ask for other names than its own."""
    for state, facts in readable(snapshot):
        if state.node.role == "load_balancer":
            continue
        found = [] if "resolvConf" in snapshot.cluster.spec.kubelet_config else [*_dns_problems(state, facts)]
        yield from found or [ok("Pods can use the machine's DNS servers", node=state.name)]


def _dns_problems(state: NodeState, facts: MachineFacts) -> Verdicts:
    if facts.loopback_dns:
        control_plane = state.node.role == "control_plane"
        then = "the cluster's DNS would ask itself" if control_plane else "Pods without the cluster's DNS have none"
        text = f"its only DNS server is {facts.loopback_dns}, which in a Pod is the Pod itself: {then}"
        # A control plane that exists may run without kubelets, and so without the cluster's DNS.
        verdict = fail if control_plane and not facts.marker_name else warn
        yield verdict(text, DNS_FILE.format(what="the real servers"), node=state.name)
    for domain in facts.wildcards:
        text = f"*.{domain} has a DNS record, and Pods look there first: example.org would be example.org.{domain}"
        yield warn(text, DNS_FILE.format(what="the DNS servers, without that search domain,"), node=state.name)


def pods_forwarded(snapshot: PreflightSnapshot) -> Verdicts:
    """The packet filter lets Pods reach each other."""
    spec = snapshot.cluster.spec
    for state, facts in readable(snapshot):
        if state.node.role == "load_balancer" or spec.cluster_pod_network != "flannel":
            continue
        dropped = [*dropped_pods(str(spec.cluster_pod_cidr), facts.dropped_forwards)]
        for problem in dropped:
            # A control plane that exists may run without Pods.
            verdict = warn if facts.marker_name else fail
            yield verdict(*problem, node=state.name)
        if not dropped:
            yield ok("the packet filter lets Pods through", node=state.name)


def etcd_fsync(snapshot: PreflightSnapshot) -> Verdicts:
    """The 99th percentile of fsync latency on etcd's disk is at most 10 ms."""
    for state in snapshot.nodes:
        found = state.measured.fsync if state.measured else None
        if not found:
            continue
        if found.error or not found.count:
            text = f"{found.path} cannot be written to: {found.error or 'no write finished in time'}"
            yield fail(text, "etcd could not write there either.", node=state.name)
            continue
        text = f"p99 {found.p99_ms:.1f} ms in {found.path} ({found.count:,} writes)"
        if found.p99_ms > SLOW_FSYNC_MS:
            hint = "etcd needs less than 10 ms: use an SSD of its own, not one shared with other work."
            yield warn(text, hint, node=state.name)
        else:
            yield ok(text, node=state.name)


def _agreed(values: Iterable[str]) -> str:
    """The most frequent value that is not empty; `?` when two are equally frequent."""
    most = Counter(value for value in values if value).most_common(2)
    if len(most) == 2 and most[0][1] == most[1][1]:
        return "?"
    return most[0][0] if most else ""


FREE = "machine.free"
OTHER_TOOLS = {program for program, _ in RIVALS.values()}
ANOTHER = (
    "Use another machine. If that cluster is to end, end it on purpose: with the tool that made it, and after a backup."
)
ADOPT = f"{ANOTHER} cpkit can look after it meanwhile: cpkit adopt --help"


def machine_free(snapshot: PreflightSnapshot) -> Verdicts:
    """No machine is part of another cluster that runs."""
    machines = [*_compared(snapshot)]
    others = {runs.authority: runs for _, facts, difference, _ in machines if difference and (runs := facts.serves)}
    for state, facts, difference, advice in machines:
        # A node that is down is part of its cluster all the same.
        runs = facts.serves or (others.get(facts.authority) if difference and facts.authority else None)
        if not runs or not (difference or runs.tool in OTHER_TOOLS):
            yield ok("no other cluster runs here", node=state.name)
            continue
        known = (f"{runs.tool} {runs.version}".strip(), runs.api, runs.authority and f"CA sha256 {runs.authority[:12]}")
        text = f"part of a running cluster: {', '.join(filter(None, known))}"
        if facts.marker_name and difference:
            text = f"{difference}; {text}"
        yield fail(text, advice or (ADOPT if runs.tool in {"kubeadm", "kubespray"} else ANOTHER), node=state.name)


def leftovers(snapshot: PreflightSnapshot) -> Verdicts:
    """Refuse data of another cluster; what an earlier bootstrap of this one left is continued."""
    data_dir = snapshot.cluster.spec.etcd_data_dir
    for state, facts, difference, advice in _compared(snapshot):
        hint = f"{advice} If it is no longer needed: {_move_aside(facts, data_dir)}".strip()
        found = [fail(difference, hint, node=state.name)] if difference else []
        found += _units(state, facts, snapshot.cluster.name)
        if snapshot.cluster.spec.cluster_pod_network == "flannel" and state.node.role != "load_balancer":
            found += _pod_networks(state, facts)
        yield from found
        if not found:
            yield ok(f"already part of {snapshot.cluster.name}" if facts.marker_name else "none", node=state.name)


def _compared(snapshot: PreflightSnapshot) -> Iterator[tuple[NodeState, MachineFacts, str, str]]:
    """Each machine, with how it differs from a new one and from those of this cluster, and what may correct that."""
    cluster = snapshot.cluster.name
    ours = [facts for _, facts in readable(snapshot) if facts.marker_name == cluster]
    id_, authority = _agreed(facts.marker_id for facts in ours), _agreed(facts.authority for facts in ours)
    for state, facts in readable(snapshot):
        held = _leftovers(facts, snapshot.cluster.spec.etcd_data_dir)
        difference = advice = ""
        if facts.marker_name not in ("", cluster):
            difference = f"belongs to the cluster {facts.marker_name} (/etc/cpkit/cluster.json)"
            advice = "Use that cluster's inventory, or another machine."
        elif not facts.marker_name:
            if (held or facts.serves) and not (facts.authority and facts.authority == authority):
                difference = f"holds an earlier cluster: {join(held)}"
        elif id_ and facts.marker_id != id_:
            difference = f"belongs to another cluster that is also called {cluster} (id {facts.marker_id or 'none'})"
        elif facts.marker_node not in ("", state.name):
            difference = f"this machine is {facts.marker_node} of {cluster}, not {state.name}"
            advice = f"Give {state.name} its own ansible_host."
        elif authority and facts.authority and facts.authority != authority:
            difference = f"its CA (sha256 {facts.authority[:12]}) differs from that of the other nodes"
            advice = "If a CA is being replaced, finish that first: see `cpkit health`."
        yield state, facts, difference, advice


def _leftovers(facts: MachineFacts, data_dir: str) -> list[str]:
    kubernetes = [name for name in facts.kubernetes if name != "manifests" or facts.manifests]
    held = [f"etcd data in {data_dir}"] if facts.etcd_data else []
    if kubernetes:
        held.append(f"/etc/kubernetes ({', '.join(kubernetes[:4])}{', …' if len(kubernetes) > 4 else ''})")
    return held


def _move_aside(facts: MachineFacts, data_dir: str) -> str:
    """The commands that keep everything and make room; nothing of it runs."""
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
    """Find networks that containerd would use instead of writing the configuration of the cluster's."""
    if facts.pod_networks and GENERATED not in facts.pod_networks:
        where = ", ".join(f"/etc/cni/net.d/{name}" for name in facts.pod_networks)
        hint = "Move it elsewhere, or uninstall what has installed it."
        yield fail(f"Pods would use another network than the cluster's: {where}", hint, node=state.name)


def _units(state: NodeState, facts: MachineFacts, cluster: str) -> Verdicts:
    for name in (unit.name.removesuffix(".service") for unit in facts.units if unit.enabled):
        if name in RIVALS:
            hint = f"Uninstall it, or `systemctl disable {name}`, or use another machine."
            yield fail(f"{name} starts with the machine", hint, node=state.name)
    if (
        state.node.role == "load_balancer"
        and facts.balancing_in_use
        and not (facts.balancing_managed or facts.marker_name == cluster)
    ):
        text = "haproxy or keepalived is configured here for something else"
        hint = "cpkit would replace /etc/haproxy/haproxy.cfg and /etc/keepalived/keepalived.conf: use another machine."
        yield fail(text, hint, node=state.name)


WILDCARDS = ("0.0.0.0", "::")  # noqa: S104
WHY = {
    "timeout": "no answer",
    "refused": "refused",
    "no route": "no route, or rejected by a firewall",
}


def names_unique(snapshot: PreflightSnapshot) -> Verdicts:
    """Each host has a unique hostname and machine ID."""
    alike: dict[tuple[str, str], list[str]] = defaultdict(list)
    for state, facts in readable(snapshot):
        alike["hostname", facts.hostname.lower()].append(state.name)
        alike["machine ID", facts.machine_id].append(state.name)
    hints = {
        "hostname": "Set another with `hostnamectl set-hostname NAME`: leases and API servers are told apart by it.",
        "machine ID": "Clones, or one machine twice. On a clone: `rm /etc/machine-id; systemd-machine-id-setup`.",
    }
    for state, facts in readable(snapshot):
        shared = False
        for kind, value in (("hostname", facts.hostname.lower()), ("machine ID", facts.machine_id)):
            others = [name for name in alike[kind, value] if name != state.name]
            if others:
                shared = True
                yield fail(f"has the {kind} {value} of {join(others)}", hints[kind], node=state.name)
        if not shared:
            yield ok("each hostname belongs to one machine", node=state.name)


def addresses_unique(snapshot: PreflightSnapshot) -> Verdicts:
    """Each node's address is assigned to that host and to no other."""
    everyone = list(readable(snapshot))
    for state, facts in everyone:
        address = state.node.address
        others = [other.name for other, theirs in everyone if other is not state and theirs.interface_of(address)]
        if not facts.interface_of(address):
            text = f"{address} is on none of its interfaces"
            hint = "Set node_address in its host_vars to the address the other nodes reach it at."
            yield fail(text, hint, node=state.name)
        elif others:
            hint = "Two machines with one address lose each other's packets. Give one of them another."
            yield fail(f"{address} is also on {join(others)}", hint, node=state.name)
        else:
            yield ok("each address belongs to one machine", node=state.name)


def _ours(listener: Listener, facts: MachineFacts, cluster: str) -> bool:
    proxy = listener.unit == "haproxy.service" and (facts.balancing_managed or facts.marker_name == cluster)
    return listener.installed_by_cpkit or proxy or listener.unit == f"{RELAY_UNIT}.service"


def _in_the_way(listener: Listener, address: str) -> bool:
    if listener.address in WILDCARDS or ip_address(listener.address).is_loopback:
        return True
    return listener.port not in PRIVATE_PORTS and listener.address == address


def _holder(found: Listener) -> str:
    if found.unit:
        return f"{found.process} ({found.unit})"
    return f"{found.process} (pid {found.pid}: {found.command})" if found.pid else "an unknown process"


def ports_free(snapshot: PreflightSnapshot) -> Verdicts:
    """The ports cpkit's services will listen on are free, or theirs already."""
    cluster = snapshot.cluster
    for state, facts in readable(snapshot):
        needed = needed_ports(cluster, state.node)
        held = {
            (found.port, found.pid): found
            for found in facts.listeners
            if _in_the_way(found, state.node.address) and not _ours(found, facts, cluster.name)
        }
        for (port, _), found in sorted(held.items()):
            text = f"port {port}, needed for {needed.get(port, 'cpkit')}, is held by {_holder(found)}"
            # No command: a load balancer, for one, may serve a cluster that this machine is no part of.
            yield fail(text, "Find out who needs it, then move it to another port or machine.", node=state.name)
        if not held:
            yield ok("all that are needed", node=state.name)


def ports_reachable(snapshot: PreflightSnapshot) -> Verdicts:
    """The ports of etcd, the API and the kubelets can be reached from where they are needed."""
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
            yield ok("all that are needed", node=state.name)
    busy = {state.name: state.measured.busy for state in snapshot.nodes if state.measured}
    for (target, address, why), callers in failed.items():
        yield from _unreached(target, address, why, callers, busy.get(target, {}))


def _unreached(
    target: str, address: str, why: str, callers: dict[str, list[int]], unopened: dict[int, str]
) -> Verdicts:
    """One verdict for all who fail alike: a firewall on one node is one trouble, not as many as there are nodes."""
    by_ports: dict[tuple[int, ...], list[str]] = defaultdict(list)
    for caller, failed in callers.items():
        by_ports[tuple(sorted(failed))].append(caller)
    for ports, who in by_ports.items():
        listed = ",".join(map(str, ports))
        if all(port in unopened for port in ports):
            text = f"{target}:{listed} could not be tried from {join(who)} ({unopened[ports[0]]})"
            yield unknown(text, "Run preflight again.", node=target)
            continue
        hint = (
            f"Let TCP {listed} through to {address}: see `nft list ruleset` on {target}, then on "
            f"{who[0] if len(who) == 1 else 'the others'}, then security groups and routes between them."
        )
        yield fail(f"{join(who)} cannot reach {target}:{listed} ({WHY.get(why, why)})", hint, node=target)


def endpoint_binding(snapshot: PreflightSnapshot) -> Verdicts:
    """The endpoint resolves, and the balancers' network carries it."""
    cluster = snapshot.cluster
    for state, facts in readable(snapshot, "load_balancer" if cluster.load_balancers else "control_plane"):
        host = cluster.endpoint.host
        if not facts.resolved:
            hint = f"Add {host} to DNS or to /etc/hosts, or name an address in cluster_endpoint."
            yield fail(f"{host} does not resolve", hint, node=state.name)
        elif cluster.load_balancers:
            yield _carried(state, facts, cluster.spec.load_balancer_interface)
        else:
            yield ok(f"{host} is {join(list(facts.resolved))}", node=state.name)


def _carried(state: NodeState, facts: MachineFacts, wanted: str) -> Verdict:
    vip = ip_address(facts.resolved[0])
    by_name = {interface.name: interface for interface in facts.interfaces}
    if wanted and wanted not in by_name:
        hint = f"Set load_balancer_interface to one of {join(sorted(by_name))}." if by_name else ""
        return fail(f"it has no interface {wanted}", hint, node=state.name)
    interface = by_name[wanted] if wanted else facts.interface_of(state.node.address)
    if not interface:
        return unknown(
            f"no interface of it carries {state.node.address}", "Set node_address in its host_vars.", node=state.name
        )
    if not any(vip in ip_interface(address).network for address in interface.addresses):
        text = f"{vip} is outside the networks of {interface.name} ({', '.join(interface.addresses)})"
        return warn(text, "Machines elsewhere reach it only if a route leads to the balancers.", node=state.name)
    return ok(f"{vip} on {interface.name}", node=state.name)


def vip_unused(snapshot: PreflightSnapshot) -> Verdicts:
    """Nobody but our balancers answers for the VIP."""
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
            yield ok(f"{vip} is held by {join([state.name for state, _ in holders])}")
        elif not snapshot.quick:
            yield ok(f"{vip} is not in use")


def _probe(vip: str, state: NodeState) -> VipProbe | None:
    """What a node that asked for the VIP was answered."""
    probe = state.measured.vip if state.measured else None
    return probe if probe and probe.address == vip else None


def _has_taken(state: NodeState, facts: MachineFacts, answered: set[str]) -> bool:
    """Whether a balancer answers for the VIP that it had not when it was looked into: an earlier run started it."""
    answers = not answered.isdisjoint(interface.mac for interface in facts.interfaces)
    return answers and state.node.role == "load_balancer" and _keeps_alive(facts)


def _keeps_alive(facts: MachineFacts) -> bool:
    return any(unit.name == "keepalived.service" and unit.active for unit in facts.units)


def _vip_holders(vip: str, holders: list[tuple[NodeState, MachineFacts]]) -> Verdicts:
    for state, facts in holders:
        remove = "" if facts.serves else f": `{_remove(vip, facts)}`"  # clients may use it now
        if state.node.role == "control_plane":
            hint = f"Choose another VIP, or take it away{remove}."
            yield fail(f"{vip} is set on this control-plane node", hint, node=state.name)
        elif not _keeps_alive(facts):
            hint = f"Nothing would take it away when this balancer fails{remove}."
            yield warn(f"{vip} is set here, but keepalived does not run", hint, node=state.name)


def _remove(vip: str, facts: MachineFacts) -> str:
    here = ((i.name, a) for i in facts.interfaces for a in i.addresses if a.partition("/")[0] == vip)
    return " && ".join(f"ip address del {address} dev {name}" for name, address in here)


def _answered(vip: str, snapshot: PreflightSnapshot, holders: list[tuple[NodeState, MachineFacts]]) -> Verdicts:
    ours = {interface.mac for _, facts in holders for interface in facts.interfaces}
    strangers: dict[str, str] = {}
    for state in snapshot.nodes:
        probe = _probe(vip, state)
        if not probe:
            continue
        if probe.error:
            yield unknown(f"could not ask who has {vip}: {probe.error}", "Run preflight again.", node=state.name)
        for who in _strangers(snapshot, probe.macs, ours):
            strangers.setdefault(who, state.name)
        if probe.answers and not holders:
            strangers.setdefault(f"a machine elsewhere ({probe.answers})", state.name)
    for who, asked in strangers.items():
        hint = "Choose an unused VIP: a cluster may be reached at this one."
        yield fail(f"{vip} is in use: {asked} got an answer from {who}", hint)


def _strangers(snapshot: PreflightSnapshot, macs: tuple[str, ...], ours: set[str]) -> Iterator[str]:
    known = {i.mac: state.name for state, facts in readable(snapshot) for i in facts.interfaces}
    for mac in macs:
        if mac not in ours:
            yield known.get(mac) or f"a machine outside this inventory ({mac})"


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
    """Every finding of every check, in the order of CHECKS.

    Of a machine that serves another cluster no more is said than that: what else is in the way is that cluster.
    """
    found = [said.finding(name) for name, check in CHECKS.items() for said in check(snapshot)]
    taken = {finding.node for finding in found if finding.check == FREE and finding.level == "fail"}
    return tuple(each for each in found if each.node not in taken or each.check in (*STEPS, FREE))
