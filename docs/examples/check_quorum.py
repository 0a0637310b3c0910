"""Check etcd quorum. Usage: python check_quorum.py INVENTORY."""

import sys

from cpkit.health import gate, quorum
from cpkit.health.checks import judge
from cpkit.inventory.load import load_inventory
from cpkit.snapshot.collect import collect
from cpkit.snapshot.model import Snapshot


def report(snapshot: Snapshot) -> int:
    """Print the state of etcd. Return 0 if it can tolerate a failure, 1 if it cannot, and 2 without quorum."""
    members = quorum.membership(snapshot)
    print(f"healthy voters: {len(members.healthy)} of {len(members.voters)}")
    print(f"safe to stop (one at a time): {', '.join(gate.stoppable_nodes(snapshot)) or 'none'}")
    for finding in judge(snapshot, ["etcd.quorum", "etcd.members"]):
        if finding.blocks:
            print(f"{finding.check} on {finding.node or 'the cluster'}: {finding.text}")
    if not members.has_quorum:
        return 2
    return 0 if members.fault_tolerance else 1


if __name__ == "__main__":
    sys.exit(report(collect(load_inventory(sys.argv[1]))))
