"""Draw the health page of the README, from a reading of a real cluster that had lost a node."""

import io
from pathlib import Path

from rich.terminal_theme import MONOKAI

from cpkit.health.checks import judge
from cpkit.output.health import health_page
from cpkit.output.terminal import Terminal
from tests.unit.health_snapshots import captured

PICTURE = Path(__file__).parents[1] / "docs" / "health.svg"


def draw() -> str:
    """The page as SVG, which loads no font from elsewhere."""
    snapshot = captured("one_off")
    terminal = Terminal(record=True, width=120, file=io.StringIO(), force_terminal=True, color_system="truecolor")
    terminal.print(health_page(snapshot, judge(snapshot)))
    svg = terminal.export_svg(title="cpkit health", theme=MONOKAI, unique_id="health")
    return svg[: svg.index("@font-face")] + svg[svg.index(".health-matrix") :]


if __name__ == "__main__":
    PICTURE.write_text(draw())
