"""Change a cluster's settings under load, and revert manual changes. The tests run in order."""

import json

import pytest

from cpkit.errors import Exit
from cpkit.operations.reconfigure.plan import BALANCERS, COMPONENTS, KUBELETS
from tests.e2e.background import in_background
from tests.e2e.certificates import renewed, serials
from tests.e2e.cluster import bootstrap, wait_until
from tests.e2e.journal import InTurn, Role, assert_changed_in_order, events_of, turns
from tests.e2e.lab import kubelet_config, set_variables, with_variables
from tests.e2e.load import no_failed_requests

pytestmark = pytest.mark.long(minutes=19)

NODES = ["cp1", "cp2", "cp3"]
SAN = "api.reconfigured.example.org"
SETTINGS = {
    "kube_apiserver_extra_args": {"max-requests-inflight": "500"},
    "etcd_extra_args": {"snapshot-count": "20000"},
    "load_balancer_algorithm": "leastconn",
    "cluster_extra_sans": [SAN],
    "cluster_feature_gates": {"ContextualLogging": False},
    "kube_apiserver_audit_policy": "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Metadata}]\n",
}
# The scheduler renews its lease every two seconds, which the default audit policy omits.
AUDITED_LEASES = (
    'grep -c \'leases/kube-scheduler.*"username":"system:kube-scheduler"\' /var/log/kubernetes/audit.log || true'
)


@pytest.fixture(scope="module")
def cluster(make_lab, tmp_path_factory):
    return bootstrap(make_lab(nodes=3, balancers=2, addons=False), tmp_path_factory.mktemp("kubeconfig"))


def nodes_with_flag(cluster, program, flag):
    lines = cluster.on_each(f"tr '\\0' ' ' < /proc/$(pidof {program})/cmdline")
    return sorted(node for node, line in lines.items() if flag in line)


def starts(cluster):
    """Return when each (node, unit) was started."""
    started = {}
    for node, output in cluster.unit_starts().items():
        for block in output.split("\n\n"):
            properties = dict(line.split("=", 1) for line in block.splitlines())
            started[node, properties["Id"].removesuffix(".service")] = block
    return started


def restarted(cluster, before):
    return {unit for unit, start in starts(cluster).items() if before[unit] != start}


def test_changed_settings_are_planned(cluster):
    leader = cluster.wait_until_healthy().leader
    set_variables(cluster.lab, kubelet_config=kubelet_config(cluster.lab, maxPods=120), **SETTINGS)
    plan = cluster.lab.json("plan", code=Exit.DIFFERENT)
    units = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy")
    actions = {("leaves", "renew"), ("haproxy", "reload"), *((unit, "restart") for unit in units)}
    assert {(change["component"], change["action"]) for change in plan["changes"]} == actions
    assert [sorted(planned["nodes"]) for planned in plan["rounds"]] == [NODES, ["lb1", "lb2"], *[NODES] * 4]
    gated = [planned for planned in plan["rounds"] if planned["name"] not in {BALANCERS.name, KUBELETS.name}]
    assert [planned["nodes"][-1] for planned in gated] == [leader] * 4
    for setting in ("max-requests-inflight=500", "snapshot-count=20000", "leastconn", "ContextualLogging=false"):
        assert setting in json.dumps(plan["changes"])


def test_they_are_applied_without_a_failed_request_and_ctrl_c_stops_after_the_current_node(cluster):
    lab, controllers = cluster.lab, COMPONENTS[-1].name
    assert set(cluster.on_each(AUDITED_LEASES).values()) == {"0"}
    before, certificates = starts(cluster), serials(lab)
    with no_failed_requests(cluster.kubeconfig) as clients:
        with in_background(lab, "reconfigure", "--yes") as run:
            run.wait_for_journal(InTurn(controllers, 1, (Role.kube_controller_manager,)))
            run.press_ctrl_c()
        assert lab.report("reconfigure")["availability"]["failed"] == 0
        assert len(nodes_with_flag(cluster, "kube-scheduler", "ContextualLogging=false")) == 1
        lab.cpkit("reconfigure", "--yes")
    assert not clients.errors, clients.errors[:5]
    assert lab.report("reconfigure")["availability"]["failed"] == 0

    events = events_of(*lab.runs("reconfigure"))
    assert [turn.outcome for turn in turns(events)] == ["done"] * (5 * 3 + 2), "no turn is repeated"
    control_plane = (Role.etcd, Role.kube_apiserver, Role.kube_controller_manager)
    assert_changed_in_order(events, Role.certificates, Role.load_balancer, *control_plane, Role.kubelet)
    # flannel restarts with the kubelet, and the load balancers only reload.
    assert restarted(cluster, before) == {
        (node, unit) for node, unit in before if node in NODES and unit != "containerd"
    }
    assert renewed(lab, certificates) == {(node, "apiserver") for node in NODES}
    cluster.wait_until_healthy()


def test_the_services_use_the_new_settings(cluster):
    assert nodes_with_flag(cluster, "kube-apiserver", "--max-requests-inflight=500") == NODES
    assert nodes_with_flag(cluster, "etcd", "--snapshot-count=20000") == NODES
    for program in ("kube-apiserver", "kube-controller-manager", "kube-scheduler"):
        assert nodes_with_flag(cluster, program, "--feature-gates=ContextualLogging=false") == NODES
    configurations = cluster.on_each("cat /var/lib/kubelet/config.yaml /etc/kubernetes/kube-proxy.yaml")
    assert {text.count("ContextualLogging: false") for text in configurations.values()} == {2}
    assert cluster.kubectl("get", "nodes", "-o", "jsonpath={.items[*].status.capacity.pods}").split() == ["120"] * 3
    served = "openssl s_client -connect 127.0.0.1:6443 </dev/null 2>/dev/null | openssl x509 -noout -ext subjectAltName"
    assert all(SAN in names for names in cluster.on_each(served).values())
    wait_until(lambda: set(cluster.on_each(AUDITED_LEASES).values()) != {"0"}, 30)


def test_settings_that_cannot_change_in_place_are_refused(cluster):
    before = starts(cluster)
    with with_variables(
        cluster.lab, cluster_service_cidr="10.99.0.0/16", kube_scheduler_extra_args={"no-such": "flag"}
    ):
        plan = cluster.lab.json("plan", code=Exit.DIFFERENT)
        cluster.lab.cpkit("reconfigure", "--yes", code=Exit.REFUSED)
    assert {refusal["rule"] for refusal in plan["refusals"]} == {"fixed", "flags"}
    assert not restarted(cluster, before)


def test_manual_changes_are_reported_and_reverted_on_the_chosen_nodes(cluster):
    lab, unit, haproxy = cluster.lab, "/etc/systemd/system/kube-scheduler.service", "/etc/haproxy/haproxy.cfg"
    # The unit file is restored, so only the running process has the extra flag.
    edit = f"cp -a {unit} /root/kept && sed -i 's/--leader-elect=true/--leader-elect=true --v=4/' {unit}"
    restart = "systemctl daemon-reload && systemctl restart kube-scheduler"
    cluster.on_each(f"{edit} && {restart} && cp -a /root/kept {unit} && systemctl daemon-reload", ["cp2", "cp3"])
    lab.on("lb1", f"sed -i 's/balance leastconn/balance source/' {haproxy} && systemctl reload haproxy")
    lab.on("cp1", "systemctl stop kube-apiserver")
    before, only = starts(cluster), ("--only", "cp1,cp2,lb1")

    plan = lab.json("plan", *only, code=Exit.DIFFERENT)
    assert {(change["node"], change["component"], change["action"]) for change in plan["changes"]} == {
        ("cp1", "kube-apiserver", "start"),
        ("cp2", "kube-scheduler", "restart"),
        ("lb1", "haproxy", "reload"),
    }
    assert "--v" in json.dumps(plan["changes"])
    assert plan["left"] == ["cp3"]

    lab.cpkit("reconfigure", "--yes", *only)
    assert nodes_with_flag(cluster, "kube-scheduler", "--v=4") == ["cp3"]
    assert "balance leastconn" in lab.on("lb1", f"cat {haproxy}")
    # The controllers of cp1 may have exited while their API server was down.
    on_cp1 = {("cp1", unit) for unit in ("kube-controller-manager", "kube-scheduler")}
    assert restarted(cluster, before) - on_cp1 == {("cp1", "kube-apiserver"), ("cp2", "kube-scheduler")}
    lab.on("cp3", "systemctl restart kube-scheduler")
    cluster.wait_until_healthy()


def test_a_run_without_drift_changes_nothing(cluster):
    before = starts(cluster)
    result = cluster.lab.json("reconfigure", "--yes")
    assert (result["changed"], result["turns"]) == (0, [])
    assert not restarted(cluster, before)
