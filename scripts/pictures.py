"""Draw the README's picture of `cpkit health`, from a snapshot of a real cluster with one node down.

Given an HTML page from `cpkit runs report`, also extract its timeline for docs/runbooks/upgrade.md.
"""

import io
import re
import sys
from pathlib import Path

from rich.terminal_theme import MONOKAI

from cpkit.health.checks import judge
from cpkit.output.health import health_page
from cpkit.output.terminal import Terminal
from tests.unit.health_snapshots import captured

PICTURE = Path(__file__).parents[1] / "docs" / "health.svg"


def draw() -> str:
    """Return the health page as an SVG that loads no external font."""
    snapshot = captured("one_off")
    terminal = Terminal(record=True, width=120, file=io.StringIO(), force_terminal=True, color_system="truecolor")
    terminal.print(health_page(snapshot, judge(snapshot)))
    svg = terminal.export_svg(title="cpkit health", theme=MONOKAI, unique_id="health")
    return svg[: svg.index("@font-face")] + svg[svg.index(".health-matrix") :]


def timeline(page: str) -> str:
    """Return a report's timeline as a standalone SVG. It uses the light colors, as some viewers lack CSS variables."""
    colors = dict(reversed(re.findall(r"(--\w+): (#\w+)", page)))
    rules = page[page.index("svg text {") : page.index(".legend {")]
    style = re.sub(r"var\((--\w+)\)", lambda match: colors[match[1]], rules)
    opening, _, drawing = page.partition("<svg ")[2].partition("</svg>")[0].partition(">")
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {opening} font-family="sans-serif" font-size="12">'
    head += '<rect width="100%" height="100%" fill="#fff"/>'
    return f"{head}<style>{style}</style>{re.sub('<title>[^<]*</title>', '', drawing)}</svg>\n"


if __name__ == "__main__":
    PICTURE.write_text(draw())
    for report in sys.argv[1:]:
        (PICTURE.parent / "runbooks" / "upgrade.svg").write_text(timeline(Path(report).read_text()))
