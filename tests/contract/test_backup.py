"""Backups of a real etcd: contents, wrong keys, damage and interrupted streams."""

import hashlib
import json
import os
import signal
import subprocess
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pyrage
import pytest

from cpkit.backup.archive import BackupError, DamagedBackup, Manifest, NoSuchBackup, Object, Verification, WrongKey
from cpkit.backup.catalog import find_backup, read_catalog, record_check, write_manifest
from cpkit.backup.files import SNAPSHOT_DIGEST, unpack
from cpkit.backup.keys import (
    DecryptWith,
    EncryptWith,
    Identities,
    Passphrase,
    Recipients,
    decrypt,
    decryption_keys,
    encrypt,
    encryption_keys,
)
from cpkit.backup.store import open_store
from cpkit.backup.verify import read_snapshot, verify_backup
from cpkit.etcd.client import EtcdUnavailable, MemberClient
from tests.contract.backups import CREATED, PARTS, take_backup
from tests.contract.etcd_members import EtcdMember, etcd_binary, local_etcd, wait_for_quorum
from tests.contract.schema1_backups import encrypt_with_passphrase

IDENTITY, OTHER = pyrage.x25519.Identity.generate(), pyrage.x25519.Identity.generate()
KEY = Identities(f"# a comment\n{IDENTITY}\n", "backup.key")
KINDS: dict[str, tuple[EncryptWith, DecryptWith]] = {
    "recipients": (Recipients((str(IDENTITY.to_public()),)), KEY),
    "passphrase": (Passphrase("correct horse"), Passphrase("correct horse")),
    "none": (None, None),
}


@pytest.fixture(scope="module")
def client(client: MemberClient) -> MemberClient:
    for number in range(50):
        client.etcd3.put(f"/registry/pods/default/{number}", "x" * 10_000)
    for key in ("example.org/widgets/default/a", "services/specs/default/a", "services/endpoints/default/a", "health"):
        client.etcd3.put(f"/registry/{key}", "x")
    client.etcd3.put("elsewhere", "x")
    return client


@pytest.fixture(scope="module")
def stored(client: MemberClient, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Manifest]]:
    """A store with a backup of each kind."""
    folder = tmp_path_factory.mktemp("taken") / "store"
    with open_store(str(folder)) as store:
        return folder, {kind: take_backup(client, store, KINDS[kind][0], cluster=kind) for kind in KINDS}


@pytest.mark.parametrize("kind", KINDS)
def test_a_backup_is_listed_and_can_be_read(
    stored: tuple[Path, dict[str, Manifest]], client: MemberClient, tmp_path: Path, kind: str
) -> None:
    folder, manifests = stored
    with open_store(str(folder)) as store:
        assert read_catalog(store, kind).backups == (manifests[kind],)
        backup = verify_backup(store, find_backup(store, "latest", kind), KINDS[kind][1])
        snapshot = b"".join(read_snapshot(store, manifests[kind], KINDS[kind][1]))
    assert backup.files == PARTS
    assert backup.snapshot.size == len(snapshot)
    assert backup.manifest.encryption == kind
    assert backup.manifest.revision == client.status().revision
    assert backup.manifest.resources == {
        "example.org/widgets": 1,
        "health": 1,
        "pods": 50,
        "services/endpoints": 1,
        "services/specs": 1,
        "(not of Kubernetes)": 1,
    }
    assert {path.stat().st_mode & 0o777 for path in folder.iterdir()} == {0o600}
    (tmp_path / "snapshot.db").write_bytes(snapshot)
    argv = [str(etcd_binary().with_name("etcdutl")), "snapshot", "status", str(tmp_path / "snapshot.db"), "-w", "json"]
    status = json.loads(subprocess.run(argv, check=True, capture_output=True).stdout)
    assert status["revision"] == backup.manifest.revision


def test_a_snapshot_that_somebody_else_has_encrypted_to_the_same_key_is_refused(
    client: MemberClient, tmp_path: Path
) -> None:
    with open_store(str(tmp_path / "store")) as store:
        manifest = take_backup(client, store, KINDS["recipients"][0])
        forged = pyrage.encrypt(b"of somebody else", [IDENTITY.to_public()])
        name = next(iter(manifest.objects))
        (tmp_path / "store" / name).write_bytes(forged)
        write_manifest(store, replace(manifest, snapshot=Object(len(forged), hashlib.sha256(forged).hexdigest())))
        with pytest.raises(DamagedBackup, match="does not belong to this backup"):
            verify_backup(store, find_backup(store, manifest.name), KINDS["recipients"][1])


def test_age_and_tar_open_it_without_cpkit(stored: tuple[Path, dict[str, Manifest]]) -> None:
    folder, manifests = stored
    for kind, key in (("recipients", str(IDENTITY)), ("passphrase", "")):
        encrypted = manifests[kind].identity.encode()
        text = key or pyrage.passphrase.decrypt(encrypted, "correct horse").decode()
        data = (folder / f"{manifests[kind].name}.tar.age").read_bytes()
        files = unpack(pyrage.decrypt(data, [pyrage.x25519.Identity.from_str(text)]))
        assert files.pop(SNAPSHOT_DIGEST).decode() == manifests[kind].snapshot.sha256
        assert files == PARTS


@pytest.mark.parametrize(
    ("kind", "key", "error"),
    [
        ("recipients", None, "encrypted to age1"),
        ("recipients", Passphrase("correct horse"), "encrypted to age1"),
        ("recipients", Identities(str(OTHER), "other.key"), "does not decrypt"),
        ("passphrase", KEY, "encrypted with a passphrase"),
        ("passphrase", Passphrase("wrong horse"), "does not decrypt"),
    ],
)
def test_a_wrong_key_is_named(
    stored: tuple[Path, dict[str, Manifest]], kind: str, key: DecryptWith, error: str
) -> None:
    with open_store(str(stored[0])) as store, pytest.raises(WrongKey, match=error):
        verify_backup(store, stored[1][kind], key)


def test_a_passphrase_is_used_as_it_was_typed(stored: tuple[Path, dict[str, Manifest]]) -> None:
    for text in ("m²", "e\N{COMBINING ACUTE ACCENT}", "½"):
        _, identity = encryption_keys(Passphrase(text))
        assert decryption_keys(replace(stored[1]["passphrase"], identity=identity), Passphrase(text))


def test_a_passphrase_from_a_faster_machine_is_accepted_up_to_the_limit_of_age(
    stored: tuple[Path, dict[str, Manifest]],
) -> None:
    manifest = stored[1]["passphrase"]

    def keys(work: int, said: int) -> Any:
        data = encrypt_with_passphrase(str(IDENTITY).encode(), b"correct horse", work).replace(
            b" %d\n" % work, b" %d\n" % said, 1
        )
        armored = f"-----BEGIN AGE ENCRYPTED FILE-----\n{b64encode(data).decode()}\n-----END AGE ENCRYPTED FILE-----\n"
        return decryption_keys(replace(manifest, identity=armored), Passphrase("correct horse"))

    assert [str(key) for key in keys(20, 20)] == [str(IDENTITY)]
    with pytest.raises(DamagedBackup, match=r"2\^23 scrypt rounds"):
        keys(10, 23)


@pytest.mark.parametrize("kind", ["recipients", "none"])
@pytest.mark.parametrize("ending", ["db", "tar"])
@pytest.mark.parametrize(
    "damage",
    [
        lambda _: b"",
        lambda data: data[: len(data) // 2],
        lambda data: data[:-1],
        lambda data: data + b"x",
        lambda data: data[:5000] + bytes([data[5000] ^ 1]) + data[5001:],
    ],
    ids=["empty", "half", "cut", "longer", "flipped"],
)
def test_a_damaged_object_is_refused(
    stored: tuple[Path, dict[str, Manifest]], kind: str, ending: str, damage: Callable[[bytes], bytes]
) -> None:
    folder, manifests = stored
    path = next(folder.glob(f"{manifests[kind].name}.{ending}*"))
    whole = path.read_bytes()
    path.write_bytes(damage(whole))
    try:
        with open_store(str(folder)) as store, pytest.raises(DamagedBackup):
            verify_backup(store, manifests[kind], KINDS[kind][1])
    finally:
        path.write_bytes(whole)


def test_a_damaged_snapshot_is_refused_even_if_its_manifest_matches(client: MemberClient, tmp_path: Path) -> None:
    def flip(chunks: Iterable[bytes]) -> Iterator[bytes]:
        for number, chunk in enumerate(chunks):
            yield chunk if number else chunk[:-1] + bytes([chunk[-1] ^ 1])

    with open_store(str(tmp_path)) as store:
        manifest = take_backup(client, store, None, tamper=flip)
        with pytest.raises(DamagedBackup, match="does not match the SHA-256"):
            verify_backup(store, manifest, None)


@pytest.mark.parametrize(
    "change",
    [
        {"nodes": {"--all": "10.0.0.1"}},
        {"nodes": {"cp1": "$(reboot)"}},
        {"source": {"node": "-x"}},
        {"cluster": "../prod"},
        {"endpoint": "10.0.0.1:6443 --token=x"},
    ],
    ids=str,
)
def test_a_manifest_names_nothing_that_an_inventory_may_not(
    client: MemberClient, tmp_path: Path, change: dict[str, Any]
) -> None:
    with open_store(str(tmp_path)) as store:
        manifest = take_backup(client, store, None)
        path = tmp_path / f"{manifest.name}.json"
        written = json.loads(path.read_text())
        for name, value in change.items():
            written[name] = written[name] | value if name == "source" else value
        path.write_text(json.dumps(written))
        with pytest.raises(DamagedBackup, match="is invalid"):
            find_backup(store, manifest.name)


def test_what_is_too_large_or_no_plain_file_is_refused_at_once(client: MemberClient, tmp_path: Path) -> None:
    with open_store(str(tmp_path)) as store:
        manifest = take_backup(client, store, None)
        (tmp_path / f"{manifest.name}.db").open("ab").write(bytes(1 << 20))
        with pytest.raises(DamagedBackup, match="has more than"):
            verify_backup(store, manifest, None)
        many = replace(manifest, files=replace(manifest.files, size=65 << 20))
        with pytest.raises(DamagedBackup, match="exceeds the limit of 64 MiB"):
            verify_backup(store, many, None)
        with (tmp_path / f"{manifest.name}.json").open("ab") as file:
            file.truncate(150 << 20)
        with pytest.raises(DamagedBackup, match="is larger than 4 MiB"):
            find_backup(store, manifest.name)


def test_an_archive_of_keys_has_plain_files_alone(tmp_path: Path) -> None:
    with (tmp_path / "large").open("wb") as file:
        file.truncate(200 << 20)
    (tmp_path / "link").symlink_to("large")
    for name in ("large", "link"):
        subprocess.run(["tar", "--create", "--sparse", "--file=x.tar", name], cwd=tmp_path, check=True)
        assert (tmp_path / "x.tar").stat().st_size < 20_000
        with pytest.raises(DamagedBackup, match="not a regular file"):
            unpack((tmp_path / "x.tar").read_bytes())


def test_a_manifest_with_checks_of_earlier_versions_opens(client: MemberClient, tmp_path: Path) -> None:
    early, late = (Verification(CREATED + timedelta(days=days), "somebody\x1b[2J") for days in (1, 2))
    with open_store(str(tmp_path)) as store:
        manifest = take_backup(client, store, None)
        write_manifest(store, replace(manifest, verified=late, proven=early))
        located = find_backup(store, manifest.name)
        assert (located.verified, located.proven) == (
            replace(late, by="somebody [2J"),
            replace(early, by="somebody [2J"),
        )
        record_check(store, located, Verification(CREATED + timedelta(days=3), "me"))
        located = find_backup(store, manifest.name)
        assert located.verified == Verification(CREATED + timedelta(days=3), "me")
        assert located.proven == replace(early, by="somebody [2J")
        (tmp_path / f"{manifest.name}.checks").write_text("{")
        assert find_backup(store, manifest.name).proven == replace(early, by="somebody [2J")


def test_incomplete_and_broken_backups_are_not_listed(client: MemberClient, tmp_path: Path) -> None:
    with open_store(str(tmp_path)) as store:
        with pytest.raises(NoSuchBackup, match=r"no backups.* found"):
            find_backup(store, "latest")
        with pytest.raises(NoSuchBackup, match="not a backup name"):
            find_backup(store, "../etc/passwd")
        manifest = take_backup(client, store, None)
        assert find_backup(store, f"{manifest.name}.db") == manifest
        with pytest.raises(BackupError, match="already exists"):
            take_backup(client, store, None)
        write_manifest(store, replace(manifest, snapshot=replace(manifest.snapshot, size=1)))
        assert read_catalog(store).backups == ()
        assert len(read_catalog(store).broken) == 1
        (tmp_path / f"{manifest.name}.json").write_text("{}")
        assert "is invalid" in read_catalog(store).broken[0]
        (tmp_path / f"{manifest.name}.json").unlink()
        assert read_catalog(store).leftovers == (f"{manifest.name}.db", f"{manifest.name}.tar")
        with pytest.raises(NoSuchBackup, match="interrupted"):
            find_backup(store, manifest.name)


@pytest.fixture(scope="module")
def large(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[EtcdMember, MemberClient]]:
    """A member with more data than fits into buffers."""
    with local_etcd(etcd_binary(), tmp_path_factory.mktemp("large")) as local:
        local.add_peer("cp1")
        member = local.start("cp1")
        wait_for_quorum(member)
        with member.client(timeout=20) as client:
            for number in range(30):
                client.etcd3.put(f"/registry/secrets/default/{number}", "x" * 1_000_000)
            yield member, client


def test_an_interrupted_stream_leaves_nothing_behind(large: tuple[EtcdMember, MemberClient], tmp_path: Path) -> None:
    member, client = large

    def after_first_chunk(then: Callable[[], object]) -> Callable[[Iterable[bytes]], Iterator[bytes]]:
        def tamper(chunks: Iterable[bytes]) -> Iterator[bytes]:
            for number, chunk in enumerate(chunks):
                yield chunk
                if not number:
                    then()

        return tamper

    def interrupt() -> None:
        os.kill(os.getpid(), signal.SIGINT)

    with open_store(str(tmp_path)) as store:
        with pytest.raises(KeyboardInterrupt):
            take_backup(client, store, KINDS["recipients"][0], tamper=after_first_chunk(interrupt))
        with pytest.raises(EtcdUnavailable):
            take_backup(client, store, KINDS["recipients"][0], tamper=after_first_chunk(member.stop))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("cause", [KeyboardInterrupt(), OSError(28, "No space left on device")])
@pytest.mark.parametrize("size", [100, 1 << 20])  # of the first, the only write is the last
def test_a_failed_write_during_encryption_is_reported_with_its_cause(
    tmp_path: Path, cause: BaseException, size: int
) -> None:
    class Full:
        def write(self, _: bytes, /) -> None:
            raise cause

    (tmp_path / "plain").write_bytes(bytes(size))
    with (tmp_path / "plain").open("rb") as source, pytest.raises(type(cause)):
        encrypt(source, Full(), [IDENTITY.to_public()])
    (tmp_path / "encrypted").write_bytes(pyrage.encrypt(bytes(size), [IDENTITY.to_public()]))
    with (tmp_path / "encrypted").open("rb") as source, pytest.raises(type(cause)):
        decrypt(source, Full(), [IDENTITY], "it")


def test_an_ssh_key_decrypts_too(client: MemberClient, tmp_path: Path) -> None:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    with open_store(str(tmp_path / "store")) as store:
        manifest = take_backup(client, store, Recipients(((tmp_path / "key.pub").read_text().strip(),)))
        assert verify_backup(store, manifest, Identities((tmp_path / "key").read_text(), "key")).files == PARTS
