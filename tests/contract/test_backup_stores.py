"""A directory, a real SFTP server and a real S3 server behave the same as stores."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

import pyrage
import pytest

from cpkit.backup.archive import DamagedBackup, Verification
from cpkit.backup.catalog import Catalog, read_catalog, record_check
from cpkit.backup.keys import Identities, Passphrase, Recipients
from cpkit.backup.retention import Retention, plan_prune, prune_backups
from cpkit.backup.store import StoreError, open_store, same_place
from cpkit.backup.verify import verify_backup
from cpkit.errors import CpkitError, UsageError
from cpkit.etcd.client import MemberClient
from cpkit.ssh import HostKeyUnknown
from tests.contract.backups import CREATED, take_backup
from tests.contract.s3_server import S3Server, s3_server
from tests.contract.sshd import Sshd, home_of, sshd, use_home
from tests.contract.strict_s3 import Rule, equal_parts, no_deletion, no_new_checksums, object_lock, only_below, strict

IDENTITY = pyrage.x25519.Identity.generate()
SEALING, OPENING = Recipients((str(IDENTITY.to_public()),)), Identities(str(IDENTITY), "backup.key")
KINDS = ("directory", "sftp", "s3")


@pytest.fixture(scope="module")
def client(client: MemberClient) -> MemberClient:
    for number in range(40):  # more than one part of an upload to S3
        client.etcd3.put(f"/registry/secrets/default/{number}", Random(number).randbytes(300_000))
    return client


@pytest.fixture(scope="module")
def bucket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@dataclass(frozen=True)
class Backend:
    """A store, and the directory that has its files."""

    kind: str
    location: str
    folder: Path

    def files(self) -> list[str]:
        return sorted(path.name for path in self.folder.iterdir() if path.is_file()) if self.folder.exists() else []


@pytest.fixture(params=KINDS)
def backend(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Backend:
    if request.param == "directory":
        return Backend("directory", str(tmp_path / "store"), tmp_path / "store")
    if request.param == "sftp":
        server: Sshd = request.getfixturevalue("server")
        use_home(server.root / "home", monkeypatch)
        monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
        folder = tmp_path / "store"
        return Backend("sftp", f"sftp://127.0.0.1:{server.port}{folder}", folder)
    bucket: S3Server = request.getfixturevalue("bucket")
    for name, value in bucket.environment().items():
        monkeypatch.setenv(name, value)
    return Backend("s3", bucket.location(tmp_path.name), bucket.root / "backups" / tmp_path.name)


def test_backups_are_written_verified_and_pruned(client: MemberClient, backend: Backend) -> None:
    with open_store(backend.location) as store:
        backups = [take_backup(client, store, SEALING, age=timedelta(days=days)) for days in (5, 4, 0)]
        assert read_catalog(store, "prod") == Catalog(tuple(reversed(backups)))
        assert backend.files() == sorted(
            f"{backup.name}{end}" for backup in backups for end in (".db.age", ".json", ".tar.age")
        )
        backup = verify_backup(store, backups[2], OPENING)
        assert backup.snapshot.size > 12_000_000
        check = Verification(CREATED, "a test")
        backups[1] = record_check(store, backups[1], check, check)
        with store.create("lab-20310101T000000Z-r1.db.age") as file:
            file.write(b"half")
        plan = plan_prune(store, "", Retention(last=1), datetime(2031, 1, 1, tzinfo=UTC))
        assert (plan.deleted, plan.uploads) == ([backups[0]], ("lab-20310101T000000Z-r1.db.age",))
        plan = plan_prune(store, "", Retention(last=1), CREATED)
        assert (plan.leftovers, plan.uploads) == (("lab-20310101T000000Z-r1.db.age",), ())
        prune_backups(store, plan, lambda _: None)
        assert read_catalog(store) == Catalog((backups[2], backups[1]))


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("s3://b/prod?endpoint=x&region=y", "s3://b/prod/?endpoint=x", True),
        ("sftp://me@host/backups", "sftp://host:22/backups/", True),
        ("/srv/backups", "/srv/other", False),
        ("s3://b/prod", "s3://c/prod", False),
        ("s3://b/prod?endpoint=x", "s3://b/prod?endpoint=y", False),
    ],
)
def test_one_store_may_be_written_in_several_ways(one: str, other: str, same: bool) -> None:
    assert (same_place(one) == same_place(other)) == same


def test_a_damaged_object_and_a_missing_one_are_named(client: MemberClient, backend: Backend) -> None:
    with open_store(backend.location) as store:
        manifest = take_backup(client, store, SEALING)
        path = backend.folder / f"{manifest.name}.db.age"
        path.write_bytes(path.read_bytes()[:-1])
        assert len(read_catalog(store).broken) == 1
        with pytest.raises(DamagedBackup):
            verify_backup(store, manifest, OPENING)
        store.delete(path.name)
        store.delete(path.name)  # deleting it again is no error
        assert len(read_catalog(store).broken) == 1
        with pytest.raises(StoreError, match="no such file"):
            verify_backup(store, manifest, OPENING)


def test_an_sftp_server_whose_key_is_unknown_is_refused(
    server: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_home(tmp_path, monkeypatch)
    with pytest.raises(HostKeyUnknown), open_store(f"sftp://127.0.0.1:{server.port}/srv"):
        pass


def write_over_lost_connection(server: Sshd, location: str) -> None:
    with open_store(location) as store, store.create("x") as file:
        file.write(bytes(1 << 20))
        for pid in server.sessions():
            os.kill(pid, signal.SIGKILL)
        for _ in range(2000):
            file.write(bytes(1 << 16))


def test_a_lost_connection_to_an_sftp_server_is_an_error(
    server: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_home(server.root / "home", monkeypatch)
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    with pytest.raises(CpkitError):
        write_over_lost_connection(server, f"sftp://127.0.0.1:{server.port}{tmp_path}/store")


def test_wrong_s3_buckets_and_credentials_are_errors(
    bucket: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in bucket.environment().items():
        monkeypatch.setenv(name, value)
    with open_store(bucket.location("x", "nowhere")) as store, pytest.raises(StoreError):
        store.sizes()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with open_store(bucket.location("x")) as store, pytest.raises(StoreError) as caught:
        store.sizes()
    assert bucket.secret not in str(caught.value)


@pytest.mark.parametrize(
    "rule",
    [object_lock, no_new_checksums, no_deletion, only_below("mine/"), equal_parts()],
    ids=["object lock", "no new checksums", "no deletion", "limited listing", "equal parts"],
)
def test_a_strict_s3_server_takes_backups(
    client: MemberClient, bucket: S3Server, monkeypatch: pytest.MonkeyPatch, rule: Rule
) -> None:
    for name, value in bucket.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("s3fs.core.S3FileSystem.default_block_size", 5 << 20)  # so that a backup has several parts
    with strict(bucket.port, rule) as port:
        location = bucket.location(f"mine/{id(rule)}").replace(str(bucket.port), str(port))
        with open_store(location) as store:
            store.require_writable_place()
            assert read_catalog(store) == Catalog(())
            manifest = take_backup(client, store, SEALING)
            assert read_catalog(store).backups == (manifest,)
            assert record_check(store, manifest, Verification(CREATED, "a test")).verified
            assert verify_backup(store, manifest, OPENING).manifest == manifest


def test_an_sftp_server_without_modes_and_posix_rename_takes_backups(
    client: MemberClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "server").mkdir()
    refused = "setstat,fsetstat,posix-rename,hardlink,copy-data"
    with sshd(tmp_path / "server", more=f"Subsystem sftp internal-sftp -P {refused}\n") as server:
        use_home(home_of(server), monkeypatch)
        monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
        with open_store(f"sftp://127.0.0.1:{server.port}{tmp_path}/store") as store:
            manifest = take_backup(client, store, SEALING)
            for by in ("one", "another"):  # the second replaces the first
                record_check(store, manifest, Verification(CREATED, by))
            (stored,) = read_catalog(store).backups
            assert verify_backup(store, stored, OPENING).manifest == stored


def test_wrong_locations_are_refused(tmp_path: Path) -> None:
    for location in ("sftp://host", "s3:///x", "ftp://host/x", "relative/path", "sftp://u:secret@host/x"):
        with pytest.raises(UsageError) as caught, open_store(location):
            pass
        assert "secret" not in str(caught.value)
    with pytest.raises(UsageError, match="unknown S3 option"), open_store("s3://bucket/x?endpiont=x"):
        pass
    with open_store(str(tmp_path / "no" / "such")) as store:
        with pytest.raises(StoreError, match="no such"):
            read_catalog(store)
        with pytest.raises(StoreError, match="no such"), store.create("x"):
            pass


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A disk of 24 MB; a file of any size fills it."""
    small = tmp_path / "small"
    small.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m", "none", small], check=False).returncode:
        pytest.skip("only root may mount a small disk")
    try:
        yield small
    finally:
        subprocess.run(["umount", small], check=True)


def fill(disk: Path) -> None:
    with (disk / "filler").open("wb", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(1 << 16))


def test_a_full_disk_is_an_error(small_disk: Path) -> None:
    with open_store(str(small_disk)) as store, pytest.raises(StoreError) as caught, store.create("x") as file:
        file.write(bytes(25 << 20))
    assert "cpkit backup prune" in caught.value.hint


@pytest.mark.parametrize("kind", ["directory", "sftp"])
def test_a_check_on_a_full_disk_leaves_the_backup_as_it_was(
    client: MemberClient, server: Sshd, small_disk: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_home(server.root / "home", monkeypatch)
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    location = str(small_disk) if kind == "directory" else f"sftp://127.0.0.1:{server.port}{small_disk}"
    passphrase = Passphrase("correct horse")
    with open_store(location) as store:
        manifest = take_backup(client, store, passphrase)
        fill(small_disk)
        before = {path.name: path.read_bytes() for path in small_disk.glob("prod-*")}
        with pytest.raises(StoreError):
            record_check(store, manifest, Verification(CREATED, "a test"))
        assert {path.name: path.read_bytes() for path in small_disk.glob("prod-*")} == before
        assert verify_backup(store, read_catalog(store).backups[0], passphrase).manifest == manifest
