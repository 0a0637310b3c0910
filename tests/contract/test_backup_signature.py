"""Whose backup it is: signatures, and which backup is the latest."""

import json
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from cpkit.backup import take
from cpkit.backup.archive import Verification
from cpkit.backup.catalog import Trust, find_backup, read_catalog, record_check, write_manifest
from cpkit.backup.signature import public_half
from cpkit.backup.store import Store, open_store
from cpkit.errors import CpkitError
from cpkit.inventory.edit import write_signer
from cpkit.inventory.load import load_inventory
from cpkit.output.progress import TextView
from cpkit.pki.authorities import BACKUP_KEY, SHARED_FILES, adopt_authorities, new_authorities
from cpkit.pki.certificates import new_signing_key
from cpkit.ssh import connect
from tests.contract.sshd import Sshd
from tests.unit.manifests import make_manifest

OWN, STRANGER = new_signing_key(), new_signing_key()


def put(store: Store, *, days: int, signed_with: str = "") -> str:
    item = make_manifest(make_manifest().created - timedelta(days=days), 100 - days)
    for name, content in item.objects.items():
        Path(store.root, name).write_bytes(bytes(content.size))
    return write_manifest(store, item, signed_with).name


def test_the_latest_backup_is_the_newest_that_the_cluster_has_signed(tmp_path: Path) -> None:
    warnings: list[str] = []
    trust = Trust((public_half(OWN),), warnings.append)
    with open_store(str(tmp_path)) as store:
        put(store, days=5)
        newest = put(store, days=1)
        assert find_backup(store, "latest", trust=trust).name == newest
        assert newest in warnings.pop()
        own = put(store, days=3, signed_with=OWN)
        planted = put(store, days=0, signed_with=STRANGER)
        assert find_backup(store, "latest", trust=trust).name == own
        assert f"{planted} is newer, but signed by {public_half(STRANGER)}" in warnings.pop()
        assert find_backup(store, "latest").name == planted, "without an inventory nobody is trusted"
        assert trust.describe(find_backup(store, own)) == "signed by this cluster"
        assert not warnings


def test_a_changed_manifest_is_not_signed_and_a_check_changes_nothing(tmp_path: Path) -> None:
    with open_store(str(tmp_path)) as store:
        name = put(store, days=0, signed_with=OWN)
        written, path = (tmp_path / f"{name}.json").read_text(), tmp_path / f"{name}.json"
        manifest = find_backup(store, name)
        assert record_check(store, manifest, Verification(manifest.created, "me")).signer == public_half(OWN)
        # Earlier versions of cpkit note a check in the manifest itself.
        write_manifest(store, replace(manifest, verified=Verification(manifest.created, "an earlier version")))
        assert find_backup(store, name).signer == public_half(OWN)
        for field, value in (("endpoint", "10.0.0.66:6443"), ("identity", "x"), ("signer", public_half(OWN))):
            path.write_text(json.dumps(json.loads(written) | {field: value}))
            assert find_backup(store, name).signer == ""
        path.write_text(written)
        for damaged in ("", "{", '{"signer": 1}', json.dumps({"signer": public_half(OWN), "signature": "!"})):
            (tmp_path / f"{name}.sig").write_text(damaged)
            assert read_catalog(store).backups[0].signer == ""


def test_a_running_cluster_gets_a_signing_key_and_keeps_it() -> None:
    earlier = new_authorities(key_type="ecdsa-p256", ca_days=9).files()
    del earlier[BACKUP_KEY]
    nodes = dict.fromkeys(("cp1", "cp2", "cp3"), earlier)
    adopted = adopt_authorities(nodes, started=True)
    assert adopted is not None
    assert public_half(adopted.signing).startswith("ssh-ed25519 ")
    assert {path: adopted.files()[path] for path in SHARED_FILES} == {path: earlier[path] for path in SHARED_FILES}
    again = adopt_authorities({**nodes, "cp2": earlier | {BACKUP_KEY: adopted.signing}}, started=True)
    assert again is not None
    assert again.signing == adopted.signing
    alone = [adopt_authorities({name: held}, started=True) for name, held in nodes.items()]  # as --only does
    assert {backup and backup.signing for backup in alone} == {adopted.signing}
    other = {**nodes, "cp1": earlier | {BACKUP_KEY: OWN}, "cp3": earlier | {BACKUP_KEY: STRANGER}}
    settled = adopt_authorities(other, started=True)
    assert settled is not None
    assert settled.signing == OWN
    mended = adopt_authorities({**other, "cp1": earlier | {BACKUP_KEY: OWN[:50]}}, started=True)
    assert mended is not None
    assert mended.signing == STRANGER, "a damaged key is replaced by that of another node"


def test_a_damaged_key_is_refused_with_its_node_and_path(
    server: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "backup.key"
    monkeypatch.setattr(take, "BACKUP_KEY", str(path))
    with connect(server.node()) as connection:
        assert take.read_signing_key(connection) == ""
        path.write_text(OWN)
        assert take.read_signing_key(connection) == OWN
        for damaged in (OWN[:50].encode(), b"\xff\0", OWN.replace("PRIVATE", "PUBLIC").encode()):
            path.write_bytes(damaged)
            with pytest.raises(CpkitError, match=f"^cp1: the backup signing key {path} is damaged$") as refused:
                take.read_signing_key(connection)
            assert "cpkit reconfigure" in refused.value.hint


@pytest.mark.parametrize(
    ("signers", "said"),
    [
        ("[]", "or `latest` will select the newest backup, signed or not"),
        (f"[{public_half(STRANGER)}]", "or `latest` will select an older backup"),
        (f"[{public_half(OWN)}]", ""),
    ],
    ids=["none", "another", "its own"],  # the keys are new in each process
)
def test_an_inventory_that_cpkit_cannot_write_is_told_what_latest_means(
    server: Sshd,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    signers: str,
    said: str,
) -> None:
    (tmp_path / "backup.key").write_text(OWN)
    monkeypatch.setattr(take, "BACKUP_KEY", str(tmp_path / "backup.key"))
    (tmp_path / "hosts.yml").write_text(
        "all: {children: {control_plane: {hosts: {cp1: {ansible_host: 192.0.2.11}}}}, "
        f"vars: {{cluster_name: prod, cluster_endpoint: 192.0.2.11, backup_signers: {signers}}}}}\n"
    )
    cluster = replace(load_inventory(tmp_path / "hosts.yml"), control_plane=(server.node(),))
    with TextView() as view:
        take.trust_own_backups(cluster, view)
    told = capsys.readouterr().err
    assert said in told
    assert (public_half(OWN) in told) == bool(said)


@pytest.mark.parametrize("end", ["", "cluster_pod_mtu: 1400\r\n", "backup_signers: []\n"])
def test_the_inventory_names_the_key(tmp_path: Path, end: str) -> None:
    hosts, variables = tmp_path / "hosts.yml", tmp_path / "group_vars" / "all.yml"
    variables.parent.mkdir()
    hosts.write_text("all: {children: {control_plane: {hosts: {cp1: {ansible_host: 192.0.2.11}}}}}\n")
    before = f"cluster_name: prod\ncluster_endpoint: 192.0.2.11\n{end}".encode()
    variables.write_bytes(before)
    key, named = public_half(OWN), "signers" in end
    assert (write_signer(hosts, key) is None) == named
    assert load_inventory(hosts).spec.backup_signers == (() if named else (key,))
    assert variables.read_bytes().startswith(before)
