"""What commands, options and variables were called in earlier releases works, or says what to do instead."""

from pathlib import Path

import pytest

from cpkit import compat
from cpkit.cli.app import app
from cpkit.errors import Exit, UsageError
from cpkit.inventory.load import load_inventory
from tests.contract.cli import invoke

EXAMPLE = Path(__file__).parents[2] / "inventories" / "example"


@pytest.mark.parametrize(
    ("given", "today"),
    [
        ("backup list --from /srv --all", "backup list --store /srv --all"),
        ("backup list --from=/srv", "backup list --store=/srv"),
        ("restore etcd --backup latest -i prod", "restore etcd -i prod latest"),
        ("restore etcd x --map a=b,c=d --from /srv", "restore etcd x --other-machines --store /srv"),
        ("gate --node cp1 before --despite load", "gate before --ignore load cp1"),
        ("gate before --node=cp1", "gate before cp1"),
        ("upgrade plan --to 1.37 --etcd 3.6.16", "upgrade plan --to 1.37 --etcd-version 3.6.16"),
        ("etcd status -i prod", "etcd members -i prod"),
        ("certs -w", "certs --wide"),
        ("bootstrap -i text -o text", "bootstrap -i text -o table"),
        ("bootstrap --output=text", "bootstrap --output=table"),
        ("backup show get --store diff", "backup show get --store diff"),
        ("", ""),
    ],
)
def test_earlier_names_are_turned_into_those_of_today(given: str, today: str) -> None:
    assert compat.translate(given.split()) == today.split()


def test_an_earlier_option_works(tmp_path: Path) -> None:
    assert "No backups found" in invoke(app, "backup", "list", "--from", str(tmp_path)).stdout


@pytest.mark.parametrize(
    ("command", "instead"),
    [
        ("resume -i prod", "run the interrupted command again"),
        ("backup stream -i prod", "Take backups more often"),
        ("restore etcd -i prod --to-revision 7", "cpkit restore etcd BACKUP"),
        ("rotate-certs schedule", "from cron"),
    ],
)
def test_what_is_gone_says_what_to_do_instead(command: str, instead: str) -> None:
    with pytest.raises(UsageError, match="no longer exists") as raised:
        invoke(app, *command.split())
    assert instead in raised.value.hint
    assert raised.value.code == Exit.USAGE


def test_variables_of_schedules_are_accepted_with_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "hosts.yml").write_text((EXAMPLE / "hosts.yml").read_text())
    (tmp_path / "group_vars").mkdir()
    settings = (EXAMPLE / "group_vars/all.yml").read_text()
    lines = "".join(f"{name}: ''\n" for name in compat.VARIABLES)
    (tmp_path / "group_vars/all.yml").write_text(f"{settings}\n{lines}")
    assert len(compat.VARIABLES) == 9
    load_inventory(tmp_path)
    load_inventory(tmp_path)
    warnings = capsys.readouterr().err
    assert [warnings.count(f"{name} is ignored") for name in compat.VARIABLES] == [1] * 9
