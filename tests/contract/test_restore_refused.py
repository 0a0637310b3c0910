"""`cpkit restore etcd` refuses damaged and unsuitable backups before it changes any node."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from cpkit.backup.archive import Manifest
from cpkit.backup.catalog import write_manifest
from cpkit.backup.contents import COMPARED_FILES
from cpkit.backup.files import archive_name
from cpkit.backup.keys import Recipients, make_identity
from cpkit.backup.store import open_store
from cpkit.cli.restore import restore_app
from cpkit.errors import CpkitError, Exit
from cpkit.etcd.client import MemberClient
from cpkit.inventory.load import load_inventory
from cpkit.snapshot.model import Disk
from cpkit.snapshot.restore import RestoreFacts
from tests.contract.backups import take_backup
from tests.unit.health_snapshots import captured

LAB = Path(__file__).parents[2] / "inventories" / "lab"
PARTS = {archive_name(path): f"what {path} holds\n".encode() for path in COMPARED_FILES}
PLENTY = Disk(device=1, free=1 << 40)


@pytest.fixture(scope="module")
def client(client: MemberClient) -> MemberClient:
    for number in range(100):
        client.etcd3.put(f"/registry/secrets/default/{number}", "x" * 500)
    return client


@dataclass(frozen=True)
class Stored:
    """A store with one backup, and the key to it."""

    store: Path
    key: Path
    manifest: Manifest

    def restore(self, *more: str, name: str = "") -> Result:
        options = ["--store", str(self.store), "--identity", str(self.key), "--confirm", "lab", *more]
        return CliRunner().invoke(restore_app, ["etcd", name or self.manifest.name, "-i", str(LAB), *options])

    def expect_refusal(self, code: Exit, reason: str, *more: str, name: str = "") -> None:
        error = self.restore(*more, name=name).exception
        assert isinstance(error, CpkitError), error
        assert error.code is code, error
        assert reason in f"{error}{error.hint}"


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three nodes that match the backup; changing one fails the test."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    facts = RestoreFacts(
        cluster="lab",
        digests={path: sha256(PARTS[archive_name(path)]).hexdigest() for path in COMPARED_FILES},
        member=True,
        data_disk=PLENTY,
        snapshot_disk=PLENTY,
        etcdutl="3.6.16",
        kubernetes="1.36.3",
    )

    def touched(*_: object, **__: object) -> None:
        raise AssertionError("a node was touched")

    monkeypatch.setattr(
        "cpkit.operations.restore.restore.read_restore_facts",
        lambda cluster, _: {n.name: facts for n in cluster.control_plane},
    )
    monkeypatch.setattr("cpkit.operations.restore.restore.carry_out", touched)
    monkeypatch.setattr("cpkit.operations.restore.restore.collect", lambda _: captured("healthy"))


Make = Callable[..., Stored]


@pytest.fixture
def make(client: MemberClient, tmp_path: Path, nodes: None) -> Make:
    recipient = make_identity(tmp_path / "backup.key")

    def make_stored(*, files: Mapping[str, bytes] = PARTS, **changes: str) -> Stored:
        def change(manifest: Manifest) -> Manifest:
            nodes = {node.name: node.address for node in load_inventory(LAB).control_plane}
            return replace(manifest, **({"nodes": nodes} | changes))  # type: ignore[arg-type]

        with open_store(str(tmp_path / "store")) as store:
            key = Recipients((recipient,))
            manifest = take_backup(
                client, store, key, cluster=changes.get("cluster", "lab"), files=files, change=change
            )
        return Stored(tmp_path / "store", tmp_path / "backup.key", manifest)

    return make_stored


def test_a_valid_backup_would_be_restored(make: Make) -> None:
    with pytest.raises(AssertionError, match="a node was touched"):
        raise make().restore().exception or SystemExit("nothing was done")


def test_a_damaged_backup_is_refused_even_if_its_manifest_matches(make: Make) -> None:
    stored = make()
    path = stored.store / f"{stored.manifest.name}.db.age"
    data = path.read_bytes()
    for place in (30, 150, 400, len(data) // 2, len(data) - 9):
        damaged = bytearray(data)
        damaged[place] ^= 0x20
        path.write_bytes(damaged)
        for sha256_of in (data, damaged):
            snapshot = replace(stored.manifest.snapshot, sha256=sha256(sha256_of).hexdigest())
            with open_store(str(stored.store)) as store:
                write_manifest(store, replace(stored.manifest, snapshot=snapshot))
            stored.expect_refusal(Exit.REFUSED, "")


def test_wrong_keys_and_stores_are_refused(make: Make, tmp_path: Path) -> None:
    stored, empty = make(), tmp_path / "empty"
    empty.mkdir()
    make_identity(tmp_path / "other.key")
    stored.expect_refusal(Exit.REFUSED, "does not decrypt", "--identity", str(tmp_path / "other.key"))
    stored.expect_refusal(Exit.USAGE, "not found in", "--store", str(empty))
    stored.expect_refusal(Exit.USAGE, "has no backup of lab", "--store", str(empty), name="latest")
    stored.expect_refusal(Exit.USAGE, "no backup location", "--store", "")


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"cluster": "other"}, "the backup is from other, on cp1"),
        ({"kubernetes": "1.35.4"}, "the backup is from Kubernetes 1.35.4"),
        (
            {"files": {name: data for name, data in PARTS.items() if name != "encryption.yaml"}},
            "the backup lacks the encryption keys, so no Secret could be read",
        ),
    ],
    ids=["cluster", "version", "keys"],
)
def test_a_backup_that_does_not_match_the_inventory_is_refused(
    make: Make, changes: dict[str, Any], reason: str
) -> None:
    make(**changes).expect_refusal(Exit.REFUSED, reason)
