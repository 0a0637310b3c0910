"""Measure how clients and `cpkit health` experience the failure of a machine or an etcd member."""

import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial

from bench.results import Row
from tests.e2e.cluster import Cluster, Traffic, traffic
from tests.e2e.lab import run_cpkit
from tests.e2e.load import CONFIGMAPS, connector, send_request

REQUEST_TIMEOUT = 2.0  # seconds
OBSERVED = 20.0  # seconds after a fault; an API server waits up to 10 s for a silent etcd member
WRITERS = 6  # two for each API server


def measure_failover(cluster: Cluster) -> Iterator[Row]:
    """Powers off the etcd leader, then the load balancer with the virtual IP, and then freezes an etcd follower.

    Clients send ten requests per second through the endpoint, each on a new connection. A gap is a period in which no
    client gets a response.
    """
    lab, connect, numbers = cluster.lab, connector(cluster.kubeconfig), itertools.count()

    def request(method: str, name: str, body: dict[str, object] | None = None) -> str:
        with closing(connect()) as connection:
            connection.timeout = REQUEST_TIMEOUT
            return send_request(connection, method, f"{CONFIGMAPS}/{name}", body)

    def read() -> str:
        return request("GET", "extension-apiserver-authentication")

    def write() -> str:
        return request("PATCH", "failover", {"data": {"number": str(next(numbers))}})

    machines: dict[str, Callable[[], str]] = {
        "etcd leader": lambda: cluster.health().leader,
        "load balancer": cluster.vip_holder,
    }
    for role, choose in machines.items():
        machine = choose()
        reads = _observe(read, 3, partial(lab.power_off, machine))
        yield Row(f"longest gap, {role} powered off", reads.longest_gap, bound=4)
        yield Row(f"failed requests, out of {reads.answered + reads.failed}", reads.failed, "", bound=15)
        yield Row(f"`cpkit health` reading the nodes, {role} powered off", cluster.health().report["seconds"], bound=6)
        began = time.monotonic()
        run_cpkit("preflight", "-i", lab.name)  # exits with 4, because a machine is unreachable
        yield Row(f"`cpkit preflight`, {role} powered off", time.monotonic() - began, bound=15)
        lab.node_command("start", machine)
        cluster.wait_until_healthy(120)

    leader = cluster.health().leader
    follower = next(node for node in cluster.control_plane if node != leader)
    cluster.kubectl("create", "configmap", "failover", "--namespace=kube-system")
    try:
        writes = _observe(write, WRITERS, partial(lab.on, follower, "systemctl kill --signal=STOP etcd"))
    finally:
        lab.on(follower, "systemctl kill --signal=CONT etcd")
    yield Row("longest gap between writes, etcd follower frozen", writes.longest_gap, bound=2)


def _observe(request: Callable[[], str], clients: int, fault: Callable[[], object]) -> Traffic:
    with traffic(request, clients) as requests:
        fault()
        time.sleep(OBSERVED)
    return requests
