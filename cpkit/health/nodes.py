"""Check the hosts: SSH access, units, disks, clocks, and connections."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import median

from cpkit.health.checks import NodeContext, Verdict, check, fail, node_check, ok, unknown, warn
from cpkit.layout.paths import UNITS
from cpkit.snapshot.model import Clock, Snapshot
from cpkit.text import join

FLAPPING, RECENT = 3, 600.0  # this many restarts get a warning if the last was within this many seconds
DISK_WARN, DISK_FAIL = 0.20, 0.05  # free fraction of the file system
SKEW_WARN, SKEW_FAIL = 0.2, 5.0  # seconds
FSYNC_WARN, FSYNC_FAIL = 0.010, 1.0  # seconds, the 99th percentile
CUT_OFF = "A run was interrupted while changing this node. Run the same command again to finish or undo the change."


@node_check("node.reachable", scope="node", gate=("before", "after"))
def reachable(context: NodeContext) -> Iterator[Verdict]:
    """The node is reachable over SSH and reports its state."""
    yield ok(f"reachable over SSH at {context.node.address}")


@node_check("node.units", scope="node", gate=("before", "after"))
def units(context: NodeContext) -> Iterator[Verdict]:
    """Every required service on the node is running and is not restarting repeatedly."""
    elsewhere = "etcd" if context.snapshot.plan.external_etcd else ""
    yield from judge_units(context, [name for name in UNITS[context.node.role] if name != elsewhere])


def judge_units(context: NodeContext, wanted: Sequence[str]) -> Iterator[Verdict]:
    bad, remedy = False, context.remedies
    for name in wanted:
        unit = context.host.units.get(name)
        logs = f"On {context.node.name}: {remedy.logs(name)}"
        if unit is None:
            bad = True
            yield unknown(f"the state of {name} is unknown: {context.host.missing.get('services', 'not read')}", logs)
        elif unit.loaded == "not-found":
            bad = True
            yield fail(f"{name} is not installed", remedy.install)
        elif not unit.running:
            bad = True
            again = f"{CUT_OFF}\n  " if context.host.kept_change else ""
            yield fail(f"{name} is {unit.state} ({unit.sub})", again + logs)
        elif unit.restarts >= FLAPPING and context.host.uptime - unit.started < RECENT:
            bad = True
            yield warn(
                f"{name} restarted {unit.restarts} times, most recently {context.host.uptime - unit.started:.0f} s ago",
                logs,
            )
    if not bad:
        yield ok(f"{join(wanted)} running")


@node_check("node.disk", gate=("after",))
def disk(context: NodeContext) -> Iterator[Verdict]:
    """The file system that holds etcd's data directory is writable and has enough free space."""
    usage = context.host.disk
    if usage is None or not usage.size:
        yield unknown(
            f"free disk space is unknown: {context.host.missing.get('disk', 'not read')}", "Check etcd_data_dir."
        )
        return
    if usage.read_only:
        yield fail(f"{usage.path} is mounted read-only", "Check `dmesg` for disk errors, then remount it.")
        return
    free = min(usage.free / usage.size, usage.inodes_free)
    text = f"{usage.free / (1 << 30):.1f} GiB of disk space free in {usage.path} ({free:.0%})"
    hint = f"Free up space in {usage.path}. If etcd cannot write, it stops and may corrupt its write-ahead log."
    if free <= DISK_FAIL:
        yield fail(text, hint)
    else:
        yield warn(text, hint) if free <= DISK_WARN else ok(text)


@node_check("node.timers", own=True)
def timers(context: NodeContext) -> Iterator[Verdict]:
    """No backup or renewal timers from an earlier release remain. The operator or a cron job replaces them."""
    purposes = {"cpkit-backup.timer": "takes backups", "cpkit-renewal.timer": "renews certificates"}
    if duties := [purposes[name] for name in context.host.earlier_timers if name in purposes]:
        hint = (
            "The timers keep running. Once the operator or a cron job has taken over (see docs/backup.md): "
            "cpkit reconfigure --remove-timers"
        )
        yield warn(f"a systemd timer from an earlier cpkit release still {join(duties)} on this node", hint)
    else:
        yield ok("no systemd timers remain from an earlier cpkit release")


@check("node.clock")
def clock(snapshot: Snapshot) -> Iterator[Verdict]:
    """The clocks of all nodes agree."""
    clocks = {name: node.clock for name, node in snapshot.nodes.items() if node.clock}
    if clocks:
        yield from compare_clocks(clocks)
    else:
        yield unknown("no node reported its time", "Restore SSH access to the nodes, then try again.")


def compare_clocks(clocks: Mapping[str, Clock]) -> Iterator[Verdict]:
    """Compare each clock with the median. Only skew beyond the measurement error counts."""
    middle = median(clock.offset for clock in clocks.values())
    uncertainty = median(clock.error for clock in clocks.values())
    worst = 0.0
    for name, clock in clocks.items():
        skew = clock.offset - middle
        certain = max(0.0, abs(skew) - clock.error - uncertainty)
        worst = max(worst, certain)
        if certain > SKEW_WARN:
            text = f"clock is {abs(skew):.1f} s {'ahead of' if skew > 0 else 'behind'} the other nodes"
            hint = f"Check time synchronization on {name}: systemctl status chrony systemd-timesyncd"
            yield fail(text, hint, node=name) if certain > SKEW_FAIL else warn(text, hint, node=name)
    if worst <= SKEW_WARN:
        yield ok(f"{len(clocks)} clocks agree within {SKEW_WARN * 1000:.0f} ms (±{uncertainty * 1000:.0f} ms)")


@node_check("node.fsync")
def fsync(context: NodeContext) -> Iterator[Verdict]:
    """The 99th percentile of etcd's write-ahead log (WAL) fsync latency is at most 10 ms."""
    if context.snapshot.plan.external_etcd:
        return
    p99 = quantile(context.host.fsync, 0.99)
    if p99 is None:
        yield unknown(
            f"etcd fsync latency is unknown: {context.host.missing.get('fsync', 'no sample yet')}",
            "This value comes from etcd's metrics, so etcd must be running.",
        )
        return
    text, hint = f"WAL fsync p99 is {p99 * 1000:.1f} ms since etcd started", context.remedies.fast_disk
    if p99 > FSYNC_FAIL:
        yield fail(text, hint)
    else:
        yield warn(text, hint) if p99 > FSYNC_WARN else ok(text)


@check("node.peers", gate=("before", "after"))
def peers(snapshot: Snapshot) -> Iterator[Verdict]:
    """Every node can reach every control-plane node on the required ports."""
    dials: dict[str, dict[str, str]] = {}
    for name, facts in snapshot.nodes.items():
        for target, error in (facts.host.peers if facts.host else {}).items():
            dials.setdefault(target, {})[name] = error
    isolated = {name for name in snapshot.control_plane if _cut_off(name, dials)}
    for target, attempts in dials.items():
        # Ignore the failed connections of isolated nodes, which say nothing about their targets.
        views = {name: error for name, error in attempts.items() if name not in isolated} or attempts
        node, port = target.rsplit(":", 1)
        failing = [name for name, error in views.items() if error]
        if not failing:
            continue
        who = "the other nodes" if len(failing) == len(views) else join(failing)
        why = next(error for error in views.values() if error)
        yield fail(
            f"port {port} is unreachable from {who}: {why}",
            f"Check that the service on {node} is running and that no firewall blocks the port.",
            node=node,
        )
    if not dials:
        if len(snapshot.control_plane) > 1:
            yield unknown("no node reported its connections", "Restore SSH access to the nodes, then try again.")
    elif not any(error for views in dials.values() for error in views.values()):
        yield ok(f"{sum(map(len, dials.values()))} connections between nodes succeeded")


def _cut_off(node: str, dials: Mapping[str, Mapping[str, str]]) -> bool:
    """Whether a node is isolated: it reaches no other node, and no other node reaches it."""
    outbound = [views[node] for views in dials.values() if node in views]
    inbound = [error for target, views in dials.items() if target.startswith(f"{node}:") for error in views.values()]
    return bool(outbound and inbound) and all(outbound) and all(inbound)


def quantile(histogram: Mapping[str, float], q: float) -> float | None:
    """Estimate a quantile of a cumulative histogram by linear interpolation. Return None if it is empty."""
    buckets = sorted((float(bound), count) for bound, count in histogram.items())
    if not buckets or not buckets[-1][1]:
        return None
    rank, below, counted = q * buckets[-1][1], 0.0, 0.0
    for bound, count in buckets:
        if count >= rank and count > counted:
            top = below if bound == float("inf") else bound
            return below + (top - below) * (rank - counted) / (count - counted)
        below, counted = bound, count
    return below
