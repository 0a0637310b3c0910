"""Backups of schema 1 are listed, read and deleted like those of today."""

import json
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pyrage
import pytest
from typer.testing import Result

from cpkit.backup.archive import DamagedBackup, Source, Verification, WrongKey
from cpkit.backup.catalog import find_backup, read_catalog, record_check
from cpkit.backup.keys import DecryptWith, EncryptWith, Identities, Passphrase, Recipients
from cpkit.backup.store import open_store
from cpkit.backup.verify import read_snapshot, verify_backup
from cpkit.cli.backup import backup_app
from cpkit.etcd.client import MemberClient
from tests.contract.backups import CREATED, PARTS, take_backup
from tests.contract.cli import invoke
from tests.contract.schema1_backups import take_schema1_backup

IDENTITY = pyrage.x25519.Identity.generate()
KEY = Identities(f"{IDENTITY}\n", "backup.key")
PASSPHRASE = Passphrase("correct horse")
KINDS: dict[str, tuple[EncryptWith, DecryptWith]] = {
    "recipients": (Recipients((str(IDENTITY.to_public()),)), KEY),
    "passphrase": (PASSPHRASE, PASSPHRASE),
    "none": (None, None),
}
LONG = f"inventory/group_vars/{'a-long-name-' * 12}.yml"  # longer than a header of tar has room for
FILES = {**PARTS, LONG: b"a: b\n", "inventory/empty": b""}


@pytest.fixture(autouse=True)
def no_inventory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CPKIT_INVENTORY", raising=False)


def run(*words: str) -> Result:
    return invoke(backup_app, *words)


@pytest.fixture(scope="module")
def client(client: MemberClient) -> MemberClient:
    for number in range(12):
        client.etcd3.put(f"/registry/secrets/default/{number}", "x" * 1_000_000)
    client.etcd3.put("/cpkit/lock", "which was not counted")
    return client


@pytest.fixture(scope="module")
def stored(client: MemberClient, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, str]]:
    """A store with a backup of each kind."""
    folder = tmp_path_factory.mktemp("taken") / "store"
    return folder, {
        kind: take_schema1_backup(client, folder, KINDS[kind][0], cluster=kind, files=FILES) for kind in KINDS
    }


@pytest.mark.parametrize("kind", KINDS)
def test_it_is_listed_and_can_be_read(stored: tuple[Path, dict[str, str]], client: MemberClient, kind: str) -> None:
    folder, names = stored
    with open_store(str(folder)) as store:
        catalog = read_catalog(store, kind)
        assert [backup.name for backup in catalog.backups] == [names[kind]]
        assert (catalog.broken, catalog.leftovers) == ((), ())
        manifest = find_backup(store, "latest", kind)
        backup = verify_backup(store, manifest, KINDS[kind][1])
        snapshot = b"".join(read_snapshot(store, manifest, KINDS[kind][1]))
    assert (manifest.encryption, manifest.keys) == (kind, 12)
    assert manifest.verified == Verification(CREATED, "a test")
    assert backup.files == FILES
    assert backup.snapshot.size == len(snapshot)
    full = backup.manifest
    assert (full.resources, full.endpoint) == ({"secrets": 12}, "10.0.0.100:6443")
    assert full.source == Source("cp1", client.status().id, leader=True, quorum=True, reason="the only one")
    assert full.hashes[0].hash == client.hash_kv(full.revision).hash


@pytest.mark.parametrize("kind", ["passphrase", "none"])  # pyrage's memory is not counted
def test_the_snapshot_is_never_wholly_in_memory(stored: tuple[Path, dict[str, str]], kind: str) -> None:
    with open_store(str(stored[0])) as store:
        manifest = find_backup(store, stored[1][kind])
        tracemalloc.start()
        try:
            verify_backup(store, manifest, KINDS[kind][1])
            assert tracemalloc.get_traced_memory()[1] < manifest.size / 2
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize(
    ("kind", "key", "error"),
    [
        ("recipients", None, "encrypted to age1"),
        ("recipients", Identities(str(pyrage.x25519.Identity.generate()), "other.key"), "does not decrypt"),
        ("passphrase", KEY, "encrypted with a passphrase"),
        ("passphrase", Passphrase("wrong horse"), "does not decrypt"),
    ],
)
def test_a_wrong_key_is_named(stored: tuple[Path, dict[str, str]], kind: str, key: DecryptWith, error: str) -> None:
    with open_store(str(stored[0])) as store, pytest.raises(WrongKey, match=error):
        verify_backup(store, find_backup(store, stored[1][kind]), key)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "damage",
    [
        lambda _: b"",
        lambda data: data[: len(data) // 2],
        lambda data: data[:-1],
        lambda data: data + b"x",
        lambda data: data[:100] + bytes([data[100] ^ 1]) + data[101:],
        lambda data: data[:-5000] + bytes([data[-5000] ^ 1]) + data[-4999:],
    ],
    ids=["empty", "half", "cut", "longer", "header", "flipped"],
)
def test_a_damaged_one_is_refused(
    stored: tuple[Path, dict[str, str]], kind: str, damage: Callable[[bytes], bytes]
) -> None:
    folder, names = stored
    path = next(path for path in folder.glob(f"{names[kind]}.*") if path.suffix != ".json")
    whole = path.read_bytes()
    path.write_bytes(damage(whole))
    try:
        with open_store(str(folder)) as store, pytest.raises((DamagedBackup, WrongKey)):
            verify_backup(store, find_backup(store, names[kind]), KINDS[kind][1])
    finally:
        path.write_bytes(whole)


def test_files_that_its_manifest_does_not_name_are_refused(client: MemberClient, tmp_path: Path) -> None:
    name = take_schema1_backup(client, tmp_path, None, change=lambda manifest: manifest | {"parts": []})
    with open_store(str(tmp_path)) as store, pytest.raises(DamagedBackup, match="does not contain the files"):
        verify_backup(store, find_backup(store, name), None)


def test_a_damaged_description_is_named(client: MemberClient, tmp_path: Path) -> None:
    name = take_schema1_backup(client, tmp_path, None)
    path = tmp_path / f"{name}.json"
    told = json.loads(path.read_text())
    for change, reason in (({"node": "--all"}, "is invalid: node"), ({"name": "prod-x"}, "another backup")):
        path.write_text(json.dumps(told | change))
        with open_store(str(tmp_path)) as store:
            assert reason in read_catalog(store).broken[0]


def test_a_check_is_noted_beside_it(client: MemberClient, tmp_path: Path) -> None:
    name = take_schema1_backup(client, tmp_path, None)
    again = Verification(CREATED + timedelta(days=1), "me")
    written = (tmp_path / f"{name}.json").read_bytes()
    with open_store(str(tmp_path)) as store:
        record_check(store, find_backup(store, name), again)
        assert find_backup(store, name).verified == again
    assert (tmp_path / f"{name}.json").read_bytes() == written


def test_commands_take_it_like_any_other(client: MemberClient, tmp_path: Path) -> None:
    store = ("--store", str(tmp_path))
    name = take_schema1_backup(client, tmp_path, None)
    assert name in run("list", *store).stdout
    shown = json.loads(run("show", "latest", *store, "-o", "json").stdout)
    assert (shown["name"], shown["schema"], shown["revision"]) == (name, 1, client.status().revision)
    assert "is intact" in run("verify", name, *store).stdout
    run("delete", name, *store, "--yes")
    assert not list(tmp_path.iterdir())


def test_prune_counts_it_with_the_later_ones_of_its_cluster(client: MemberClient, tmp_path: Path) -> None:
    take_schema1_backup(client, tmp_path, None, created=CREATED - timedelta(days=1))
    with open_store(str(tmp_path)) as store:
        newer = take_backup(
            client,
            store,
            None,
            change=lambda manifest: replace(manifest, nodes={"cp1": "10.0.0.1"}, endpoint="10.0.0.100:6443"),
        )
    run("prune", "--store", str(tmp_path), "--keep-last", "1", "--yes")
    assert {path.name.partition(".")[0] for path in tmp_path.iterdir()} == {newer.name}


def test_what_a_stream_has_left_is_named_and_deleted_with_its_backup(client: MemberClient, tmp_path: Path) -> None:
    name = take_schema1_backup(client, tmp_path, None)
    for ending in ("00000001-r99-1935990489000.seg", "stream", "streamkey"):
        (tmp_path / f"{name}.{ending}").write_bytes(b"x")
    listed = run("list", "--store", str(tmp_path)).stdout
    assert "3 stream objects" in listed
    assert f"cpkit backup delete {name}" in listed
    run("delete", name, "--store", str(tmp_path), "--yes")
    assert not list(tmp_path.iterdir())
