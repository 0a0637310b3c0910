"""Enforce NetworkPolicies for the Pods on this node: network_policy.py SERVER NODE.

Each Pod has its own link, so the kernel forwards all its traffic with other Pods and hosts, after kube-proxy has
translated Service addresses. Traffic between a Pod and its own node is not forwarded, and is always allowed. The table
is replaced in one transaction, and stays in place while the API is unreachable.
"""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import suppress
from itertools import islice
from pathlib import Path

from nft_table import RETRY, LoadError, Table, notify_systemd
from policy_objects import Sandboxes, assign_addresses, labels_of, pod_cidr_of, pod_of, policy_of
from policy_rules import Ruleset, compile_policies
from policy_watch import Watch

TABLE = "cpkit-policy"
PKI = Path("/etc/kubernetes/pki")
CNI_RESULTS = Path("/var/lib/cni/results")
SAVED_RULES = Path("/var/lib/cpkit-policy/rules.nft")
# cpkit health reads both. Earlier releases report every file directly in /run/cpkit-policy as a problem.
TROUBLE = Path("/run/cpkit-policy/trouble")
STATUS = Path("/run/cpkit-policy/status/status.json")
STARTUP_WAIT = 20.0  # seconds that the kubelet waits for current rules
TICK = 0.2  # seconds
REPORTED_POLICIES = 20


def write_atomically(path: Path, text: str, *, sync: bool = False) -> None:
    staged = path.with_suffix(".new")
    with staged.open("w") as file:
        file.write(text)
        if sync:
            file.flush()
            os.fsync(file.fileno())
    staged.replace(path)


class Controller:
    def __init__(self, server: str, node: str) -> None:
        self.node, self.table, self.sandboxes = node, Table(TABLE), Sandboxes(CNI_RESULTS)
        running = "status.phase!=Succeeded,status.phase!=Failed"
        self.policies = Watch(server, PKI, "/apis/networking.k8s.io/v1/networkpolicies", policy_of)
        self.namespaces = Watch(server, PKI, "/api/v1/namespaces", labels_of)
        self.nodes = Watch(server, PKI, "/api/v1/nodes", pod_cidr_of, f"metadata.name={node}")
        self.pods = Watch(server, PKI, "/api/v1/pods", pod_of, running)
        self.watches: list[Watch] = []  # those that were started
        self.compiled: list[int] | None = None  # the watches' change counters at the last update
        self.next_update = self.next_report = 0.0
        self.synced = False  # whether rules computed from the API have been loaded
        self.rejected: dict[str, str] = {}
        self.errors: dict[str, str] = {}  # by the step that failed
        self.trouble = ""

    def run(self) -> None:
        started = time.monotonic()
        STATUS.parent.mkdir(exist_ok=True)
        self.restore()
        self.start(self.policies)
        while True:
            # A cluster without policies does not pay for a Pod watch on every node.
            if self.policies.objects and len(self.watches) == 1:
                self.start(self.namespaces, self.nodes, self.pods)
            if not all(watch.is_alive() for watch in self.watches):
                sys.exit("a watch has crashed")
            self.repair()
            self.update()
            if self.synced or time.monotonic() - started > STARTUP_WAIT:
                self.report()
            time.sleep(TICK)

    def start(self, *watches: Watch) -> None:
        for watch in watches:
            watch.start()
        self.watches += watches

    def restore(self) -> None:
        """Load the rules of the previous run, which protect the Pods until the API responds."""
        try:
            self.table.load(SAVED_RULES.read_text())
            print(f"loaded the saved rules from {SAVED_RULES}", flush=True)
        except FileNotFoundError:
            pass
        except (OSError, ValueError, LoadError) as error:
            print(f"ignoring {SAVED_RULES}: {error}", flush=True)

    def repair(self) -> None:
        try:
            self.table.repair()
        except LoadError as error:
            self.errors["repair"] = f"cannot restore the rules: {error}"
        if self.table.repair_at > time.monotonic() + RETRY:
            self.errors.pop("repair", None)

    def update(self) -> None:
        began = time.monotonic()
        if began < self.next_update or any(watch.objects is None for watch in self.watches):
            return
        changes = [watch.changes for watch in self.watches]
        policies = dict(self.policies.objects or {})
        if policies and len(self.watches) == 1:  # the first policy has just arrived
            return
        if not (bool(policies) and self.sandboxes.refresh()) and changes == self.compiled:
            return
        ruleset = Ruleset("", {})
        if policies:
            pods = assign_addresses(
                filter(None, dict(self.pods.objects or {}).values()), self.sandboxes.results.values()
            )
            pod_cidr = (self.nodes.objects or {}).get(self.node)
            ruleset = compile_policies(policies, dict(self.namespaces.objects or {}), pods, self.node, pod_cidr)
        applied = self.apply(ruleset)
        self.compiled = changes if applied else None
        # Pausing for twice as long as the update took limits updates to a third of a CPU.
        self.next_update = time.monotonic() + 2 * (time.monotonic() - began) + (0 if applied else RETRY)

    def apply(self, ruleset: Ruleset) -> bool:
        """Load and save the rules. Return False if loading must be retried."""
        changed = ruleset.text != self.table.rules
        try:
            if changed:
                self.table.load(ruleset.text)
        except LoadError as error:
            self.errors["load"] = f"cannot load the rules: {error}"
            return False
        self.errors.pop("load", None)
        try:
            if changed or "save" in self.errors:
                write_atomically(SAVED_RULES, ruleset.text, sync=True)
                self.errors.pop("save", None)
        except OSError as error:
            self.errors["save"] = f"cannot save the rules for the next boot: {error}"
        for name in ruleset.rejected.keys() - self.rejected.keys():
            print(f"rejected NetworkPolicy {name}, which now allows nothing: {ruleset.rejected[name]}", flush=True)
        if not self.synced:
            print("enforcing NetworkPolicies", flush=True)
        self.rejected, self.synced = ruleset.rejected, True
        return True

    def report(self) -> None:
        """Tell systemd and cpkit health that the main loop is running, and what is wrong."""
        if time.monotonic() < self.next_report:
            return
        self.next_report = time.monotonic() + 1
        problems = [*self.errors.values(), *(f"{watch.kind}: {watch.error}" for watch in self.watches if watch.error)]
        if not problems and any(watch.objects is None for watch in self.watches):
            problems = ["the initial list from the API server has not finished"]
        trouble = "; ".join(problems)[:1000]
        if trouble != self.trouble:
            print(trouble or "the rules are up to date again", flush=True)
        self.trouble = trouble
        rejected = [f"{name}: {reason}" for name, reason in islice(self.rejected.items(), REPORTED_POLICIES)]
        status = {"heartbeat": time.monotonic(), "rejected": rejected, "rejected_count": len(self.rejected)}
        with suppress(OSError):  # a full /run must not stop enforcement; health reports the missing heartbeat
            write_atomically(TROUBLE, trouble)
            write_atomically(STATUS, json.dumps(status))
        notify_systemd("READY=1\nWATCHDOG=1")


if __name__ == "__main__":
    Controller(*sys.argv[1:]).run()
