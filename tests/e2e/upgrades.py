"""The versions that the upgrade tests use, and what the nodes run."""

import hashlib
import json
import os
from contextlib import contextmanager

from cpkit.binaries import cache
from cpkit.binaries.fetch import fetch
from cpkit.inventory.load import load_inventory
from cpkit.snapshot.collect import collect
from cpkit.versions import Version, version_table
from tests.e2e.background import in_background
from tests.e2e.cluster import wait_until

NEWEST = list(version_table().minors.values())[-1]
FROM = version_table().meant()
OLD_ETCD = str(version_table().etcd(FROM))
# Set CPKIT_UPGRADE to test another pair of versions, for example "1.36.4 3.6.17".
TO, ETCD = os.environ.get("CPKIT_UPGRADE", f"{NEWEST.kubernetes} {NEWEST.etcd}").split()
BROKEN = f"{FROM.series}.99"
BROKEN_MESSAGE = "broken on purpose"
BROKEN_IS_SELECTED = f"readlink /opt/cpkit/kube-apiserver/current | grep -x {BROKEN}"
UNATTENDED = ("--yes", "--no-backup")


@contextmanager
def broken_version(directory, then="exit 1"):
    """Put the version BROKEN into the cache: its checksums are valid, but its binaries do not work."""
    stub = f"#!/bin/sh\necho {BROKEN_MESSAGE} >&2\n{then}\n".encode()
    target = cache.Target(cache.KUBERNETES, Version.parse(BROKEN), cache.host_arch())
    release = directory / target.release_dir
    release.mkdir(parents=True)
    for name in target.product.binaries:
        (release / name).write_bytes(stub)
        (release / f"{name}.sha256").write_text(hashlib.sha256(stub).hexdigest())
    fetch(target, source=str(directory))
    try:
        yield
    finally:
        cache.Cache.default().drop(target)


def versions(cluster):
    """Return the running and the selected version of each component, by control-plane node."""
    reported = {}

    def complete():
        for name, facts in collect(load_inventory(cluster.lab.inventory)).control_plane.items():
            if facts.host and facts.host.components:
                reported[name] = {
                    unit: (state.running, state.selected) for unit, state in facts.host.components.items()
                }
        return reported.keys() == set(cluster.control_plane)

    wait_until(complete, 30, lambda: f"only {', '.join(reported)} reported their versions")
    return reported


def assert_versions(cluster, kubernetes, etcd, *, kubelets=None):
    """Check the versions on every control-plane node. Kubelets stay behind until an upgrade is finalized."""
    wanted = dict.fromkeys(("kube-apiserver", "kube-controller-manager", "kube-scheduler"), kubernetes)
    wanted |= dict.fromkeys(("kubelet", "kube-proxy"), kubelets or kubernetes) | {"etcd": etcd}
    on_node = {unit: (str(version), str(version)) for unit, version in wanted.items()}
    assert versions(cluster) == dict.fromkeys(cluster.control_plane, on_node)


def emulated_minors(cluster):
    """Return the minor versions that the API servers behave like."""
    kubectl = "/opt/cpkit/kubectl/current/kubectl --kubeconfig /etc/kubernetes/admin.conf"
    answers = map(json.loads, cluster.on_each(f"{kubectl} --server https://127.0.0.1:6443 get --raw /version").values())
    return {f"{answer['major']}.{answer.get('emulationMinor', answer['minor'])}" for answer in answers}


def nodes_where(cluster, command):
    """Return the control-plane nodes on which a shell command prints something."""
    return [node for node, output in cluster.on_each(f"{command} || true").items() if output]


def kill_with_api_server_down(cluster, words, is_broken):
    """Kill a run once it has installed something that stops an API server from starting, and return that node.

    `is_broken` is a shell command that prints something on such a node.
    """
    with in_background(cluster.lab, *words) as run:
        run.wait_until(lambda: nodes_where(cluster, is_broken))
        run.kill()
    (node,) = nodes_where(cluster, is_broken)
    wait_until(lambda: node in nodes_where(cluster, "systemctl is-active kube-apiserver | grep -vx active"), 60)
    return node
