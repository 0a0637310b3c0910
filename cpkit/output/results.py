"""Format the results of commands that change a cluster."""

from pathlib import Path

from cpkit.runs.report import PAGE
from cpkit.text import counted

DRY_RUN = "\n\nDry run: nothing was changed."


def format_dry_run(plan: str, command: str) -> str:
    return f"{plan}{DRY_RUN}\nEquivalent Ansible command: {command}"


def format_availability(availability: str, elections: int) -> list[str]:
    """Report API availability and the number of etcd leader elections during a run."""
    return [f"API availability: {availability}", counted(elections, "etcd leader election")]


def format_files(directory: Path) -> list[str]:
    """List the run directory and the HTML report."""
    return [f"Run directory: {directory}", f"Report: {directory / PAGE}"]
