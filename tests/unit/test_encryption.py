"""Read an EncryptionConfiguration, plan a key rotation, and count etcd's values by key."""

from functools import cache
from itertools import product

import pytest

from cpkit.errors import Refused
from cpkit.etcd.client import Row
from cpkit.operations.rotate_encryption_key import LOADED, PAGE, PLAIN, count_by_key, encrypted_with
from cpkit.pki.encryption_config import (
    Configuration,
    Key,
    encryption_configuration,
    parse_encryption,
    plan_key_rotation,
    refuse_other_keys,
    with_keys,
)
from tests.unit.cases import cases

TEXT = encryption_configuration("b2xk")
A, B = Key("key1", "b2xk"), Key("key2", "bmV3")
STAGES = ("add", "promote", "drop")
REACHED = {"": (A,), "add": (A, B), "promote": (B, A), "drop": (B,)}  # the keys of a node after a stage


@cache
def configuration(*keys: Key) -> Configuration:
    return parse_encryption(with_keys(TEXT, keys))


def test_a_new_clusters_configuration_is_parsed() -> None:
    read = parse_encryption(TEXT)
    assert (read.keys, read.resources, read.providers) == ((A,), ("secrets",), ("secretbox", "identity"))


def test_only_the_keys_are_replaced_and_their_order_is_kept() -> None:
    read = configuration(B, A)
    assert read.keys == (B, A)
    assert (read.rest, read.resources, read.providers) == (
        parse_encryption(TEXT).rest,
        ("secrets",),
        ("secretbox", "identity"),
    )


def test_no_secret_is_shown() -> None:
    assert "b2xk" not in repr(configuration(A)) + repr(A)


@cases(
    ("text", "why"),
    [
        ("kind: Other", "not a valid EncryptionConfiguration"),
        ("[", "cannot be parsed"),
        ("", "cannot be parsed"),
        (TEXT.replace("secretbox", "aescbc"), "aescbc"),
        (TEXT.replace("- secrets", "- '*.*'"), "covers"),
        (TEXT.replace("- secrets", "- things.example.org"), "covers things.example.org"),
        (with_keys(TEXT, ()), "different keys"),
    ],
)
def test_a_configuration_that_cannot_be_rotated_is_refused(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=why.replace("*", "[*]")):
        parse_encryption(text)


def test_a_new_rotation_creates_the_next_key() -> None:
    plan = plan_key_rotation(dict.fromkeys(("cp1", "cp2", "cp3"), configuration(A)))
    assert (plan.new.name, plan.old, plan.begun) == ("key2", (A,), False)
    assert len(plan.new.secret) == 44
    assert plan.new.secret != plan_key_rotation({"cp1": configuration(A)}).new.secret
    assert plan_key_rotation({"cp1": configuration(Key("mine", "b2xk"))}).new.name == "key1"


def mixtures() -> list[tuple[str, ...]]:
    """Return every mixture of two neighbouring stages that an interrupted run can leave on three nodes."""
    order = ["", *STAGES]
    neighbours = [
        (mine, other) for mine, other in product(order, order) if abs(order.index(mine) - order.index(other)) <= 1
    ]
    states: set[tuple[str, ...]] = {nodes for pair in neighbours for nodes in product(pair, repeat=3)}
    return sorted(nodes for nodes in states if set(nodes) not in ({""}, {"drop"}))


@cases("reached", mixtures())
def test_an_interrupted_run_resumes_with_the_same_key(reached: tuple[str, ...]) -> None:
    nodes = {f"cp{number}": configuration(*REACHED[stage]) for number, stage in enumerate(reached, 1)}
    plan = plan_key_rotation(nodes)
    assert (plan.new, plan.old, plan.begun) == (B, (A,), True)
    for name, stage in zip(nodes, reached, strict=True):
        passed = STAGES[: STAGES.index(stage) + 1] if stage else ()
        assert [stage for stage in STAGES if plan.done(stage, nodes[name].names)] == list(passed)
    assert [plan.wanted(stage) for stage in STAGES] == [(A, B), (B, A), (B,)]
    # The order of stages: no node writes with a key that another cannot read, nor loses one that another writes with.
    held = {name: node.keys for name, node in nodes.items()}
    for stage, name in product(STAGES, nodes):
        if not plan.done(stage, [key.name for key in held[name]]):
            held[name] = plan.wanted(stage)
        writes = {keys[0] for keys in held.values()}
        assert all(writes <= set(keys) for keys in held.values())
    assert set(held.values()) == {(B,)}


def test_a_run_interrupted_after_its_last_node_finishes_without_another_key() -> None:
    nodes = dict.fromkeys(("cp1", "cp2", "cp3"), configuration(B))
    assert plan_key_rotation(nodes, "key2").new == B
    assert plan_key_rotation(nodes, "key2").old == ()
    assert plan_key_rotation(nodes).new.name == "key3"


def test_a_plan_made_before_another_run_changed_the_keys_is_refused() -> None:
    plan = plan_key_rotation({"cp1": configuration(A)})
    refuse_other_keys(plan, {"cp1": configuration(A), "cp2": configuration(*plan.wanted("add"))})
    of_the_other_run = plan_key_rotation({"cp1": configuration(A)}).new
    assert of_the_other_run.name == plan.new.name
    with pytest.raises(Refused, match="another run"):
        refuse_other_keys(plan, {"cp1": configuration(A), "cp2": configuration(of_the_other_run)})


@pytest.mark.parametrize("provider", ["aescbc", "secretbox"])
def test_a_new_key_has_no_name_that_another_provider_uses(provider: str) -> None:
    other = f"      - {provider}:\n          keys:\n            - name: key2\n              secret: eA==\n"
    held = parse_encryption(TEXT.replace("      - identity", f"{other}      - identity"))
    assert (held.names, held.others) == (("key1",), frozenset({"key2"}))
    assert plan_key_rotation({"cp1": held}).new.name == "key3"


def test_kms_and_providers_without_keys_are_accepted() -> None:
    other = "      - kms:\n          apiVersion: v2\n          name: vault\n          endpoint: unix:///run/kms.sock\n"
    assert parse_encryption(TEXT.replace("      - identity", f"{other}      - identity")).others == {"vault"}


def test_a_run_interrupted_before_its_first_node_creates_the_key_again() -> None:
    plan = plan_key_rotation({"cp1": configuration(A)}, "key2")
    assert (plan.new.name, plan.begun) == ("key2", False)


@pytest.mark.parametrize(
    ("other", "why"),
    [
        (configuration(Key("key1", "b3RoZXI=")), "key1 differs"),
        (parse_encryption(TEXT.replace("- secrets", "- configmaps")), "differs"),
        (configuration(A, Key("x", "eA=="), Key("key01", "eQ==")), "cannot determine which"),
    ],
)
def test_nodes_with_conflicting_configurations_are_refused(other: Configuration, why: str) -> None:
    with pytest.raises(Refused, match=why):
        plan_key_rotation({"cp1": configuration(A), "cp2": other})


@cases(
    ("value", "name"),
    [
        (b"k8s:enc:secretbox:v1:key1:\x00\xff", "key1"),
        (b"k8s:enc:secretbox:v1:key10:x", "key10"),
        (b"k8s:enc:aescbc:v1:key1:x", "aescbc:key1"),
        (b"k8s:enc:kms:v2:mine:x", "kms:mine"),
        (b"k8s\x00\n\x0c", PLAIN),
        (b"", PLAIN),
    ],
)
def test_the_key_is_read_from_a_raw_value(value: bytes, name: str) -> None:
    assert encrypted_with(value) == name


class FakeEtcd:
    def __init__(self, held: dict[bytes, bytes]) -> None:
        self.held = [Row(key, value) for key, value in sorted(held.items())]

    def rows(self, start: bytes, end: bytes, *, revision: int, limit: int) -> tuple[Row, ...]:
        assert revision == 7
        return tuple(row for row in self.held if start <= row.key < end)[:limit]


def test_objects_are_counted_by_key_across_pages() -> None:
    rows = {b"/registry/secrets/a/%d" % n: b"k8s:enc:secretbox:v1:key%d:x" % (1 + n % 2) for n in range(2 * PAGE + 2)}
    rows |= {b"/registry/secrets/a/plain": b"k8s\x00", b"/registry/secretsother/a": b"", b"/registry/pods/a/b": b""}
    assert count_by_key(FakeEtcd(rows), ("secrets", "configmaps"), 7) == {
        "secrets": {"key1": PAGE + 1, "key2": PAGE + 1, PLAIN: 1},
        "configmaps": {},
    }


def test_another_resource_with_the_same_prefix_is_not_counted() -> None:
    rows = {b"/registry/services/specs/a/b": b"k8s\x00", b"/registry/services/endpoints/a/b": b"k8s\x00"}
    assert count_by_key(FakeEtcd(rows), ("services", "nodes"), 7) == {"services": {PLAIN: 1}, "nodes": {}}


def test_the_hash_of_the_loaded_file_is_read_from_the_metric() -> None:
    metric = (
        'apiserver_encryption_config_controller_last_config_info{apiserver_id_hash="sha256:aa",hash="sha256:bb"} 1\n'
    )
    match = LOADED.search(f"# HELP x\n{metric}")
    assert match
    assert match[1] == "bb"
