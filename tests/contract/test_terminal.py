"""Text from nodes, the API and stores reaches the terminal and the report as text."""

import json
import subprocess
import sys
from io import StringIO
from pathlib import Path
from typing import Any

import pytest

from cpkit.cli.runs import runs_app
from cpkit.errors import CpkitError, visible
from cpkit.health.checks import judge
from cpkit.output.certs import certs_page
from cpkit.output.etcd import members_page
from cpkit.output.health import health_page
from cpkit.output.metrics import health_metrics
from cpkit.output.progress import TextView
from cpkit.output.terminal import Terminal
from cpkit.runs.history import find_run
from cpkit.runs.report import render_report
from cpkit.runs.run import open_run
from tests.contract.cli import invoke
from tests.unit.health_snapshots import snapshot_with

CLEARS, TITLES, REVERSES = "\x1b[2J", "\x1b]0;owned\x07", "\u202e"
HOSTILE = f"O=[/Acme] [red]:skull: {CLEARS}{TITLES}\x9b2J{REVERSES}"
SHOWN = r"O=[/Acme] [red]:skull: \u001b[2J\u001b]0;owned"
FREE_TEXT = {"subject", "issuer", "error", "hint", "version", "serial", "why", "kernel", "status"}


def poison(value: Any) -> None:
    """Put control characters and markup into every text that a node writes as it likes."""
    for key, child in value.items() if isinstance(value, dict) else enumerate(value):
        if key in FREE_TEXT and isinstance(child, str):
            value[key] = f"{child}{HOSTILE}"
        elif isinstance(child, dict | list):
            poison(child)


def assert_harmless(text: str) -> None:
    assert not [sequence for sequence in (CLEARS, TITLES, "\x07", "\x9b", REVERSES) if sequence in text]


def test_names_stay_readable_and_json_means_the_same() -> None:
    for name in ("Zoë Ångström", "李小龍", "شیرین\u200cگل", "👩\u200d🚀", "a\tb\nc"):
        assert visible(name) == name
    assert visible("\x1b\x7f\r\u202e\ud800") == r"\u001b\u007f\r\u202e\ud800"
    assert json.loads(visible(json.dumps(HOSTILE, ensure_ascii=False))) == HOSTILE


def test_tables_show_what_nodes_send_as_text() -> None:
    snapshot = snapshot_with(lambda raw: poison(raw["nodes"]), lambda raw: poison(raw["etcd"]["statuses"]))
    findings = judge(snapshot)
    out = StringIO()
    terminal = Terminal(file=out, width=4000, force_terminal=True)
    terminal.print(certs_page(snapshot, findings, width=4000, wide=True))
    assert SHOWN in out.getvalue()
    terminal.print(health_page(snapshot, findings, everything=True))
    terminal.print(members_page(snapshot, findings))
    assert_harmless(out.getvalue())
    assert_harmless(health_metrics(snapshot, findings))


def test_a_run_shows_what_nodes_send_as_text(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")  # as on a terminal
    diff = {"before": HOSTILE, "after": "", "before_header": HOSTILE}
    with TextView() as view:
        view.begin(HOSTILE)
        view.event({"event": "task", "role": "etcd", "name": HOSTILE})
        view.event({"event": "host", "host": "cp1", "state": "changed", "warnings": [HOSTILE], "diff": [diff]})
        view.status(HOSTILE)
        view.say(HOSTILE)
        view.end(HOSTILE, "failed", 1.0)
    told = capsys.readouterr().err
    assert f"cp1: {SHOWN}" in told
    assert_harmless(told)


@pytest.mark.usefixtures("state_home")
def test_an_earlier_run_and_its_report_show_text() -> None:
    with pytest.raises(CpkitError), open_run("prod", "upgrade") as run, run.step(HOSTILE):
        raise CpkitError(HOSTILE, node="cp1", hint=HOSTILE)
    shown = invoke(runs_app, "show").stdout
    assert shown.count(SHOWN) == 3
    page = render_report(find_run(""))
    assert SHOWN in page
    assert_harmless(shown + page)


def test_an_error_is_text(tmp_path: Path) -> None:
    folder = tmp_path / f"{CLEARS}[red]"
    folder.mkdir()
    (folder / "hosts.yml").write_text("all: 1\n")
    argv = [sys.executable, "-m", "cpkit", "inventory", "-i", str(folder)]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert r"\u001b[2J[red]" in done.stderr
    assert_harmless(done.stderr)
