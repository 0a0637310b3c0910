"""Enable OIDC, NetworkPolicies and metrics in a running cluster, and disable them again. The tests run in order."""

import json
import os
import re
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from ruamel.yaml import YAML

from cpkit.errors import Exit
from cpkit.inventory.load import load_inventory
from cpkit.inventory.spec import OF_NEW_CLUSTERS
from cpkit.operations.lab.kubeadm import run_as_root
from cpkit.operations.lab.kubeadm_files import PAUSE
from tests.e2e.cluster import Cluster, bootstrap, kubectl, wait_until
from tests.e2e.issuer import Issuer, signed, start_issuer
from tests.e2e.lab import LabFactory, set_variables
from tests.e2e.workloads import CLOSED, start_workloads, undisturbed

pytestmark = pytest.mark.long(minutes=17)

MONITORING = Path(__file__).parents[2] / "docs" / "monitoring"


def api_servers(cluster: Cluster) -> dict[str, str]:
    return cluster.on_each("pidof kube-apiserver")


def users(cluster: Cluster, token: str) -> set[str]:
    """Return the user as whom each API server authenticates a token, or an empty string if it rejects it."""
    review = json.dumps({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}})
    words = ("create", "--filename=-", "--validate=false", "--output=jsonpath={.status.user.username}")
    servers = (f"--server=https://{cluster.lab.address(name)}:6443" for name in cluster.control_plane)
    return {cluster.kubectl(server, *words, stdin=review) for server in servers}


def status(cluster: Cluster, url: str, token: str = "") -> str:
    """Return the HTTP status that a worker gets from a URL, or 000 without a response."""
    header = f"--header 'Authorization: Bearer {token}'" if token else ""
    options = "--silent --max-time 3 --cacert /etc/kubernetes/pki/ca.crt --output /dev/null --write-out %{http_code}"
    return cluster.lab.on("wk1", f"curl {options} {header} {url} || true")


def dns_pod(cluster: Cluster) -> str:
    return cluster.kubectl(
        "get", "pods", "-n", "kube-system", "-l", "k8s-app=kube-dns", "-o", "jsonpath={..podIP}"
    ).split()[0]


@pytest.fixture(scope="module")
def cluster(make_lab: LabFactory, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    lab = make_lab(nodes=1, balancers=1, workers=2, addons=False)
    cluster = bootstrap(lab, tmp_path_factory.mktemp("kubeconfig"))
    start_workloads(cluster)
    cluster.kubectl("apply", "--filename=-", stdin=CLOSED)
    return cluster


@pytest.fixture(scope="module")
def issuers(cluster: Cluster) -> tuple[Issuer, Issuer]:
    return start_issuer(cluster.lab, 9001), start_issuer(cluster.lab, 9002)


def test_an_issuer_with_a_wrong_ca_is_refused(cluster: Cluster, issuers: tuple[Issuer, Issuer]) -> None:
    first, second = issuers
    set_variables(cluster.lab, kube_apiserver_authentication=[first.entry("one:", certificateAuthority=second.ca)])
    assert first.url in cluster.lab.cpkit("reconfigure", "--yes", code=Exit.REFUSED).stderr.partition("Error: ")[2]
    assert set(cluster.on_each("grep --count jwt /etc/kubernetes/authentication.yaml || true").values()) == {"0"}


def test_everything_is_enabled_under_load(cluster: Cluster, issuers: tuple[Issuer, Issuer]) -> None:
    assert status(cluster, f"http://{dns_pod(cluster)}:9153/metrics") == "200"
    set_variables(cluster.lab, kube_apiserver_authentication=[issuers[0].entry("one:")], **OF_NEW_CLUSTERS)
    before = api_servers(cluster)
    with undisturbed(cluster):
        assert "kube-system/closed" in cluster.lab.cpkit("reconfigure", "--yes").stderr, "the plan lists the policy"
    assert api_servers(cluster) == before
    assert status(cluster, f"http://{dns_pod(cluster)}:9153/metrics") == "000"
    assert status(cluster, f"http://{dns_pod(cluster)}:8080/health") == "200"
    assert not {check for check, _ in cluster.wait_until_healthy().problems("warn")} & {"api.issuers", "node.policies"}


def test_the_post_start_hook_of_an_isolated_pod_reaches_what_its_policy_allows(cluster: Cluster) -> None:
    """The API only has a Pod's address after its postStart hooks have finished."""
    policy = {"podSelector": {"matchLabels": {"run": "hooked"}}, "egress": [{"ports": [{"port": 8080}]}]}
    kind = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "hooked"}}
    cluster.kubectl("create", "--filename=-", stdin=json.dumps(kind | {"spec": policy}))
    image = cluster.kubectl("get", "deployment", "web", "--output=jsonpath={..image}")
    connect = ["/agnhost", "connect", "--timeout=10s"]
    hook = {"postStart": {"exec": {"command": [*connect, f"{dns_pod(cluster)}:8080"]}}}
    container = {"name": "hooked", "image": image, "args": ["pause"], "lifecycle": hook}
    cluster.kubectl(
        "run", "hooked", f"--image={image}", f"--overrides={json.dumps({'spec': {'containers': [container]}})}"
    )
    cluster.kubectl("wait", "pod/hooked", "--for=condition=Ready", "--timeout=50s")
    assert cluster.kubectl("get", "pod", "hooked", "--output=jsonpath={..restartCount}") == "0"
    closed = ("exec", "hooked", "--", "/agnhost", "connect", "--timeout=2s", f"{dns_pod(cluster)}:53")
    assert "TIMEOUT" in cluster.try_kubectl(*closed)[2]
    cluster.kubectl("delete", "pod/hooked", "networkpolicy/hooked", "--wait=false")


def test_deleted_rules_are_restored_and_missing_permissions_are_reported(cluster: Cluster) -> None:
    cluster.lab.on("cp1", "nft delete table ip cpkit-policy")
    wait_until(lambda: "cpkit-policy" in cluster.lab.on("cp1", "nft list tables"), 30)
    binding = cluster.kubectl("get", "clusterrolebinding", "cpkit:network-policy", "--output=json")
    cluster.kubectl("delete", "clusterrolebinding", "cpkit:network-policy")
    cluster.lab.on("wk1", "systemctl restart --no-block cpkit-policy")
    cluster.wait_for_health(lambda health: "403" in health.text("node.policies", "wk1"), 90)
    cluster.kubectl("create", "--filename=-", stdin=binding)
    cluster.wait_for_health(lambda health: ("node.policies", "wk1") not in health.problems("warn"), 60)


def test_a_group_may_view_and_other_tokens_are_refused(cluster: Cluster, issuers: tuple[Issuer, Issuer]) -> None:
    first, second = issuers
    assert users(cluster, first.token()) == {"one:ada@example.org"}
    for token in (first.token(exp=int(time.time()) - 600), first.token(aud="other"), second.token()):
        assert users(cluster, token) == {""}
    cluster.kubectl("create", "clusterrolebinding", "staff", "--clusterrole=view", "--group=one:staff")
    api = f"https://{cluster.endpoint}:6443/api/v1"
    assert [status(cluster, f"{api}/{kind}", first.token()) for kind in ("pods", "secrets")] == ["200", "403"]


def test_users_log_in_with_kubelogin(cluster: Cluster, tmp_path: Path) -> None:
    path, environment = tmp_path / "people.conf", os.environ | {"GOBIN": str(tmp_path)}
    cluster.lab.cpkit("kubeconfig", "--oidc", "--kubeconfig", str(path))
    subprocess.run(["go", "install", "github.com/int128/kubelogin@v1.36.4"], env=environment, check=True)
    (tmp_path / "kubelogin").rename(tmp_path / "kubectl-oidc_login")
    written = YAML().load(path)
    written["users"][0]["user"]["exec"]["args"] += ["--username=ada", "--password=any"]  # instead of a browser
    YAML().dump(written, path)
    environment = {"PATH": f"{tmp_path}:{kubectl(cluster.lab).parent}", "HOME": str(tmp_path), "KUBECONFIG": str(path)}
    done = subprocess.run(["kubectl", "auth", "whoami"], env=environment, capture_output=True, text=True, check=False)
    assert "one:ada@example.org" in done.stdout, done.stderr


def test_the_autoscaler_gets_resource_metrics(cluster: Cluster) -> None:
    wait_until(lambda: len(cluster.try_kubectl("top", "nodes", "--no-headers")[1].split("%")) == 2 * 3 + 1, 120, poll=3)
    words = ["autoscale", "deployment", "coredns", "--namespace=kube-system", "--cpu=10000%", "--min=2", "--max=2"]
    cluster.kubectl(*words)
    measured = ["get", "hpa", "coredns", "--namespace=kube-system", "--output=jsonpath={.status.currentMetrics}"]
    wait_until(lambda: "averageUtilization" in cluster.kubectl(*measured), 120, poll=3)
    cluster.kubectl("delete", "hpa", "coredns", "--namespace=kube-system")


def test_metrics_require_authorization(cluster: Cluster, issuers: tuple[Issuer, Issuer]) -> None:
    cluster.kubectl("create", "serviceaccount", "prometheus")
    role = ("--clusterrole=cpkit:metrics-reader", "--serviceaccount=default:prometheus")
    cluster.kubectl("create", "clusterrolebinding", "prometheus", *role)
    tokens = ("", "wrong", issuers[0].token(), cluster.kubectl("create", "token", "prometheus"))
    url = f"https://{cluster.lab.address('cp1')}:10280/metrics/etcd"
    assert [status(cluster, url, token) for token in tokens] == ["401", "401", "403", "200"]
    balancer = f"--insecure https://{cluster.lab.address('lb1')}:8405/metrics"
    assert status(cluster, balancer) == "000"
    assert (
        status(cluster, f"--cert /etc/kubernetes/pki/kubelet.crt --key /etc/kubernetes/pki/kubelet.key {balancer}")
        == "200"
    )


def test_prometheus_scrapes_everything_with_the_documented_files(cluster: Cluster, tmp_path: Path) -> None:
    assert shutil.which("micromamba"), "install micromamba: Debian's Prometheus cannot discover Kubernetes nodes"
    subprocess.run(
        ["micromamba", "create", "-qy", "-p", tmp_path / "env", "-c", "conda-forge", "prometheus"], check=True
    )
    worker = load_inventory(cluster.lab.inventory).workers[0]
    for path in (tmp_path / "env/bin/prometheus", *MONITORING.glob("*.yml")):
        run_as_root(worker, "install", "-D", "/dev/stdin", f"/srv/prometheus/{path.name}", stdin=path.read_bytes())
    folders = {"own": "/srv/prometheus", "lib": "/lib", "lib64": "/lib64"}
    container = {
        "name": "prometheus",
        "image": PAUSE,
        "command": ["/srv/prometheus/prometheus", "--config.file=/srv/prometheus/prometheus.yml"],
        "volumeMounts": [{"name": name, "mountPath": path} for name, path in folders.items()],
    }
    volumes = [{"name": name, "hostPath": {"path": path}} for name, path in folders.items()]
    spec = {"nodeName": worker.name, "serviceAccountName": "prometheus", "containers": [container], "volumes": volumes}
    cluster.kubectl("run", "prometheus", f"--image={PAUSE}", f"--overrides={json.dumps({'spec': spec})}")

    def query(expression: str) -> list[Any]:
        path = f"/api/v1/namespaces/default/pods/prometheus:9090/proxy/api/v1/query?{urlencode({'query': expression})}"
        code, out, _ = cluster.try_kubectl("get", f"--raw={path}")
        return [] if code else json.loads(out)["data"]["result"]

    try:
        wait_until(lambda: len(query("up == 1")) == 2 * 3 + 5, 180, lambda: str(query("up")), poll=5)
        panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
        for expression in (panel["targets"][0]["expr"].replace("$__rate_interval", "5m") for panel in panels):
            wait_until(lambda: bool(query(expression)), 90, lambda: expression, poll=5)  # noqa: B023
        for rule in YAML().load(MONITORING / "alerts.yml")["groups"][0]["rules"]:
            measured = re.sub(r' (==|>) [\d.]+$|\{code=~"5.."\}', "", rule["expr"])
            assert query(measured), rule["alert"]
            assert rule["labels"]["severity"] != "critical" or rule["alert"] == "ApiFails" or not query(rule["expr"])
    finally:
        cluster.kubectl("delete", "pod", "prometheus", "--wait=false")


def test_a_second_issuer_is_added_without_a_restart(cluster: Cluster, issuers: tuple[Issuer, Issuer]) -> None:
    first, second = issuers
    broken = second.entry("two:") | {"claimValidationRules": [{"expression": "claims.(", "message": "never"}]}
    set_variables(cluster.lab, kube_apiserver_authentication=[first.entry("one:"), broken])
    error = cluster.lab.cpkit("reconfigure", "--yes", code=Exit.FAILED).stderr.partition("Error: ")[2]
    assert "claimValidationRules" in error
    assert users(cluster, first.token()) == {"one:ada@example.org"}
    set_variables(cluster.lab, kube_apiserver_authentication=[first.entry("one:"), second.entry("two:")])
    before = api_servers(cluster)
    cluster.lab.cpkit("reconfigure", "--yes")
    assert api_servers(cluster) == before
    assert [users(cluster, issuer.token()) for issuer in issuers] == [{"one:ada@example.org"}, {"two:ada@example.org"}]


def test_an_unreachable_issuer_is_reported_and_blocks_nothing(cluster: Cluster, issuers: tuple[Issuer, Issuer]) -> None:
    first, second = issuers
    cluster.lab.on("lb1", "systemctl stop issuer-9002")
    set_variables(cluster.lab, kube_apiserver_authentication=[first.entry("one:"), second.entry("other:")])
    cluster.lab.cpkit("reconfigure", "--yes")
    health = cluster.wait_until_healthy()
    assert ("api.issuers", "cp1") in health.problems("warn")
    assert second.url in health.text("api.issuers", "cp1")
    assert users(cluster, first.token()) == {"one:ada@example.org"}


def test_everything_is_disabled_and_oidc_flags_and_earlier_tokens_work(
    cluster: Cluster, issuers: tuple[Issuer, Issuer]
) -> None:
    first, second = issuers
    cluster.on_each(f"echo '{first.ca}' >/etc/kubernetes/login-ca.crt")
    flags = {"issuer-url": first.url, "client-id": "kubernetes", "username-claim": "email"}
    flags["ca-file"] = "/etc/kubernetes/login-ca.crt"
    key = second.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    set_variables(
        cluster.lab,
        kube_apiserver_authentication=[],
        kube_apiserver_extra_args={f"oidc-{name}": value for name, value in flags.items()},
        kube_apiserver_earlier_issuers=["https://old.example"],
        kube_apiserver_earlier_keys=[key],
        **dict.fromkeys(OF_NEW_CLUSTERS, False),
    )
    cluster.lab.cpkit("reconfigure", "--yes")
    assert users(cluster, first.token()) == {"ada@example.org"}
    account = {"name": "default", "uid": cluster.kubectl("get", "sa", "default", "-o", "jsonpath={.metadata.uid}")}
    name = "system:serviceaccount:default:default"
    claims = {"iss": "https://old.example", "aud": "https://old.example", "sub": name, "exp": int(time.time()) + 600}
    earlier = signed(second.key, claims | {"kubernetes.io": {"namespace": "default", "serviceaccount": account}})
    assert users(cluster, earlier) == users(cluster, cluster.kubectl("create", "token", "default")) == {name}
    assert status(cluster, f"http://{dns_pod(cluster)}:9153/metrics") == "200"
    left = (
        "nft list tables | grep cpkit; ls /etc/systemd/system/cpkit-[pm]* 2>/dev/null; pgrep -f [m]etrics_relay; true"
    )
    assert set(cluster.on_each(left, [*cluster.control_plane, *cluster.workers]).values()) == {""}
    assert not cluster.kubectl("get", "apiservices,clusterroles", "--selector=cpkit/addon", "--output=name")
