"""Format the results of commands that change a cluster."""

from pathlib import Path

from cpkit.runs.report import PAGE
from cpkit.text import plural


def format_availability(availability: str, elections: int) -> list[str]:
    """Say how the API was available during a run, and how often etcd elected a leader."""
    return [f"API availability: {availability}", f"{elections} etcd leader {plural('election', elections)}"]


def format_files(directory: Path) -> list[str]:
    """Say where a run that changed nodes one by one has left its journal and its page."""
    return [f"Run directory: {directory}", f"Report: {directory / PAGE}"]


DRY_RUN = "\n\nDry run: nothing was changed."
