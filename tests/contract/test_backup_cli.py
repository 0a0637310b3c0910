import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from typer.testing import Result

from cpkit.backup.archive import Manifest, NoSuchBackup, Verification, now
from cpkit.backup.catalog import write_manifest
from cpkit.backup.keys import Identities, Passphrase, Recipients, make_identity, publics, read_identities
from cpkit.backup.store import open_store
from cpkit.cli.backup import backup_app
from cpkit.cli.backup_options import decryption_wanted, encryption_wanted
from cpkit.errors import CpkitError, Exit, UsageError
from cpkit.etcd.client import MemberClient
from cpkit.output.backup import format_age, format_size
from tests.contract.backups import take_backup
from tests.contract.cli import invoke
from tests.unit.manifests import make_manifest

RECIPIENT = "age1c5pxfq5evhgrn70sejxxvskwk52wvwtgdw923sfrvazqeallma3qx7y0p5"


@pytest.fixture(autouse=True)
def no_inventory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CPKIT_INVENTORY", raising=False)


def run(*words: str) -> Result:
    return invoke(backup_app, *words)


def add_backup(
    folder: Path, *, days: float, proven: bool = False, cluster: str = "prod", endpoint: str = ""
) -> Manifest:
    """Store a verified backup, which a drill has restored if it is `proven`."""
    created, revision = now() - timedelta(days=days), int(1000 - days)
    proof = Verification(created, "somebody") if proven else None
    manifest = make_manifest(created, revision, cluster=cluster, proven=proof, endpoint=endpoint)
    folder.mkdir(exist_ok=True)
    for name, content in manifest.objects.items():
        (folder / name).write_bytes(bytes(content.size))
    with open_store(str(folder)) as store:
        write_manifest(store, manifest)
    return manifest


def test_a_new_key_is_readable_by_its_owner_alone_and_replaces_no_file(tmp_path: Path) -> None:
    file = tmp_path / "backup.key"
    recipient = run("key", str(file)).stdout.strip()
    assert file.stat().st_mode & 0o777 == 0o600
    assert recipient.startswith("age1")
    assert publics(read_identities(file)) == (recipient,)
    key = file.read_text()
    with pytest.raises(UsageError, match="already exists"):
        run("key", str(file))
    (tmp_path / "link").symlink_to(tmp_path / "nowhere")
    with pytest.raises(CpkitError):
        run("key", str(tmp_path / "link"))
    assert file.read_text() == key


def test_list_shows_the_newest_first_and_names_incomplete_uploads(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    assert "No backups found" in run("list", "--store", str(tmp_path / "store")).stdout
    older, newer = add_backup(tmp_path / "store", days=3, proven=True), add_backup(tmp_path / "store", days=0)
    (tmp_path / "store" / "prod-20310101T000000Z-r1.db").write_bytes(b"half")
    (tmp_path / "store" / "notes.txt").write_text("of somebody else")
    printed = run("list", "--store", str(tmp_path / "store")).stdout
    assert printed.index(newer.name) < printed.index(older.name)
    assert printed.count("3 d") == 3  # its age, verified, and drilled
    assert "incomplete: prod-20310101T000000Z-r1.db" in printed
    assert "notes" not in printed
    listed = json.loads(run("list", "--store", str(tmp_path / "store"), "-o", "json").stdout)
    assert [backup["revision"] for backup in listed["backups"]] == [1000, 997]
    shown = json.loads(run("show", "latest", "--store", str(tmp_path / "store"), "-o", "json").stdout)
    assert shown == listed["backups"][0]
    assert older.name in run("show", older.name, "--store", str(tmp_path / "store")).stdout


def test_prune_needs_a_rule_and_a_confirmation(tmp_path: Path) -> None:
    store = tmp_path / "store"
    backups = [add_backup(store, days=days, proven=days >= 5) for days in (0, 1, 5, 9)]
    with pytest.raises(UsageError, match="no retention rule"):
        run("prune", "--store", str(store), "--yes")
    assert "delete" in run("prune", "--store", str(store), "--keep-last", "1", "--dry-run").stdout
    with pytest.raises(UsageError, match="confirm"):
        run("prune", "--store", str(store), "--keep-last", "1")
    assert len(list(store.iterdir())) == 12
    run("prune", "--store", str(store), "--keep-last", "1", "--yes")
    assert {path.name.partition(".")[0] for path in store.iterdir()} == {backups[0].name, backups[2].name}


def test_two_clusters_of_one_name_do_not_prune_each_other(tmp_path: Path) -> None:
    backups = [add_backup(tmp_path, days=days, endpoint=f"10.0.0.{days}:6443") for days in (1, 2)]
    run("prune", "--store", str(tmp_path), "--keep-last", "1", "--yes")
    assert {path.name.partition(".")[0] for path in tmp_path.iterdir()} == {backup.name for backup in backups}


def test_the_latest_backup_is_deleted_only_by_its_name(tmp_path: Path) -> None:
    backup = add_backup(tmp_path, days=0)
    with pytest.raises(UsageError, match="cannot delete `latest`"):
        run("delete", "latest", "--store", str(tmp_path), "--yes")
    run("delete", backup.name, "--store", str(tmp_path), "--yes")
    assert not list(tmp_path.iterdir())


def test_prune_applies_its_rules_to_each_cluster(tmp_path: Path) -> None:
    backups = [
        add_backup(tmp_path, days=days, cluster=name) for name, days in (("prod", 0), ("prod", 1), ("staging", 2))
    ]
    run("prune", "--store", str(tmp_path), "--keep-last", "1", "--yes")
    assert {path.name.partition(".")[0] for path in tmp_path.iterdir()} == {backups[0].name, backups[2].name}


def test_a_backup_in_clear_is_refused_where_a_key_is_given(client: MemberClient, tmp_path: Path) -> None:
    key, location = tmp_path / "key", str(tmp_path / "store")
    recipient = make_identity(key)
    with open_store(location) as store:
        sealed = take_backup(client, store, Recipients((recipient,)), age=timedelta(days=1))
        planted = take_backup(client, store, None)
    opening = ("--store", location, "--identity", str(key))
    with pytest.raises(UsageError, match="not encrypted, so anyone could have written it"):
        run("open", "latest", *opening)
    assert run("verify", "latest", *opening).exit_code == Exit.USAGE
    result = run("verify", "--all", *opening, "-o", "json")
    assert {backup["name"]: backup["sound"] for backup in json.loads(result.stdout)} == {
        sealed.name: True,
        planted.name: False,
    }
    accepted = run("verify", "latest", *opening, "--allow-unencrypted")
    assert accepted.exit_code == Exit.OK
    assert "anyone could have written it" in accepted.stdout


def test_a_store_without_a_backup_does_not_pass_for_verified(tmp_path: Path) -> None:
    with pytest.raises(NoSuchBackup, match="no backups found"):
        run("verify", "--all", "--store", str(tmp_path))


def test_the_store_and_the_backup_must_be_named() -> None:
    for words in (["list"], ["show", "latest"], ["verify", "latest"], ["prune", "--keep-last", "1"]):
        with pytest.raises(UsageError, match="no backup location"):
            run(*words)
    for words in (["verify"], ["verify", "latest", "--all"]):
        with pytest.raises(UsageError, match="either a backup name or --all"):
            run(*words, "--store", "/nowhere")


def test_options_for_encryption_override_the_inventory(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text(f"# somebody\n{RECIPIENT}\n\n{RECIPIENT}\n")

    def chosen(configured: tuple[str, ...] = (), **options: Any) -> object:
        return encryption_wanted(configured, **options)

    other = make_identity(tmp_path / "other.key")
    assert (
        chosen((RECIPIENT,))
        == chosen(recipients_file=file)
        == chosen(recipient=[RECIPIENT])
        == Recipients((RECIPIENT,))
    )
    assert chosen((RECIPIENT,), recipient=[other]) == Recipients((other,))
    assert chosen((RECIPIENT,), no_encrypt=True) is None
    (tmp_path / "words").write_text("correct horse\nanother line\n")
    assert chosen(passphrase_file=tmp_path / "words") == Passphrase("correct horse")
    for wrong in (
        {},
        {"recipient": [RECIPIENT], "no_encrypt": True},
        {"passphrase_file": tmp_path / "words", "no_encrypt": True},
        {"recipient": ["age1x"]},
        {"recipient": [(tmp_path / "other.key").read_text().splitlines()[1]]},
        {"recipients_file": tmp_path / "missing"},
        {"passphrase_file": tmp_path / "other.key", "recipient": [RECIPIENT]},
    ):
        with pytest.raises(UsageError) as caught:
            chosen(**wrong)
        assert "SECRET-KEY" not in str(caught.value)
    (tmp_path / "empty").write_text("\n")
    with pytest.raises(UsageError, match="no passphrase"):
        chosen(passphrase_file=tmp_path / "empty")


def test_the_decryption_key_is_chosen_by_options(tmp_path: Path) -> None:
    make_identity(tmp_path / "key")
    assert isinstance(decryption_wanted((), tmp_path / "key", None), Identities)
    (tmp_path / "words").write_text("correct horse\n")
    assert decryption_wanted((), None, tmp_path / "words") == Passphrase("correct horse")
    assert decryption_wanted((), None, None) is None
    for identity in (tmp_path / "words", tmp_path / "missing"):
        with pytest.raises(UsageError):
            decryption_wanted((), identity, None)
    with pytest.raises(UsageError, match="mutually exclusive"):
        decryption_wanted((), tmp_path / "key", tmp_path / "words")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_key_files_are_read_as_windows_saves_them(tmp_path: Path, encoding: str) -> None:
    recipient = make_identity(tmp_path / "key")
    (tmp_path / "saved").write_text((tmp_path / "key").read_text().replace("\n", "\r\n"), encoding=encoding, newline="")
    assert publics(read_identities(tmp_path / "saved")) == (recipient,)


def test_keys_and_passphrases_are_not_printed(tmp_path: Path) -> None:
    make_identity(tmp_path / "key")
    identity = read_identities(tmp_path / "key")
    assert "SECRET" not in repr(identity)
    assert "horse" not in repr(Passphrase("correct horse"))


def test_sizes_and_ages_have_fitting_units() -> None:
    assert [format_size(count) for count in (5, 99_999, 100_000, 276_000_000)] == [
        "5 B",
        "99999 B",
        "0.1 MB",
        "276.0 MB",
    ]
    ages = [format_age(now() - timedelta(seconds=seconds)) for seconds in (5, 200, 90_00, 200_000)]
    assert [text.split()[1] for text in ages] == ["s", "min", "h", "d"]
    assert format_age(now() + timedelta(days=1)) == "in the future"
