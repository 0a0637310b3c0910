"""Workloads that run while a cluster is changed, and clients that notice any interruption."""

from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cpkit.binaries.cache import AGNHOST, Target, host_arch
from cpkit.binaries.images import image_of
from cpkit.pki.certificates import certificate_to_pem, key_to_pem, new_authority
from cpkit.versions import version_table
from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.lab import run_cpkit
from tests.e2e.load import load

FOLDER = Path(__file__).parent
METRIC = "/apis/external.metrics.k8s.io/v1beta1/namespaces/default/queue_messages_ready"
CLOSED = """
kind: NetworkPolicy
apiVersion: networking.k8s.io/v1
metadata: {name: closed, namespace: kube-system}
spec:
  podSelector: {matchLabels: {k8s-app: kube-dns}}
  ingress: [{ports: [{port: dns, protocol: UDP}, {port: dns-tcp}, {port: 8080}]}]
"""


def start_workloads(cluster: Cluster) -> None:
    """Start the Service web, an admission webhook for ConfigMaps in kube-system, and an aggregated API."""
    done = run_cpkit("lab", "web", cluster.lab.name, timeout=900)
    assert done.returncode == 0, done.stderr
    server = new_authority("webhook.default.svc", key_type="ecdsa-p256", days=2)
    values = {
        "IMAGE": str(image_of(Target(AGNHOST, version_table().agnhost, host_arch()))),
        "CERTIFICATE": b64encode(certificate_to_pem(server.certificate).encode()).decode(),
        "KEY": b64encode(key_to_pem(server.key).encode()).decode(),
    }
    for name, ready in (
        ("extensions", ("wait", "deployment", "webhook", "metrics", "--for=condition=Available", "--timeout=50s")),
        ("webhook", ("wait", "apiservice", "v1beta1.external.metrics.k8s.io", "--for=condition=Available")),
    ):
        manifest = (FOLDER / f"{name}.yaml").read_text()
        for word, value in values.items():
            manifest = manifest.replace(word, value)
        cluster.kubectl("apply", "--filename=-", stdin=manifest)
        cluster.kubectl(*ready)
    denied = (
        "create",
        "configmap",
        "denied",
        "--namespace=kube-system",
        "--from-literal=webhook-e2e-test=webhook-disallow",
    )
    wait_until(lambda: "denied the request" in cluster.try_kubectl(*denied)[2], 20)


@contextmanager
def undisturbed(cluster: Cluster, *, drains: bool = False, besides: str = "", lost: str = "") -> Iterator[None]:
    """Check that the body fails no request, loses no acknowledged write and, unless it drains, restarts no Pod.

    Without a drain, all nodes except `besides` must also stay ready. Pods on the node `lost` may restart.
    """
    pods, restarts, nodes = cluster.pods(), cluster.restarts(besides=lost), cluster.ready_since()
    assert len(pods) == 2
    with (
        load(cluster.kubeconfig, per_kind=1, pace=0.2, paths=[METRIC]) as clients,
        cluster.requests_to_service() as requests,
    ):
        yield
    more = {pod: count - restarts[pod] for pod, count in cluster.restarts().items() if count > restarts.get(pod, count)}
    print(f"{clients}; Service: {requests}; restarts of other Pods: {more or 'none'}")  # noqa: T201 - a measurement
    assert not clients.failures, clients.failures
    assert clients.written
    assert not (missing := clients.lost_writes()), missing
    assert requests.answered
    assert not requests.failed, requests
    assert not more, more
    changed = {node for node, since in cluster.ready_since().items() if since != nodes.get(node)} - {besides}
    assert drains or (cluster.pods(), changed) == (pods, set()), (pods, changed)


@contextmanager
def policy_holds(cluster: Cluster) -> Iterator[None]:
    """Close a port of the DNS Pods with a NetworkPolicy, and check that wk1 cannot reach it while the body runs."""
    address = cluster.kubectl("get", "service", "kube-dns", "-n", "kube-system", "-o", "jsonpath={.spec.clusterIP}")
    ask = f"curl --silent --max-time 0.5 --output /dev/null http://{address}:9153/metrics"

    def answers() -> bool:
        return "yes" in cluster.lab.on("wk1", f"for each in $(seq 8); do {ask} && echo yes; done; true")

    wait_until(answers, 30)
    cluster.kubectl("apply", "--filename=-", stdin=CLOSED)
    wait_until(lambda: not answers(), 60)
    loop = f"while true; do {ask} && date >>/run/reached; echo >>/run/asked; sleep 0.2; done"
    cluster.lab.on("wk1", f"touch /run/reached; systemd-run --unit=asking sh -c '{loop}'")
    yield
    assert int(cluster.lab.on("wk1", "systemctl stop asking; wc --lines </run/asked")) > 100
    assert not cluster.lab.on("wk1", "cat /run/reached")
