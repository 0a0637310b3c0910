"""The metrics relay under systemd: its sandbox hides the node's secrets, and it follows rotations."""

import shlex

import pytest

from tests.e2e.cluster import bootstrap, wait_until
from tests.e2e.lab import TIMEOUT, run_cpkit

pytestmark = pytest.mark.long(minutes=4)

PKI = "/etc/kubernetes/pki"
SECRETS = [
    *(f"{PKI}/{name}.key" for name in ("ca", "etcd/ca", "front-proxy-ca", "sa", "backup", "apiserver-etcd-client")),
    "/etc/kubernetes/encryption.yaml",
    "/etc/kubernetes/admin.conf",
    "/var/lib/etcd/member/snap/db",
    "/run/containerd/containerd.sock",
]
SOURCES = ("etcd", "kube-controller-manager", "kube-scheduler", "kube-proxy")


@pytest.fixture(scope="module")
def cluster(make_lab, tmp_path_factory):
    cluster = bootstrap(make_lab(nodes=1, balancers=0), tmp_path_factory.mktemp("relay"))
    cluster.kubectl("create", "serviceaccount", "prometheus")
    role = ("--clusterrole=cpkit:metrics-reader", "--serviceaccount=default:prometheus")
    cluster.kubectl("create", "clusterrolebinding", "prometheus", *role)
    return cluster


def unit_property(cluster, name):
    return cluster.lab.on("cp1", f"systemctl show --value --property={name} cpkit-metrics")


def wait_for_scrapes(cluster):
    """Wait until every source can be scraped, and the relay serves the key that the kubelet has now."""
    token = cluster.kubectl("create", "token", "prometheus")
    pin = f"openssl x509 -in {PKI}/kubelet.crt -noout -pubkey > /run/kubelet.pub"
    curl = (
        f"curl --silent --max-time 5 --cacert {PKI}/ca.crt --pinnedpubkey /run/kubelet.pub --output /dev/null "
        f"--write-out '%{{http_code}} ' --header 'Authorization: Bearer {token}' "
        f"https://{cluster.lab.address('cp1')}:10280/metrics/$source"
    )
    scrape = f"{pin}; for source in {' '.join(SOURCES)}; do {curl}; done; true"
    wait_until(
        lambda: cluster.lab.on("cp1", scrape).split() == ["200"] * len(SOURCES),
        30,
        lambda: cluster.lab.on("cp1", f"{scrape}; journalctl --unit=cpkit-metrics --lines=30"),
    )


def test_it_serves_metrics(cluster):
    wait_for_scrapes(cluster)


def test_it_cannot_read_the_secrets_of_the_node(cluster):
    pid, paths = unit_property(cluster, "MainPID"), [f"{PKI}/ca.crt", *SECRETS]
    list_readable = f"sh -c {shlex.quote('for path; do test ! -r $path || echo $path; done')} - {' '.join(paths)}"
    assert cluster.lab.on("cp1", list_readable).split() == paths
    status = dict(line.split(":", 1) for line in cluster.lab.on("cp1", f"cat /proc/{pid}/status").splitlines())
    user, group = (status[field].split()[1] for field in ("Uid", "Gid"))
    inside = f"nsenter --target {pid} --mount --setuid {user} --setgid {group}"
    assert cluster.lab.on("cp1", f"{inside} {list_readable}").split() == [f"{PKI}/ca.crt"]
    assert int(status["CapEff"], 16) == 0


@pytest.mark.parametrize("options", [["--all"], ["--ca", "cluster", "--distrust-now"]], ids=["certificates", "CA"])
def test_it_follows_a_rotation(cluster, options):
    words = ("-i", cluster.lab.name, "--yes", "--kubeconfig", str(cluster.kubeconfig))
    done = run_cpkit("rotate-certs", *words, *options, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    wait_for_scrapes(cluster)
    assert int(unit_property(cluster, "NRestarts")) <= 1, "health would report repeated restarts as crashes"
