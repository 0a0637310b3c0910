"""Plan a CA rotation from every mixture of stages that nodes have reached."""

import base64
import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from itertools import combinations, product
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from cpkit.change.rolling import Engine, Halt, Turn, pending_nodes
from cpkit.errors import Refused, Unreachable
from cpkit.health.certificates import judge_handshakes
from cpkit.kube import with_authority
from cpkit.operations.rotate_ca import (
    EMBEDDED,
    RESTARTS,
    OldClient,
    is_beyond,
    longest_token_life,
    mark_unread_nodes,
    plan_ca_rotation,
    refuse_old_kubelets,
    seconds_issuing,
    services_to_restart,
    stage_done,
    stage_pass,
    stages_reached,
    unknown_clients,
)
from cpkit.pki.authorities import AUTHORITIES, ca_file_of
from cpkit.pki.ca_rotation import CA_NAMES, FILES, STAGES, Generation, Name, Stage, option_names
from cpkit.pki.certificates import PrivateKey, new_key
from cpkit.snapshot.handshakes import Handshake, ServiceAccount, service_account_token
from cpkit.snapshot.model import Certificate, NodeFacts, Probe, Rotation, Snapshot
from tests.unit.cases import cases
from tests.unit.health_snapshots import snapshot_with, unreachable

NODES = ("cp1", "cp2", "cp3")
CHOICES = [names for count in range(1, 5) for names in combinations(CA_NAMES, count)]
BASE = snapshot_with()
BUNDLES: tuple[tuple[str, ...], ...] = (("old",), ("old", "new"), ("new", "old"), ("new",))
LEADER = next(name for name, status in BASE.etcd.statuses.items() if status.id == status.leader)


def new_fingerprints(names: tuple[Name, ...]) -> dict[Name, str]:
    return {name: f"{name}-new" for name in names}


@cache
def node_at_stage(node: str, stage: int, names: tuple[Name, ...], *, in_progress: bool = True) -> NodeFacts:
    """Facts of a node that has finished a stage: its files, and services that were started after them."""
    facts = BASE.nodes[node]
    assert facts.host is not None

    def bundle(name: Name) -> list[str]:
        return [f"{name}-{generation}" for generation in (BUNDLES[stage] if name in names else ("old",))]

    by_path = {FILES[name][0]: name for name in CA_NAMES}
    certificates = []
    for certificate in facts.certificates:
        if certificate.path == EMBEDDED:
            continue
        if certificate.path in AUTHORITIES:
            certificates += [
                replace(certificate, fingerprint=fingerprint, signer=fingerprint)
                for fingerprint in bundle(by_path[certificate.path])
            ]
        else:
            name = by_path[ca_file_of(certificate.path)]
            generation = "new" if stage >= 2 and name in names else "old"
            certificates.append(replace(certificate, signer=f"{name}-{generation}"))
    embedded = Certificate(EMBEDDED, "", "", "", "", 0, 4e9, authority=True, signed_by=FILES["cluster"][0])
    certificates += [replace(embedded, fingerprint=fingerprint) for fingerprint in bundle("cluster")]
    rotation = Rotation(
        tokens=tuple(bundle("service_account")),
        new={str(name): fingerprint for name, fingerprint in new_fingerprints(names).items()} if in_progress else {},
        changed={path: 10.0 for pair in FILES.values() for path in pair if not path.endswith("ca.key")},
    )
    units = {name: replace(unit, started=20.0) for name, unit in facts.host.units.items()}
    return replace(facts, certificates=tuple(certificates), host=replace(facts.host, rotation=rotation, units=units))


def snapshot_at(stages: Mapping[str, int], names: tuple[Name, ...], *, in_progress: bool = True) -> Snapshot:
    return cached_snapshot(tuple(stages.items()), names, in_progress=in_progress)


@cache
def cached_snapshot(stages: tuple[tuple[str, int], ...], names: tuple[Name, ...], *, in_progress: bool) -> Snapshot:
    nodes = {name: node_at_stage(name, stage, names, in_progress=in_progress) for name, stage in stages}
    return replace(BASE, nodes={**BASE.nodes, **nodes})


def with_host(snapshot: Snapshot, node: str, **host: object) -> Snapshot:
    facts = snapshot.nodes[node]
    assert facts.host is not None
    return replace(snapshot, nodes={**snapshot.nodes, node: replace(facts, host=replace(facts.host, **host))})  # type: ignore[arg-type]


# Order.


@pytest.mark.parametrize("names", [CA_NAMES, ("service_account",)], ids=", ".join)
def test_from_every_mixture_of_stages_all_nodes_finish_and_none_goes_back(names: tuple[Name, ...]) -> None:
    for mixture in product(range(4), repeat=3):
        reached = dict(zip(NODES, mixture, strict=True))
        touched: list[tuple[str, Stage]] = []

        def play(turn: Turn, reached: dict[str, int] = reached, touched: list[tuple[str, Stage]] = touched) -> None:
            stage: Stage = turn.change.variables["ca_rotation_stage"]
            number = STAGES.index(stage) + 1
            assert reached[turn.node] < number, f"{turn.node} at {reached[turn.node]} is taken to {number}"
            assert min(reached.values()) >= number - 1, (
                f"{turn.node} is taken to {number} while others are behind: {reached}"
            )
            reached[turn.node] = number
            touched.append((turn.node, stage))

        if {0, 3} <= set(mixture):
            continue  # impossible: the last stage begins after all nodes have finished the one before
        run(reached, names, play)
        assert reached == dict.fromkeys(NODES, 3)
        assert len(touched) == sum(3 - stage for stage in mixture), "no node is touched twice in a pass"
        for stage in STAGES:
            nodes = [node for node, certificate in touched if certificate == stage]
            assert LEADER not in nodes[:-1], "etcd's leader is last in each pass"


def run(reached: dict[str, int], names: tuple[Name, ...], play: Callable[[Turn], None]) -> None:
    @contextmanager
    def step(_name: str, **_: object) -> Iterator[None]:
        yield

    def keep_leader(_snapshot: Snapshot, _node: str) -> None:
        """Keep the leader, so that the last node is known."""

    engine = Engine(lambda: snapshot_at(reached, names), play, step, Halt(), step_down=keep_leader)
    engine = replace(engine, gate_wait=0.02, back_wait=0.02, pause=0.01)
    engine.run([stage_pass(stage, new_fingerprints(names), {}) for stage in STAGES])


@cases("names", CHOICES)
def test_a_node_is_done_with_a_stage_once_it_has_reached_it(names: tuple[Name, ...]) -> None:
    for reached, number in product(range(4), (1, 2, 3)):
        snapshot = snapshot_at(dict.fromkeys(NODES, reached), names)
        done = stage_done(STAGES[number - 1], new_fingerprints(names))
        assert {done(snapshot, node) for node in NODES} == {reached >= number}
        assert is_beyond(snapshot, STAGES[number - 1], new_fingerprints(names)) == (reached > number)


def test_the_stage_is_read_from_a_ca_bundle() -> None:
    assert [stages_reached(bundle, "new") for bundle in BUNDLES] == [0, 1, 2, 3]
    assert [stages_reached(bundle, "new") for bundle in ((), ("old", "left", "new"), ("new", "old", "left"))] == [
        0,
        1,
        2,
    ]


@cases("names", CHOICES)
def test_a_rotation_restarts_no_service_more_than_three_times(names: tuple[Name, ...]) -> None:
    counts = [unit for stage in STAGES for unit in services_to_restart(stage, names)]
    assert all(counts.count(unit) <= 3 for unit in set(counts))
    assert counts.count("etcd") == (2 if "etcd" in names else 0)
    if names == ("front_proxy",):
        assert counts == []


# When a node is done.


@cases(("stage", "unit"), [(stage, unit) for stage in STAGES for unit in RESTARTS[stage]])
def test_a_node_is_not_done_until_its_services_run_with_the_new_files(stage: Stage, unit: str) -> None:
    snapshot = snapshot_at(dict.fromkeys(NODES, STAGES.index(stage) + 1), CA_NAMES)
    host = snapshot.nodes["cp1"].host
    assert host is not None
    for stale in (replace(host.units[unit], started=9.0), replace(host.units[unit], state="failed")):
        behind = with_host(snapshot, "cp1", units={**host.units, unit: stale})
        assert pending_nodes(stage_pass(stage, new_fingerprints(CA_NAMES), {}), behind) == ("cp1",)


@pytest.mark.parametrize("stage", STAGES)
def test_a_node_is_not_done_while_the_stages_previous_files_are_kept(stage: Stage) -> None:
    snapshot = snapshot_at(dict.fromkeys(NODES, STAGES.index(stage) + 1), CA_NAMES)
    host = snapshot.nodes["cp2"].host
    assert host is not None
    assert host.rotation is not None
    for kept in STAGES:
        behind = with_host(snapshot, "cp2", rotation=replace(host.rotation, kept=(kept,)))
        assert pending_nodes(stage_pass(stage, new_fingerprints(CA_NAMES), {}), behind) == (
            ("cp2",) if kept == stage else ()
        )


def test_a_node_with_one_certificate_of_the_old_ca_is_not_done_with_issuing() -> None:
    snapshot = snapshot_at(dict.fromkeys(NODES, 2), CA_NAMES)
    for place, certificate in enumerate(snapshot.nodes["cp3"].certificates):
        if certificate.path in AUTHORITIES or certificate.path == EMBEDDED:
            continue
        certificates = list(snapshot.nodes["cp3"].certificates)
        certificates[place] = replace(certificate, signer=certificate.signer.replace("new", "old"))
        nodes = {**snapshot.nodes, "cp3": replace(snapshot.nodes["cp3"], certificates=tuple(certificates))}
        assert pending_nodes(stage_pass("issue", new_fingerprints(CA_NAMES), {}), replace(snapshot, nodes=nodes)) == (
            "cp3",
        ), certificate.path


@pytest.mark.parametrize("stage", STAGES)
def test_a_node_whose_admin_conf_trusts_another_ca_is_not_done(stage: Stage) -> None:
    snapshot = snapshot_at(dict.fromkeys(NODES, STAGES.index(stage) + 1), ("cluster",))
    facts = snapshot.nodes["cp1"]
    without = tuple(certificate for certificate in facts.certificates if certificate.path != EMBEDDED)
    behind = replace(snapshot, nodes={**snapshot.nodes, "cp1": replace(facts, certificates=without)})
    assert pending_nodes(stage_pass(stage, new_fingerprints(("cluster",)), {}), behind) == ("cp1",)


# How long the old CAs and key are needed.


def test_the_wait_before_distrust_starts_when_the_last_node_issues_with_the_new_cas() -> None:
    snapshot = snapshot_at(dict.fromkeys(NODES, 2), CA_NAMES)
    for node, uptime in zip(NODES, (5000.0, 900.0, 7000.0), strict=True):
        snapshot = with_host(snapshot, node, uptime=uptime)
    assert seconds_issuing(snapshot, ["cluster"]) == 890.0
    assert seconds_issuing(snapshot, ["cluster", "service_account"]) == 880.0, (
        "an API server reads its key when it starts"
    )
    host = snapshot.nodes["cp3"].host
    assert host is not None
    late = {**host.units, "kube-apiserver": replace(host.units["kube-apiserver"], started=6990.0)}
    assert seconds_issuing(with_host(snapshot, "cp3", units=late), ["service_account"]) == 10.0
    assert seconds_issuing(with_host(snapshot, "cp3", rotation=None), ["cluster"]) == 0.0


def pod_with_tokens(*lifetimes: int) -> dict[str, Any]:
    tokens = [{"serviceAccountToken": {"path": "token", "expirationSeconds": lifetime}} for lifetime in lifetimes]
    return {"spec": {"volumes": [{"emptyDir": {}}, {"projected": {"sources": [*tokens, {"configMap": {}}]}}]}}


def test_token_lifetimes_of_pods_determine_how_long_the_old_key_is_needed() -> None:
    assert longest_token_life([]) == 3600.0
    assert longest_token_life([pod_with_tokens(3607), pod_with_tokens(600), {"spec": {}}]) == 3607.0
    assert longest_token_life([pod_with_tokens(3607, 43200)]) == 43200.0
    assert longest_token_life([pod_with_tokens(31536000)]) == 90000.0, "the kubelet replaces a token after a day"


# Refusals.


@cases("wanted", CHOICES)
def test_another_rotation_is_refused_while_one_is_in_progress(wanted: tuple[Name, ...]) -> None:
    for names in CHOICES:
        for reached in (0, 2):
            snapshot = snapshot_at(dict.fromkeys(NODES, reached), names)
            if names == wanted:
                assert plan_ca_rotation(snapshot, wanted).resumed
                assert plan_ca_rotation(snapshot, wanted).new == new_fingerprints(names)
            else:
                with pytest.raises(Refused, match="another rotation is in progress") as refusal:
                    plan_ca_rotation(snapshot, wanted)
                assert f"rotate-certs {option_names(names)}" in refusal.value.hint


def test_a_new_rotation_begins_when_nodes_agree_and_none_is_in_progress() -> None:
    planned = plan_ca_rotation(snapshot_at(dict.fromkeys(NODES, 0), CA_NAMES, in_progress=False), CA_NAMES)
    assert (planned.resumed, planned.new) == (False, {})


def test_no_rotation_begins_while_a_nodes_cas_are_unknown() -> None:
    with pytest.raises(Unreachable, match="cp2: cannot read the node's CAs"):
        plan_ca_rotation(snapshot_with(unreachable("cp2")), CA_NAMES)
    snapshot = snapshot_at(dict.fromkeys(NODES, 0), CA_NAMES, in_progress=False)
    with pytest.raises(Unreachable, match="cp3: cannot read the node's CAs: late"):
        plan_ca_rotation(with_host(snapshot, "cp3", missing={"rotation": "late"}), CA_NAMES)


@pytest.mark.parametrize("missing", ["rotation", "certificates"])
def test_a_partly_read_node_is_neither_done_nor_touched(missing: str) -> None:
    snapshot = with_host(snapshot_at(dict.fromkeys(NODES, 1), ("etcd",)), "cp2", missing={missing: "it was late"})
    step = stage_pass("trust", new_fingerprints(("etcd",)), {})
    assert pending_nodes(step, mark_unread_nodes(snapshot)) == ("cp2",)
    assert mark_unread_nodes(snapshot).nodes["cp2"].host is None
    assert mark_unread_nodes(snapshot).nodes["cp2"].error == "it was late"
    assert pending_nodes(step, mark_unread_nodes(snapshot_at(dict.fromkeys(NODES, 1), ("etcd",)))) == ()


def test_nodes_with_different_cas_or_without_a_ca_key_are_refused_by_name() -> None:
    differ = snapshot_at({"cp1": 0, "cp2": 0, "cp3": 3}, ("etcd",), in_progress=False)
    with pytest.raises(Refused, match="the etcd CA differs between cp3 and cp1"):
        plan_ca_rotation(differ, ("cluster",))
    snapshot = snapshot_at(dict.fromkeys(NODES, 0), CA_NAMES, in_progress=False)
    facts = snapshot.nodes["cp1"]
    external = tuple(
        replace(certificate, key="absent") if certificate.path == FILES["cluster"][0] else certificate
        for certificate in facts.certificates
    )
    snapshot = replace(snapshot, nodes={**snapshot.nodes, "cp1": replace(facts, certificates=external)})
    with pytest.raises(Refused, match=r"cp1: the private key of .*/ca\.crt is not on the node"):
        plan_ca_rotation(snapshot, ("cluster",))
    assert plan_ca_rotation(snapshot, ("etcd",)).names == ("etcd",)


def test_nodes_with_different_new_cas_are_refused() -> None:
    snapshot = snapshot_at(dict.fromkeys(NODES, 0), ("etcd",))
    host = snapshot.nodes["cp2"].host
    assert host is not None
    assert host.rotation is not None
    other = replace(host.rotation, new={"etcd": "another"})
    with pytest.raises(Refused, match="cp2: the new version of the etcd CA differs"):
        plan_ca_rotation(with_host(snapshot, "cp2", rotation=other), ("etcd",))


# Handshakes and tokens.

ACCEPTED, UNAUTHORIZED, TIMED_OUT = Probe(status=200), Probe(status=401), Probe(error="timed out")
UNTRUSTED_SERVER = Probe(
    error="SSLCertVerificationError: [SSL: CERTIFICATE_VERIFY_FAILED] self-signed certificate in chain"
)
UNTRUSTED_CLIENT = Probe(error="SSLError: [SSL: TLSV1_ALERT_UNKNOWN_CA]")


@cases("stage", STAGES)
@cases("generation", ["old", "new"])
@cases("shows", [True, False])
def test_a_handshake_is_ok_only_with_the_answer_that_the_stage_promises(
    stage: Stage, generation: Generation, *, shows: bool
) -> None:
    served = {"trust": {"old"}, "issue": {"old", "new"}, "distrust": {"new"}}[stage]
    accepted = {"old", "new"} if stage != "distrust" else {"new"}
    wanted = generation in (served if shows else accepted)
    answers = (
        {ACCEPTED: True, UNTRUSTED_SERVER: False}
        if shows
        else {ACCEPTED: True, UNAUTHORIZED: False, UNTRUSTED_CLIENT: False}
    )
    for probe, accepts in answers.items():
        handshake = Handshake("etcd → etcd", generation, shows, probe)
        (finding,) = judge_handshakes({"cp1": (handshake,)}, stage)
        assert (finding.level == "ok") == (accepts == wanted), (probe, finding)
        assert finding.level in {"ok", "fail"}
    (finding,) = judge_handshakes({"cp1": (Handshake("x", generation, shows, TIMED_OUT),)}, stage)
    assert finding.level == "unknown"
    assert [finding.level for finding in judge_handshakes({"cp1": "no answer"}, stage)] == ["unknown"]


@pytest.mark.parametrize("kind", ["ecdsa-p256", "rsa-2048"])
def test_a_tokens_signature_is_the_one_that_an_api_server_verifies(kind: str) -> None:
    key: PrivateKey = new_key(kind)
    head, claims, signature = service_account_token(
        key, ServiceAccount("https://issuer", "kube-system", "default", "uid-1")
    ).split(".")
    data, raw = f"{head}.{claims}".encode(), decode_base64(signature)
    public = key.public_key()
    if isinstance(public, rsa.RSAPublicKey):
        public.verify(raw, data, padding.PKCS1v15(), hashes.SHA256())
    else:
        assert len(raw) == 64
        pair = encode_dss_signature(int.from_bytes(raw[:32], "big"), int.from_bytes(raw[32:], "big"))
        public.verify(pair, data, ec.ECDSA(hashes.SHA256()))
    body = json.loads(decode_base64(claims))
    assert body["sub"] == "system:serviceaccount:kube-system:default"
    assert body["kubernetes.io"]["serviceaccount"]["uid"] == "uid-1"


def decode_base64(part: str) -> bytes:
    return base64.urlsafe_b64decode(part + "=" * (-len(part) % 4))


def audit_event(user: str, address: str, fingerprint: str, at: str) -> str:
    extra = {"authentication.kubernetes.io/credential-id": [f"X509SHA256={fingerprint}"]}
    body = {"user": {"username": user, "extra": extra}, "sourceIPs": [address], "requestReceivedTimestamp": at}
    return json.dumps(body, separators=(",", ":"))


def test_each_client_with_an_old_certificate_is_listed_once_with_its_last_use() -> None:
    old, new = "a" * 64, "b" * 64
    lines = [
        '28:00Z","user": cut at the beginning "X509SHA256=' + old + '"',
        audit_event("kubernetes-admin", "10.9.9.9", old, "2031-05-06T07:08:00Z"),
        audit_event("kubernetes-admin", "10.9.9.9", old, "2031-05-06T07:08:20Z"),
        audit_event("kubernetes-admin", "10.8.8.8", new, "2031-05-06T07:08:20Z"),
        audit_event("system:kube-scheduler", "10.0.0.11", old, "2031-05-06T07:08:20Z"),
        audit_event("system:node:w1", "10.0.0.50", old, "2031-05-06T06:00:00Z"),
        audit_event("cpkit-proof", "127.0.0.1", old, "2031-05-06T07:08:20Z"),
    ]
    now = 1935817710.0  # 2031-05-06T07:08:30Z
    assert unknown_clients(lines, {new}, {"10.0.0.11"}, now, within=600.0) == (
        OldClient("kubernetes-admin", "10.9.9.9", 10.0),
    )


def test_the_old_ca_stays_trusted_while_a_node_outside_the_inventory_needs_it() -> None:
    admin = OldClient("kubernetes-admin", "10.9.9.9", 10.0)
    refuse_old_kubelets([admin, OldClient("system:node:wk1", "10.0.0.41", 5.0)], ["wk1"])
    with pytest.raises(Refused, match="w3 may lose API access"):
        refuse_old_kubelets([admin, OldClient("system:node:w3", "10.0.0.53", 5.0)], ["wk1"])


def test_cluster_info_gets_the_new_bundle() -> None:
    text = "apiVersion: v1\nclusters:\n- name: ''\n  cluster:\n    certificate-authority-data: b2xk\n    server: https://vip\n"
    after = with_authority(text, "bmV3")
    assert "certificate-authority-data: bmV3" in after
    assert "server: https://vip" in after
