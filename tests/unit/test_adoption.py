"""What is made of a cluster of kubeadm's. The facts are a real one's, whose scheduler was given a flag by hand."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from pydantic import TypeAdapter

from cpkit.etcd.client import MemberRow
from cpkit.inventory.template import InitRequest, draft_inventory
from cpkit.operations.adopt import refusals
from cpkit.operations.adopt.adopt import notes_on
from cpkit.operations.adopt.settings import endpoint_of, settings_of
from cpkit.snapshot.adoption import (
    FoundCluster,
    FoundNode,
    Machine,
    Member,
    Process,
    Undone,
    undone_by_upgrade,
)
from cpkit.snapshot.agent.adoption import with_values
from cpkit.snapshot.drift import Difference

CP1: Machine = TypeAdapter(Machine).validate_json(Path(__file__).with_name("kubeadm_node.json").read_bytes())
assert CP1.cluster
CLUSTER: FoundCluster = CP1.cluster
ROWS = CP1.member.members
EXPIRES = x509.load_pem_x509_certificate(CP1.certificate.encode()).not_valid_after_utc.timestamp()
DAY = 86400


def given(machine: Machine, component: str, *flags: str, **changes: Any) -> Machine:
    """The machine with other flags of a component; one without a value is gone."""
    process = machine.process(component)
    assert process
    names = {flag.partition("=")[0] for flag in flags}
    kept = [argument for argument in process.arguments if argument.partition("=")[0] not in names]
    process = replace(process, arguments=(*kept, *(flag for flag in flags if "=" in flag)), **changes)
    return replace(machine, processes={**machine.processes, component: (process,)})


def second(machine: Machine = CP1) -> Machine:
    """The same as another node."""
    dumped = TypeAdapter(Machine).dump_json(machine).decode()
    other = dumped.replace("10.203.2.11", "10.203.2.12").replace("cp1", "cp2")
    return TypeAdapter(Machine).validate_json(other)


def without(machine: Machine, component: str) -> Machine:
    return replace(machine, processes={**machine.processes, component: ()})


@pytest.mark.parametrize(
    ("machine", "text"),
    [
        (replace(CP1, tool="k3s"), "the host belongs to a k3s cluster"),
        (replace(CP1, installed_by_cpkit=True), "the host belongs to a cpkit-managed cluster"),
        (without(CP1, "kube-apiserver"), "kube-apiserver is not running on this host"),
        (
            given(CP1, "kube-apiserver", "--etcd-servers=http://10.203.2.41:2379"),
            "the API server connects to etcd without TLS, or over IPv6: http://10.203.2.41:2379",
        ),
        (given(CP1, "kube-apiserver", pod=False), "kube-apiserver runs as a service, not as a static Pod"),
        (
            replace(given(CP1, "kube-apiserver", "--etcd-servers-overrides=/events#a,/secrets#b"), host_etcd=True),
            "the API server uses a second etcd, which backups would not include: /events#a,/secrets#b",
        ),
        (
            given(CP1, "kube-apiserver", "--client-ca-file=/var/lib/minikube/certs/ca.crt"),
            "unsupported certificate directory: kube-apiserver has --client-ca-file=/var/lib/minikube/certs/ca.crt",
        ),
        (replace(CP1, api_error="HTTP 401"), "cannot query the API server with admin.conf: HTTP 401"),
        (replace(CP1, member=Member(error="timed out")), "the etcd member is not responding: timed out"),
    ],
)
def test_what_cpkit_cannot_look_after_is_refused_by_name(machine: Machine, text: str) -> None:
    assert [(refusal.node, refusal.text) for refusal in refusals.refuse_machine("cp1", machine)] == [("cp1", text)]


def test_a_node_of_kubeadm_is_not_refused() -> None:
    assert not [*refusals.refuse_machine("cp1", CP1), *refusals.refuse_external_etcd("cp1", CP1, CLUSTER)]
    assert not [*refusals.refuse_unmatched(CLUSTER, ROWS), *refusals.refuse_addresses(CLUSTER, "10.96.0.0/12")]
    assert not [*refusals.refuse_stranger("cp1", CP1, ("10.203.2.11",), CP1)]


@pytest.mark.parametrize("service", [True, False])
def test_a_node_of_kubespray_is_told_from_one_of_kubeadm(service: bool) -> None:
    machine = given(CP1, "kube-apiserver", "--client-ca-file=/etc/kubernetes/ssl/ca.crt")
    machine = replace(given(machine, "etcd", pod=not service), host_etcd=service, pki="/etc/kubernetes/ssl")
    assert not [*refusals.refuse_machine("cp1", machine)]
    assert settings_of({"cp1": machine}, CLUSTER).values["cluster_layout"] == "kubespray"


def test_members_beyond_the_control_plane_are_external_and_named_by_their_nodes() -> None:
    places = {"etcd1": CLUSTER.nodes[0].address, "etcd2": CLUSTER.nodes[1].address, "Etcd_3": "e3.example", "cp1": "e4"}
    urls = [f"https://{host}:2379" for host in places.values()]
    rows = tuple(
        MemberRow("a1", name, (f"https://{host}:2380",), client_urls=("https://127.0.0.1:2379", url))
        for (name, host), url in zip(places.items(), urls, strict=True)
    )

    def found(count: int, *, pod: bool) -> dict[str, str]:
        machine = replace(given(CP1, "etcd", pod=pod), host_etcd=not pod, member=Member(members=rows[:count]))
        return refusals.external_members(machine, CLUSTER)

    assert found(4, pod=False) == dict(zip(("cp1", "wk1", "etcd-3", "etcd-a1"), urls, strict=True))
    assert [*found(2, pod=False)] == ["cp1", "wk1"]
    assert found(1, pod=False) == found(4, pod=True) == {}


def test_an_etcd_beside_that_of_the_cluster_is_not_taken_for_it() -> None:
    etcd = CP1.process("etcd")
    assert etcd
    other = Process(7, ("--listen-client-urls=http://127.0.0.1:12379",))
    assert replace(CP1, processes={**CP1.processes, "etcd": (other, etcd)}).process("etcd") == etcd


def test_a_flag_may_have_its_value_in_another_argument() -> None:
    given = ["--v", "2", "--profiling", "--name=a", "--client-cert-auth", "--data-dir", "/var/lib/etcd"]
    assert with_values(given) == ["--v=2", "--profiling", "--name=a", "--client-cert-auth", "--data-dir=/var/lib/etcd"]


def test_members_and_nodes_must_match_by_address() -> None:
    gone = MemberRow("b2", "cp9", ("https://10.203.2.19:2380",))
    new = FoundNode("cp2", ("10.203.2.12",), control_plane=True)
    cluster = replace(CLUSTER, nodes=(*CLUSTER.nodes, new))
    reasons = [*refusals.refuse_unmatched(cluster, (*ROWS, gone))]
    assert [refusal.text for refusal in reasons] == [
        "no node has the address of etcd member cp9 (10.203.2.19)",
        "control-plane node cp2 (10.203.2.12) has no etcd member",
    ]
    assert "etcdctl member remove b2" in reasons[0].hint


def test_a_node_without_its_label_is_part_of_the_control_plane() -> None:
    nodes = tuple(replace(node, control_plane=False) for node in CLUSTER.nodes)
    assert [node.name for node in refusals.control_plane_of(replace(CLUSTER, nodes=nodes), ROWS)] == ["cp1"]


@pytest.mark.parametrize(
    ("services", "addresses", "text"),
    [
        ("10.96.0.0/12,fd00:1::/108", ("10.203.2.11", "fd00::11"), None),
        ("fd00:1::/108,10.96.0.0/12", ("10.203.2.11",), "the primary Service CIDR is IPv6"),
        ("10.96.0.0/12", ("fd00::11", "10.203.2.11"), "the primary address is not IPv4: fd00::11"),
    ],
)
def test_ipv6_may_only_come_second(services: str, addresses: tuple[str, ...], text: str | None) -> None:
    cluster = replace(CLUSTER, nodes=(FoundNode("cp1", addresses, control_plane=True),))
    texts = " ".join(refusal.text for refusal in refusals.refuse_addresses(cluster, services))
    assert text in texts if text else not texts


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda cp2: cp2, "has the address 10.203.2.12"),
        (lambda cp2: replace(cp2, authority="another"), "ca.crt differs from the first node's"),
        (
            lambda cp2: replace(cp2, member=replace(cp2.member, cluster="7")),
            "etcd cluster 7, not 97511f3788c50dcb",
        ),
    ],
)
def test_a_machine_of_another_cluster_is_refused(change: Callable[[Machine], Machine], text: str) -> None:
    addresses = ("10.203.2.13",) if "address" in text else ("10.203.2.12",)
    (refusal,) = refusals.refuse_stranger("cp2", change(second()), addresses, CP1)
    assert text in refusal.text


def test_an_inventory_holds_what_differs_from_cpkits_own_clusters() -> None:
    settings = settings_of({"cp1": CP1}, CLUSTER)
    assert {name: value for name, value in settings.values.items() if not isinstance(value, dict)} == {
        "cluster_layout": "kubeadm",
        "cluster_kubernetes_version": "1.36.3",
        "cluster_etcd_version": "3.6.16",
        "cluster_pod_network": "none",
        "etcd_quota_backend_bytes": 2 << 30,
        "etcd_auto_compaction_retention": "0",
        "pki_key_type": "rsa-2048",
    }
    assert settings.values["kube_scheduler_extra_args"] == {"profiling": "", "tls-min-version": "", "v": "2"}
    flags = settings.values["kube_apiserver_extra_args"]
    assert flags["enable-admission-plugins"] == "NodeRestriction"
    assert flags["encryption-provider-config"] == flags["kubelet-certificate-authority"] == ""
    assert not {"advertise-address", "etcd-servers", "tls-cert-file", "service-cluster-ip-range"} & flags.keys()
    assert settings.values["kubelet_config"]["staticPodPath"] == "/etc/kubernetes/manifests"
    assert "logging" not in settings.values["kubelet_config"]
    assert settings.lost == ("kube-proxy: kubeadm did not install it, but cpkit would",)


def test_what_has_no_place_in_an_inventory_is_named() -> None:
    machine = given(
        CP1, "kube-apiserver", "--encryption-provider-config=/etc/kubernetes/enc.yaml", proxies=("HTTPS_PROXY",)
    )
    machine = given(machine, "kubelet", "--cloud-provider=external")
    issuers = ("--service-account-issuer=https://new.example", "--service-account-issuer=https://old.example")
    machine = given(machine, "kube-apiserver", *issuers, "--tls-sni-cert-key=a,b", "--tls-sni-cert-key=c,d")
    cp2 = given(second(machine), "kube-controller-manager", "--node-monitor-period=2s")
    cluster = replace(CLUSTER, dns="10.96.0.3", kube_proxy="mode: ''\nconntrack: {maxPerCore: null}")
    settings = settings_of({"cp1": machine, "cp2": cp2}, cluster)
    assert settings.lost == (
        "kube-apiserver: --tls-sni-cert-key several times: a,b and c,d",
        "kube-apiserver: HTTPS_PROXY in its environment",
        "kubelet: --cloud-provider=external",
        "kube-apiserver: the file in --encryption-provider-config=/etc/kubernetes/enc.yaml",
        "kube-controller-manager only on cp2: --node-monitor-period=2s",
        "cluster DNS: the Service IP is 10.96.0.3, but cpkit would use 10.96.0.10",
    )
    assert settings.values["kube_proxy_config"] == {"mode": "iptables"}
    assert settings.values["kube_apiserver_extra_args"]["service-account-issuer"] == "https://new.example"
    assert settings.values["kube_apiserver_earlier_issuers"] == ["https://old.example"]


def test_the_names_that_users_gave_to_api_servers_are_kept() -> None:
    cluster = replace(CLUSTER, nodes=CLUSTER.nodes[1:])
    assert settings_of({"cp1": CP1}, cluster).values["cluster_extra_sans"] == ["cp1", "10.203.2.11"]


def test_two_families_are_kept_as_flags() -> None:
    both = "--service-cluster-ip-range=10.32.0.0/16,fd00:1::/108"
    values = settings_of({"cp1": given(CP1, "kube-apiserver", both)}, CLUSTER).values
    assert values["cluster_service_cidr"] == "10.32.0.0/16"
    assert values["kube_apiserver_extra_args"]["service-cluster-ip-range"] == "10.32.0.0/16,fd00:1::/108"


def test_settings_of_etcds_environment_count_and_flags_come_first() -> None:
    settings = {"ETCD_QUOTA_BACKEND_BYTES": str(4 << 30), "ETCD_SNAPSHOT_COUNT": "5"}
    values = settings_of({"cp1": given(CP1, "etcd", settings=settings)}, CLUSTER).values
    assert (values["etcd_quota_backend_bytes"], values["etcd_extra_args"]["snapshot-count"]) == (4 << 30, "10000")


def test_an_audit_policy_is_kept_whole_and_never_a_template() -> None:
    policy = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Metadata}]\n"
    machine = given(CP1, "kube-apiserver", "--audit-policy-file=/etc/kubernetes/audit/policy.yaml")
    settings = settings_of({"cp1": replace(machine, audit_policy=policy)}, CLUSTER)
    assert settings.values["kube_apiserver_audit_policy"] == policy
    assert "audit-policy-file" not in settings.values["kube_apiserver_extra_args"]
    assert len(settings.lost) == 1
    policy += "# {{ 1 + 1 }}"
    settings = settings_of({"cp1": replace(machine, audit_policy=policy)}, CLUSTER)
    request = InitRequest("prod", (("cp1", "10.203.2.11"),), (), "10.203.2.100", adopted=settings.values)
    assert draft_inventory(request).spec.kube_apiserver_audit_policy == policy


def test_values_that_no_inventory_takes_do_not_keep_a_cluster_out() -> None:
    machine = given(CP1, "etcd", "--data-dir=/home/my etcd")
    machine = given(machine, "kube-apiserver", "--emulated-version=1.35", "--odd_name=1")
    settings = settings_of({"cp1": machine}, CLUSTER)
    assert settings.values["cluster_emulated_version"] == "1.35"
    assert settings.lost[1:] == (
        'etcd_data_dir: "/home/my etcd"',
        'kube_apiserver_extra_args: odd_name: "1"',
    )


def test_an_old_cluster_with_the_endpoint_on_a_node_gives_a_valid_inventory() -> None:
    old = replace(
        CP1, version="1.31.4", endpoint="https://10.203.2.11:6443", member=replace(CP1.member, version="3.5.15")
    )
    machines = {"cp1": old, "cp2": replace(second(old), member=old.member)}
    settings = settings_of(machines, CLUSTER)
    hosts = (("cp1", "203.0.113.1"), ("cp2", "10.203.2.12"))
    request = InitRequest(
        "prod", hosts, (), endpoint_of(old, CLUSTER), node_addresses={"cp1": "10.203.2.11"}, adopted=settings.values
    )
    cluster = draft_inventory(request)
    assert [(node.ssh.host, node.address) for node in cluster.control_plane[:1]] == [("203.0.113.1", "10.203.2.11")]
    assert (str(cluster.spec.kubernetes), str(cluster.spec.etcd)) == ("1.31.4", "3.5.15")
    assert cluster.spec.model_dump(mode="json")["kubelet_config"] == settings.values["kubelet_config"]
    assert [*notes_on(machines, CLUSTER, request, EXPIRES - 300 * DAY)] == [
        "etcd has 2 members, which tolerate no more failures than 1",
        "etcd 3.5.15 is older than 3.6.11, the minimum for an upgrade to etcd 3.7",
        "the endpoint 10.203.2.11 is node cp1 itself: if that node is down, clients cannot reach the API",
    ]


def test_certificates_that_expire_soon_are_named() -> None:
    request = InitRequest("prod", (), (), "10.203.2.100")
    assert not [*notes_on({"cp1": CP1}, CLUSTER, request, EXPIRES - 300 * DAY)]
    (text,) = notes_on({"cp1": CP1}, CLUSTER, request, EXPIRES - 65 * DAY)
    assert text == "certificates on cp1 expire in 65 days: renew them with cpkit rotate-certs"


def test_other_tools_that_change_the_same_nodes_are_named() -> None:
    renewed = replace(CP1, renewers=("/etc/cron.d/certs",))
    cluster = replace(CLUSTER, managers=("kured",))
    assert [*notes_on({"cp1": renewed}, cluster, InitRequest("prod", (), (), "x"), EXPIRES - 300 * DAY)] == [
        "another tool also renews certificates on cp1: /etc/cron.d/certs",
        "kured also manages these nodes: pause it before cpkit changes them",
    ]


def test_what_the_next_upgrade_would_undo_is_what_kubeadm_shows() -> None:
    scheduler, server = (f"/etc/kubernetes/manifests/kube-{name}.yaml" for name in ("scheduler", "apiserver"))
    more = f"--- {server}\n+++ new manifest\n@@ -9 +9 @@\n-    - --v=4\n+    - --v=3\n@@ -12 +11,0 @@\n-    - --- /\n"
    cp2 = replace(CP1, difference=Difference(CP1.difference.text + more))
    assert undone_by_upgrade({"cp1": CP1, "cp2": cp2, "cp3": replace(CP1, difference=Difference())}) == (
        Undone(scheduler, ("cp1", "cp2"), ("-    - --v=2",)),
        Undone(server, ("cp2",), ("-    - --v=4", "+    - --v=3", "-    - --- /")),
    )


def test_a_node_without_kubeadm_is_named() -> None:
    silent = replace(CP1, difference=Difference(error="kubeadm is not installed"))
    (text,) = notes_on({"cp1": silent}, CLUSTER, InitRequest("prod", (), (), "x"), EXPIRES - 300 * DAY)
    assert text == "cannot determine what kubeadm's next upgrade would undo on cp1: kubeadm is not installed"
