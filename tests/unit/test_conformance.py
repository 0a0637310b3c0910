"""Read what Kubernetes' conformance suite reports."""

from pathlib import Path

from tests.conformance.__main__ import read_report, with_row

REPORT = """<testsuites><testsuite>
<testcase name="[SynchronizedBeforeSuite]" status="passed" time="1"/>
<testcase name="[It] [sig-cli] Kubectl works [Conformance] [sig-cli, Conformance]" status="passed" time="2"/>
<testcase name="[It] [sig-node] Pods start [Conformance] [sig-node]" status="failed" time="3">
  <failure message="Timed out&#10;after 60 s"/></testcase>
<testcase name="[It] [sig-apps] DaemonSet rolls back [Conformance] [sig-apps]" status="skipped" time="0">
  <skipped message="skipped - needs two nodes"/></testcase>
<testcase name="[It] [sig-node] Devices are plugged in [sig-node]" status="skipped" time="0">
  <skipped message="skipped"/></testcase>
</testsuite></testsuites>"""


def test_a_spec_that_skips_itself_has_not_passed(tmp_path: Path) -> None:
    (tmp_path / "junit.xml").write_text(REPORT)
    assert {spec.name: spec.failure for spec in read_report(tmp_path / "junit.xml")} == {
        "[sig-cli] Kubectl works [Conformance]": "",
        "[sig-node] Pods start [Conformance]": "Timed out after 60 s",
        "[sig-apps] DaemonSet rolls back [Conformance]": "skipped - needs two nodes",
    }


def test_a_run_takes_the_place_of_the_last_of_its_kind_alone() -> None:
    page = "# Title\n\n| conformance | 8 | old |\n| conformance | 1 | old |\n"
    assert (
        with_row(page, "| conformance | 8 | new |")
        == page.replace("| conformance | 8 | old |\n", "") + "| conformance | 8 | new |\n"
    )
