"""Send a snapshot from the store to a node: the receiver, damaged data, and how keys are passed on."""

import hashlib
import json
import os
import runpy
import stat
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cpkit.backup.keys import DecryptWith, Identities, Passphrase, key_from_texts, key_to_texts
from cpkit.errors import CpkitError
from cpkit.processes import read_secrets, secrets_descriptor

PLUGIN = Path(__file__).parents[2] / "playbooks" / "plugins" / "action" / "cpkit_snapshot.py"
RECEIVE = runpy.run_path(str(PLUGIN))["RECEIVE"]


def snapshot() -> bytes:
    return Random(0).randbytes(100_000)


def flip_bit(data: bytes, offset: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


def receive(folder: Path, data: bytes, data_sent: bytes | None = None, command: str = "receive") -> Any:
    """Run the receiver as a node would; None when it refuses."""
    sha256 = hashlib.sha256(data).hexdigest()
    arguments = [sys.executable, "-IS", "-c", RECEIVE, str(folder), sha256, str(len(data)), command]
    done = subprocess.run(arguments, input=data if data_sent is None else data_sent, capture_output=True, check=False)
    return json.loads(done.stdout) if done.returncode == 0 else done.stderr.decode().strip().splitlines()[-1]


def files(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def test_a_received_snapshot_is_for_its_owner_alone(tmp_path: Path) -> None:
    data, folder = snapshot(), tmp_path / "restore"
    assert receive(folder, data, command="look") == {"present": False}
    assert not folder.exists()
    assert receive(folder, data) == {"present": True}
    path = folder / f"{hashlib.sha256(data).hexdigest()}.db"
    assert path.read_bytes() == data
    assert (stat.S_IMODE(folder.stat().st_mode), stat.S_IMODE(path.stat().st_mode)) == (0o700, 0o600)
    assert receive(folder, data, command="look") == {"present": True}


def test_a_snapshot_that_has_changed_since_is_sent_again(tmp_path: Path) -> None:
    data = snapshot()
    receive(tmp_path, data)
    path = next(tmp_path.iterdir())
    path.write_bytes(flip_bit(data, 500))
    assert receive(tmp_path, data, command="look") == {"present": False}
    assert receive(tmp_path, data) == {"present": True}
    assert path.read_bytes() == data


def test_a_link_is_not_followed(tmp_path: Path) -> None:
    data = snapshot()
    elsewhere = tmp_path / "elsewhere"
    elsewhere.write_bytes(data)
    folder = tmp_path / "restore"
    folder.mkdir()
    path = folder / f"{hashlib.sha256(data).hexdigest()}.db"
    path.symlink_to(elsewhere)
    assert receive(folder, data, command="look") == {"present": False}
    receive(folder, data)
    assert not path.is_symlink()


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: data[:-1], "99999 of 100000 bytes"),
        (lambda _: b"", "0 of 100000 bytes"),
        (lambda data: data + b"x", "100001 of 100000 bytes"),
        (lambda data: flip_bit(data, 5), "SHA-256 does not match"),
    ],
    ids=["cut", "empty", "longer", "flipped"],
)
def test_damaged_data_leaves_no_file(tmp_path: Path, damage: Any, message: str) -> None:
    data = snapshot()
    assert message in receive(tmp_path, data, damage(data))
    assert files(tmp_path) == []


def test_files_of_earlier_runs_are_removed(tmp_path: Path) -> None:
    data = snapshot()
    for name in ("other.db", ".part-killed"):
        (tmp_path / name).write_bytes(b"secret")
    receive(tmp_path, data)
    assert files(tmp_path) == [f"{hashlib.sha256(data).hexdigest()}.db"]


@pytest.mark.parametrize("key", [Passphrase("correct horse"), Identities("AGE-SECRET-KEY-1\n", "key"), None])
def test_a_key_is_passed_to_other_processes_in_memory(key: DecryptWith) -> None:
    script = "import sys; from cpkit.processes import read_secrets; print(sorted(read_secrets(int(sys.argv[1]))))"
    with secrets_descriptor(key_to_texts(key)) as descriptor:
        assert str(Path(f"/proc/self/fd/{descriptor}").readlink()).startswith("/memfd:")
        assert key_from_texts(read_secrets(descriptor)) == key
        arguments = [sys.executable, "-c", script, str(descriptor)]
        other = subprocess.run(arguments, pass_fds=(descriptor,), capture_output=True, text=True, check=True)
        assert other.stdout.strip() == str(sorted(key_to_texts(key)))
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)
    with Path(os.devnull).open() as nothing, pytest.raises(CpkitError):
        read_secrets(nothing.fileno())
