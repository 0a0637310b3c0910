"""The agent reports the state of a node's keys, and never the keys themselves."""

import base64
import json
from pathlib import Path
from random import Random

import pytest

from cpkit.pki.certificates import PrivateKey, key_to_pem, new_key, public_to_pem
from cpkit.pki.encryption_config import encryption_configuration
from cpkit.snapshot.agent import pki
from cpkit.snapshot.agent.pki import embedded


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(pki, "CONFIG", str(tmp_path))
    monkeypatch.setattr(pki, "PKI", str(tmp_path))
    return tmp_path


@pytest.fixture(scope="module", params=["ecdsa-p256", "rsa-2048"])
def keys(request: pytest.FixtureRequest) -> tuple[PrivateKey, PrivateKey]:
    return new_key(request.param), new_key(request.param)


@pytest.mark.parametrize("state", ["match", "mismatch", "absent"])
def test_the_service_account_key_is_compared_with_its_public_half(
    folder: Path, keys: tuple[PrivateKey, PrivateKey], state: str
) -> None:
    key, other = keys
    (folder / "sa.pub").write_text(public_to_pem(key))
    if state != "absent":
        (folder / "sa.key").write_text(key_to_pem(key if state == "match" else other))
    reported = pki.keys()[f"{folder}/sa.key"]
    assert reported["state"] == state
    assert reported["fingerprint"]


def test_encryption_keys_are_distinguished_without_being_revealed(folder: Path) -> None:
    secret = base64.b64encode(Random(0).randbytes(32)).decode()
    (folder / "encryption.yaml").write_text(encryption_configuration(secret))
    keys = pki.keys()
    assert list(keys) == [f"{folder}/encryption.yaml#key1"]
    assert secret[:8] not in json.dumps(keys)
    (folder / "encryption.yaml").write_text(encryption_configuration(base64.b64encode(b"0" * 32).decode()))
    assert pki.keys() != keys


def test_of_two_encryption_keys_with_one_name_the_first_is_reported(folder: Path) -> None:
    text = encryption_configuration("b2xk")
    (folder / "encryption.yaml").write_text(text)
    keys = pki.keys()
    other = "      - aescbc:\n          keys:\n            - name: key1\n              secret: b3RoZXI=\n"
    (folder / "encryption.yaml").write_text(text.replace("      - identity", f"{other}      - identity"))
    assert pki.keys() == keys


def test_embedded_credentials_of_a_kubeconfig_are_read_and_named_files_are_not(folder: Path) -> None:
    parts = {"certificate-authority": b"ca", "client-certificate": b"crt", "client-key": b"key"}
    lines = [f"    {name}-data: {base64.b64encode(value).decode()}" for name, value in parts.items()]
    (folder / "admin.conf").write_text("\n".join(["clusters:", *lines]))
    assert embedded(f"{folder}/admin.conf") == parts
    (folder / "admin.conf").write_text("    client-certificate: /a/file.crt\n")
    assert set(embedded(f"{folder}/admin.conf").values()) == {b""}
