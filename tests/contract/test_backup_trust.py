"""With backup_signers set, a backup without a valid signature is never `latest` and never displaces another one."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from cpkit.backup.archive import LARGEST_MANIFEST, Checks, Verification, to_json
from cpkit.backup.catalog import write_manifest
from cpkit.backup.signature import public_half
from cpkit.backup.store import open_store
from cpkit.cli.backup import backup_app
from cpkit.cli.restore import restore_app
from cpkit.errors import CpkitError, Exit, Refused
from cpkit.pki.certificates import new_signing_key
from cpkit.snapshot.restore import RestoreFacts, RestoreMarker
from tests.contract.cli import invoke
from tests.unit.manifests import make_manifest

OWN, STRANGER = new_signing_key(), new_signing_key()
NOON = datetime(2026, 3, 15, 12, tzinfo=UTC)
PROOF = Verification(NOON, "somebody")


@dataclass
class Backups:
    store: Path
    inventory: str

    def add(self, days, key="", *, revision=0, **changes):
        """Store a backup that is so many days old; return its name."""
        manifest = make_manifest(NOON - timedelta(days=days), revision or int(100_000 - 10 * days), **changes)
        for name, content in manifest.objects.items():
            (self.store / name).write_bytes(bytes(content.size))
        with open_store(str(self.store)) as store:
            return write_manifest(store, manifest, key).name

    def add_schema1(self, days):
        manifest = make_manifest(NOON - timedelta(days=days), 100_000 - 10 * days)
        fields = json.loads(to_json(manifest))
        fields |= {"schema": 1, "size": 1, "sha256": "a" * 64, "keys": 1, "quorum": True, "node": "cp1", "verified": []}
        (self.store / f"{manifest.name}.json").write_text(json.dumps(fields))
        (self.store / f"{manifest.name}.tar").write_text("x")
        return manifest.name

    def run(self, *words):
        return invoke(backup_app, *words, "-i", self.inventory)

    def latest(self):
        return json.loads(self.run("show", "latest", "-o", "json").stdout)["name"]

    def prune(self, *rules):
        """Prune, and return the names of the backups that are left."""
        self.run("prune", *rules, "--yes")
        return {path.stem for path in self.store.glob("*.json")}


@pytest.fixture
def backups(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "store").mkdir()
    variables = {
        "cluster_name": "prod",
        "cluster_endpoint": "192.0.2.11",
        "backup_store": str(tmp_path / "store"),
        "backup_signers": [public_half(OWN)],
    }
    groups = {"control_plane": {"hosts": {"cp1": {"ansible_host": "192.0.2.11"}}}}
    (tmp_path / "hosts.yml").write_text(json.dumps({"all": {"children": groups, "vars": variables}}))
    return Backups(tmp_path / "store", str(tmp_path / "hosts.yml"))


@pytest.fixture
def restored(monkeypatch):
    """The names of the backups that `restore etcd` has chosen; it stops before it contacts a node."""
    names = []

    def stop(_cluster, options, *_args, **_kwargs):
        names.append(options.backup.name)
        raise SystemExit(0)

    monkeypatch.setattr("cpkit.operations.restore.restore.restore_etcd", stop)
    return names


def without_valid_signature(backups, kind):
    if kind == "schema 1":
        return backups.add_schema1(0)
    name = backups.add(0, {"unsigned": "", "stranger": STRANGER}.get(kind, OWN))
    signature = backups.store / f"{name}.sig"
    if kind == "copied":
        other = backups.add(1, OWN)
        (backups.store / f"{other}.sig").replace(signature)
    elif kind in DAMAGED:
        signature.write_bytes(DAMAGED[kind])
    return name


DAMAGED = {"empty": b"", "binary": b"\xff\0", "nested": b"[" * 100_000, "oversized": bytes(LARGEST_MANIFEST + 1)}


@pytest.mark.parametrize("kind", ["unsigned", "stranger", "schema 1", "copied", *DAMAGED])
def test_restore_takes_a_backup_without_a_valid_signature_only_by_name(backups, restored, kind):
    name = without_valid_signature(backups, kind)
    for words in (["latest"], [], ["latest", "--allow-unencrypted", "--other-machines", "--dry-run"]):
        with pytest.raises(CpkitError) as refused:
            invoke(restore_app, "etcd", *words, "-i", backups.inventory)
        assert refused.value.code is Exit.REFUSED
        assert name in f"{refused.value} {refused.value.hint}"
    assert restored == []
    assert name in invoke(restore_app, "etcd", name, "-i", backups.inventory).stderr
    signed = backups.add(9, OWN)
    assert name in invoke(restore_app, "etcd", "latest", "-i", backups.inventory).stderr
    assert invoke(restore_app, "etcd", signed, "-i", backups.inventory).stderr == ""
    assert restored == [name, signed, signed]


def test_latest_does_not_resume_the_restore_of_an_unsigned_backup(backups, monkeypatch):
    backups.add(1, OWN)
    unsigned = backups.add(2)
    facts = {"cp1": RestoreFacts(cluster="prod", marker=RestoreMarker("an-id", unsigned, "begun"))}
    monkeypatch.setattr("cpkit.operations.restore.restore.read_restore_facts", lambda *_: facts)
    with pytest.raises(Refused, match=unsigned):
        invoke(restore_app, "etcd", "latest", "-i", backups.inventory, "--confirm", "prod")


def test_reading_commands_prefer_a_signed_backup_and_otherwise_warn(backups):
    unsigned = backups.add(0)
    shown = backups.run("show", "latest", "-o", "json")
    assert json.loads(shown.stdout)["name"] == unsigned
    assert unsigned in shown.stderr
    signed = backups.add(3, OWN)
    assert backups.latest() == signed


def test_a_forged_date_does_not_promote_the_backups_of_an_earlier_cluster(backups):
    backups.add(30, OWN, cluster_id="earlier")
    current = backups.add(1, OWN, cluster_id="current")
    backups.add(-900, cluster_id="earlier", revision=1)
    assert backups.latest() == current
    assert current in backups.prune("--keep-last=1")


@pytest.mark.parametrize("key", ["", STRANGER], ids=["unsigned", "stranger"])
@pytest.mark.parametrize("rule", ["last", "daily", "weekly", "monthly"])
def test_forged_backups_do_not_displace_signed_ones(backups, rule, key):
    signed = [backups.add(days, OWN) for days in (0, 40, 80, 120)]
    for days in (-400, -440, -480, -0.1, 39.9, 79.9):
        backups.add(days, key)
    assert backups.prune(f"--keep-{rule}=3") & {*signed} == {*signed[:3]}


def test_a_forged_drill_does_not_displace_the_drilled_backup(backups):
    drilled, _, newest = backups.add(9, OWN, proven=PROOF), backups.add(5, OWN), backups.add(3, OWN)
    forged = backups.add(2, proven=PROOF), backups.add(1)
    (backups.store / f"{forged[1]}.checks").write_bytes(to_json(Checks(PROOF, PROOF)))
    assert backups.prune("--keep-last=1") - {*forged} == {drilled, newest}


def test_only_signed_backups_displace_those_of_earlier_releases(backups):
    oldest, older, damaged = backups.add_schema1(30), backups.add(20), backups.add(10, OWN)
    (backups.store / f"{damaged}.sig").write_text("{")
    forged = {backups.add(-days) for days in (1, 2, 3)}
    assert backups.prune("--keep-last=2") == {oldest, older, damaged, *forged}
    first = backups.add(25, OWN)
    second = backups.add(15, OWN)
    assert backups.prune("--keep-last=2") == {first, older, second, damaged, *forged}
    newest = {backups.add(1, OWN), backups.add(0, OWN)}
    assert backups.prune("--keep-last=2") == newest | forged


def test_prune_and_list_report_untrusted_backups(backups):
    signed, unsigned = backups.add(1, OWN), backups.add(0)
    pruned = backups.run("prune", "--keep-last=1", "--yes", "-o", "json")
    assert json.loads(pruned.stdout)["untrusted"] == [unsigned]
    assert "backup_signers" in pruned.stderr
    rows = [line.split() for line in backups.run("list").stdout.splitlines()]
    assert {row[0]: row[-1] for row in rows} == {"NAME": "SIGNED", unsigned: "NO", signed: "yes"}


@pytest.mark.parametrize("created", ["2031-01-01T00:00:00", "9999-12-31T23:59:59-12:00", "0001-01-01T00:00:00+12:00"])
def test_an_impossible_date_does_not_block_the_signed_backups(backups, created):
    signed, forged = backups.add(1, OWN), backups.store / f"{backups.add(0)}.json"
    forged.write_text(json.dumps(json.loads(forged.read_text()) | {"created": created}))
    (backups.store / f"{signed}.checks").write_text(json.dumps({"verified": {"at": created, "by": "x"}}))
    assert backups.latest() == signed
    assert signed in backups.prune("--keep-daily=1")


@pytest.mark.parametrize("content", DAMAGED.values(), ids=DAMAGED)
def test_damaged_files_beside_a_signed_backup_do_not_hide_it(backups, content):
    backups.add(2, OWN)
    signed = backups.add(1, OWN)
    (backups.store / f"{signed}.checks").write_bytes(content)
    (backups.store / f"{backups.add(0)}.json").write_bytes(content)
    assert backups.latest() == signed
