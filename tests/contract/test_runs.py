"""Recorded runs: their outcome, how they are found, the report page and `cpkit runs`."""

import json
import xml.etree.ElementTree as ET
from collections.abc import Callable
from dataclasses import asdict
from html.parser import HTMLParser
from pathlib import Path

import pytest
from typer.testing import CliRunner

from cpkit.availability import Availability, Followed, Requests, Series
from cpkit.change.frame import open_change
from cpkit.cli.runs import runs_app
from cpkit.errors import CpkitError, Interrupted, UsageError
from cpkit.inventory.load import load_inventory
from cpkit.output.progress import TextView
from cpkit.runs.history import RunRecord, find_run, list_runs, read_run
from cpkit.runs.report import PAGE, render_report
from cpkit.runs.run import Run, open_run
from tests.contract.cli import invoke

SVG = "{http://www.w3.org/2000/svg}"


pytestmark = pytest.mark.usefixtures("state_home")


def record_run(
    operation: str = "upgrade", cluster: str = "prod", action: Callable[[Run], None] = lambda _: None
) -> RunRecord:
    with open_run(cluster, operation) as run:
        action(run)
    record = read_run(run.directory)
    assert record is not None
    return record


def record_upgrade(run: Run) -> None:
    """Record an upgrade: two turns, a leader that changes, and a node that is unavailable during its turn."""
    run.write("leader", node="cp2", term=2)
    for node in ("cp1", "cp2"):
        with run.step(f"Upgrade etcd on {node}", nodes=[node], kind="Upgrade etcd"):
            run.write("host", host=node, task="Install etcd", state="changed")
            run.write("host", host="cp3", task="Check", state="ok")
    run.write("leader", node="cp1", term=3)
    run.write("leader", node="cp1", term=3)  # by the next pass
    endpoint = Series(run.started, (2, 2), (0, 1), (0, 0), (5.0, 5.0), (5.0, 5.0))
    direct = Series(run.started, (2, 2), (0, 0), (2, 1), (None, 4.0), (None, 4.0))
    nodes = {"cp1": Availability(4, 0, 3, series=direct), "cp3": Availability(2, 2, reached=False, series=Series(0.0))}
    reused, followed = Requests(7), Followed(9, 2, 0, 0.31)
    availability = Availability(4, 1, longest_gap=0.25, series=endpoint, nodes=nodes, kept=reused, followed=followed)
    run.report(availability=asdict(availability), command="ansible-playbook upgrade.yml")


def fail_with(error: BaseException) -> Callable[[Run], None]:
    def action(run: Run) -> None:
        with run.step("Upgrade etcd on cp1"):
            raise error

    return action


def failed_run(error: BaseException) -> RunRecord:
    with pytest.raises(type(error)):
        record_run(action=fail_with(error))
    return list_runs("prod")[0]


def test_a_finished_run_has_its_turns_changes_and_the_apis_availability() -> None:
    record = record_run(action=record_upgrade)
    assert (record.outcome, record.reason, record.operation, record.cluster) == ("done", "", "upgrade", "prod")
    assert [(turn.node, turn.kind, turn.outcome) for turn in record.turns] == [
        ("cp1", "Upgrade etcd", "done"),
        ("cp2", "Upgrade etcd", "done"),
    ]
    assert record.changed == {"cp1": 1, "cp2": 1}
    assert [leader.node for leader in record.leaders] == ["cp2", "cp1"]
    assert (record.availability["failed"], record.availability["nodes"]["cp1"]["away"]) == (1, 3)


@pytest.mark.parametrize(
    ("error", "outcome", "reason"),
    [
        (CpkitError("disk is full", node="cp1", hint="Make room."), "failed", "cp1: disk is full"),
        (Interrupted("stopped before cp2", hint="Continue."), "interrupted", "stopped before cp2"),
        (KeyboardInterrupt(), "interrupted", ""),
        (RuntimeError("broken"), "failed", "RuntimeError: broken"),
    ],
)
def test_an_unfinished_run_has_its_reason(error: BaseException, outcome: str, reason: str) -> None:
    record = failed_run(error)
    assert (record.outcome, record.reason) == (outcome, reason)
    assert record.hint == getattr(error, "hint", "")
    assert record.steps[0].outcome == ("failed" if isinstance(error, CpkitError) else "interrupted")


def test_a_failure_outside_a_step_is_recorded() -> None:
    def action(_run: Run) -> None:
        raise CpkitError("not confirmed", hint="Nothing was changed.")

    with pytest.raises(CpkitError):
        record_run(action=action)
    assert list_runs("prod")[0].reason == "not confirmed"


def test_a_run_is_running_while_it_holds_the_lock() -> None:
    with open_run("prod", "upgrade") as run, run.step("Upgrade etcd on cp1"):
        record = read_run(run.directory)
        assert record is not None
        assert (record.outcome, record.steps[0].outcome) == ("running", "running")
        later = read_run(run.directory)
        assert later is not None
        assert later.seconds > record.seconds
    assert list_runs("prod")[0].outcome == "done"


def test_a_dry_run_has_changed_nothing() -> None:
    def action(run: Run) -> None:
        run.write("host", host="cp1", task="Install etcd", state="changed")
        run.report(dry_run=True)

    assert record_run(action=action).changed == {}


def test_damaged_lines_and_a_damaged_report_hide_nothing_else() -> None:
    def action(run: Run) -> None:
        with (run.directory / "run.jsonl").open("ab") as stream:
            stream.write(b'null\n7\n[]\n{"event": "done"}\n{"at": 1}\n\xff\xfe\n{"at": 1, "event": "ho\n')
        record_upgrade(run)
        (run.directory / "report.json").write_text('{"availability": ')

    record = record_run(action=action)
    assert (record.outcome, len(record.turns), record.availability) == ("done", 2, {})
    assert "unknown" in render_report(record)


def test_the_list_is_newest_first_over_all_clusters_and_has_a_limit(state_home: Path) -> None:
    for cluster, operation in (("prod", "bootstrap"), ("test", "bootstrap"), ("prod", "upgrade")):
        record_run(operation, cluster)
    (state_home / "clusters/prod/runs/20990101T000000.000Z-empty").mkdir()  # one that never began
    assert [(record.cluster, record.operation) for record in list_runs()] == [
        ("prod", "upgrade"),
        ("test", "bootstrap"),
        ("prod", "bootstrap"),
    ]
    assert [record.operation for record in list_runs("prod")] == ["upgrade", "bootstrap"]
    assert [record.operation for record in list_runs("prod", 1)] == ["upgrade"]


def test_a_run_is_found_by_name_or_prefix_and_the_newest_without_one() -> None:
    first, second = record_run("bootstrap"), record_run("upgrade")
    for name in (first.name, first.name[:19]):
        assert find_run(name, "prod").name == first.name
    assert find_run("").name == second.name


def test_an_unknown_or_ambiguous_name_is_refused() -> None:
    with pytest.raises(UsageError, match="no run found for any cluster"):
        find_run("")
    first = record_run("bootstrap")
    record_run("upgrade")
    with pytest.raises(UsageError, match="matches several runs") as ambiguous:
        find_run("20")
    assert first.name in ambiguous.value.message
    with pytest.raises(UsageError, match="no run '20' found for other"):
        find_run("20", "other")


# The page.


class Page(HTMLParser):
    """The tags and texts of a page."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.texts: list[str] = []
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))

    def handle_data(self, data: str) -> None:
        self.texts.append(data)


def timeline(page: str) -> ET.Element:
    """Return the timeline, which has to be well-formed XML."""
    start, end = page.index("<svg viewBox"), page.index("</svg>") + len("</svg>")
    return ET.fromstring(page[start:end])  # noqa: S314 - made a line above


def test_the_page_draws_lanes_turns_leaders_latency_and_failures() -> None:
    record = record_run(action=record_upgrade)
    page = render_report(record)
    svg = timeline(page)
    texts = [element.text for element in svg.iter("text")]
    assert {"all nodes", "cp1", "cp2", "cp3", "API latency"} <= set(texts)
    titles = [str(element.text) for element in svg.iter("title")]
    assert sum(title.startswith("Upgrade etcd on ") for title in titles) == 2
    assert "etcd leader changed from cp2 to cp1, term 3" in titles
    assert "1 of 2 requests failed at 1 s" in titles
    assert "cp1: API server restarting, from 0 to 2 s" in titles
    assert not any(title.startswith("cp3: ") for title in titles)  # it never answered, so nothing is claimed of it
    assert "never responded" in page
    numbers = [float(value) for box in svg.iter("rect") for name, value in box.items() if name in {"x", "width"}]
    assert numbers
    assert min(numbers) >= 0
    assert all(float(box.get("x", 0)) + float(box.get("width", 0)) <= 1100 for box in svg.iter("rect"))
    assert {"1 of 4", "0 of 7", "watch disconnects, longest gap 0.31 s"} <= set(Page(page).texts)


def test_the_page_loads_no_resources_and_runs_no_scripts() -> None:
    parsed = Page(render_report(record_run(action=record_upgrade)))
    assert not {tag for tag, _ in parsed.tags} & {"script", "link", "img", "iframe", "object", "a"}
    assert not [
        name for _, attributes in parsed.tags for name in attributes if name in {"src", "href", "style", "onclick"}
    ]


HOSTILE = """<script>alert(1)</script>"'&<svg onload=x> ]]> {{ 777*777 }}"""


def test_text_from_nodes_and_users_is_escaped_in_the_page() -> None:
    def action(run: Run) -> None:
        run.write("leader", node=HOSTILE, term=2)
        finding = {"check": HOSTILE, "node": HOSTILE, "level": "fail", "text": HOSTILE, "hint": HOSTILE}
        run.report(findings=[finding], command=HOSTILE, availability={"requests": 1, "failed": 0, "longest_gap": 0.0})
        with run.step(f"{HOSTILE} on cp1"):
            raise CpkitError(HOSTILE, hint=HOSTILE, node=HOSTILE)

    with pytest.raises(CpkitError):
        record_run(action=action)
    page = render_report(list_runs("prod")[0])
    parsed_plain, parsed = Page(render_report(record_run(action=record_upgrade))), Page(page)
    assert {tag for tag, _ in parsed.tags} <= {tag for tag, _ in parsed_plain.tags} | {"div", "h2", "b"}
    assert not [attributes for _, attributes in parsed.tags if "onload" in attributes]
    assert HOSTILE in "".join(parsed.texts)
    assert str(777 * 777) not in "".join(parsed.texts)
    timeline(page)


def test_the_page_is_written_at_the_end_even_of_a_failed_run() -> None:
    cluster, view = load_inventory(Path(__file__).parents[2] / "inventories" / "lab"), TextView()

    def broken() -> None:
        with open_change(cluster, "upgrade", view) as plays:
            record_upgrade(plays.run)
            raise CpkitError("it failed")

    with pytest.raises(CpkitError):
        broken()
    assert "it failed" in (find_run("").directory / PAGE).read_text()
    with open_change(cluster, "upgrade", view) as other:
        pass
    assert not (other.run.directory / PAGE).exists()


def test_steps_of_journals_that_did_not_name_the_node_have_one() -> None:
    def action(run: Run) -> None:
        for name in ("Upgrade etcd on cp1", "Put the binaries on all nodes"):
            run.write("started", step=name)
            run.write("done", step=name, seconds=1.0)

    one, every = record_run(action=action).steps
    assert (one.node, one.kind) == ("cp1", "Upgrade etcd")
    assert (every.node, every.kind) == ("", "Put the binaries on all nodes")


def test_a_run_without_steps_has_a_page() -> None:
    timeline(render_report(record_run()))


# The commands.


def run_command(*arguments: str) -> str:
    done = invoke(runs_app, *arguments)
    assert done.exit_code == 0
    return done.stdout


def test_list_and_show_as_json_have_what_the_table_has() -> None:
    record = record_run(action=record_upgrade)
    (row,) = json.loads(run_command("list", "-o", "json"))
    assert row == {
        "cluster": "prod",
        "run": record.name,
        "operation": "upgrade",
        "owner": record.owner,
        "began": row["began"],
        "ended": row["ended"],
        "seconds": round(record.seconds, 2),
        "outcome": "done",
        "reason": "",
        "changed": {"cp1": 1, "cp2": 1},
        "requests": 4,
        "failed": 1,
        "longest_gap": 0.25,
        "directory": str(record.directory),
    }
    shown = json.loads(run_command("show", "-o", "json"))
    assert shown | row == shown
    assert [step["node"] for step in shown["steps"]] == ["cp1", "cp2"]
    assert [change["node"] for change in shown["leaders"]] == ["cp2", "cp1"]
    assert shown["command"] == "ansible-playbook upgrade.yml"
    assert shown["report"] == json.loads((record.directory / "report.json").read_text())


def test_list_and_show_as_text() -> None:
    failed_run(CpkitError("disk is full", node="cp1", hint="Make room."))
    record_run(action=record_upgrade)
    head, newest, older, *_ = run_command("list", "-i", "prod").splitlines()
    assert max(map(len, (head, newest, older))) <= 100
    assert ("✓ done" in newest, newest.endswith("1 of 4"), "✗ failed" in older) == (True, True, True)
    text = run_command("show")
    for words in (
        "Upgrade etcd on cp2",
        "cp2 → cp1",
        "1 of 4 requests failed, longest gap 0.25 s",
        "on a persistent connection: 0 of 7 failed",
        "a watch was closed 2 times, longest gap 0.31 s",
        "3 more during its restart",
    ):
        assert words in text
    assert "\n1 more" in run_command("list", "--limit", "1")


def test_report_writes_the_page_next_to_the_journal_or_to_a_given_path(tmp_path: Path) -> None:
    record = record_run(action=record_upgrade)
    assert str(record.directory / PAGE) in run_command("report")
    wanted = tmp_path / "page.html"
    run_command("report", record.name, "--file", str(wanted))
    assert wanted.read_text() == (record.directory / PAGE).read_text()
    for place, error in ((tmp_path, UsageError), (tmp_path / "none" / "page.html", CpkitError)):
        done = CliRunner().invoke(runs_app, ["report", "--file", str(place)])
        assert isinstance(done.exception, error)
