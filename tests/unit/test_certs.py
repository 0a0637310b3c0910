"""The certificates and keys that `cpkit certs` lists, and the problems it marks."""

from typing import Any

import pytest

from cpkit.health.certificates import Credential, credentials, first_to_expire
from cpkit.pki.leaves import LEAF_NAMES
from tests.unit.health_snapshots import Edit, Raw, captured, certificate, host, snapshot_with, unreachable

DAY = 86400.0


def listed(*edits: Edit) -> dict[tuple[str, str], Credential]:
    return {(credential.node, credential.name): credential for credential in credentials(snapshot_with(*edits))}


def cert(node: str, name: str, **changes: Any) -> Edit:
    return lambda raw: certificate(raw, node, name).update(changes)


def test_every_leaf_ca_kubeconfig_and_key_of_every_node_is_listed() -> None:
    for node in ("cp1", "cp2", "cp3"):
        names = {name for on, name in listed() if on == node}
        assert names >= {*LEAF_NAMES, "ca", "etcd/ca", "front-proxy-ca", "sa.key", "encryption key key1", "loopback"}
    assert {credential.level for credential in listed().values()} == {"ok"}


def test_a_node_that_does_not_answer_is_one_unknown_line() -> None:
    mine = [
        credential
        for (node, _), credential in listed(unreachable("cp2"), unreachable("lb1")).items()
        if node in {"cp2", "lb1"}
    ]
    assert [(credential.node, credential.kind, credential.level) for credential in mine] == [
        (n, "unknown", "unknown") for n in ("cp2", "lb1")
    ]
    assert all(credential.error == "cannot be reached" for credential in mine)


def drop_served(raw: Raw) -> None:
    del raw["nodes"]["cp1"]["served"]["2380"]


@pytest.mark.parametrize(
    ("name", "level", "field", "edit"),
    [
        ("apiserver", "fail", "served", cert("cp1", "/apiserver.crt", fingerprint="0")),
        ("etcd/peer", "unknown", "served", drop_served),
        ("scheduler", "fail", "key", cert("cp1", "/scheduler.crt", key="mismatch")),
        ("scheduler", "fail", "key", cert("cp1", "/scheduler.crt", key="absent")),
        ("apiserver", "fail", "signed_by", cert("cp1", "/apiserver.crt", signed_by="")),
        ("front-proxy-client", "fail", "accepted", lambda raw: host(raw, "cp1")["clients"].update(
            {"front-proxy-client": {"status": 401}})),
        ("etcd/server", "warn", "not_after", lambda raw: certificate(raw, "cp1", "etcd/server.crt").update(
            not_after=raw["taken"] + 20 * DAY)),
        ("loopback", "warn", "not_after", lambda raw: raw["nodes"]["cp1"]["served"]["loopback"].update(
            not_after=raw["taken"] + 50 * DAY)),
        ("sa.key", "fail", "key", lambda raw: host(raw, "cp1")["keys"]["/etc/kubernetes/pki/sa.key"].update(
            state="mismatch")),
    ],
)  # fmt: skip
def test_a_problem_is_marked_on_its_own_line_only(name: str, level: str, field: str, edit: Edit) -> None:
    before, after = listed(), listed(edit)
    assert after["cp1", name].level == level
    assert getattr(after["cp1", name], field) != getattr(before["cp1", name], field)
    assert [place for place, credential in after.items() if credential.level != "ok"] == [("cp1", name)]


def test_a_stopped_api_server_says_nothing_about_a_certificate() -> None:
    def api_server_down(raw: Raw) -> None:
        host(raw, "cp1")["clients"]["scheduler"] = {"status": 0, "error": "Connection refused"}

    assert listed(api_server_down)["cp1", "scheduler"].accepted == "unknown"


def test_the_first_certificate_to_expire_is_found() -> None:
    soon = cert("cp3", "etcd/peer.crt", not_after=captured("healthy").taken + DAY)
    first = first_to_expire(credentials(snapshot_with(soon)))
    assert first is not None
    assert (first.node, first.name) == ("cp3", "etcd/peer")
