"""What the pages show exists: commands and their options, links, and the picture."""

import re
from pathlib import Path
from typing import Any

import pytest
import typer

from cpkit.cli.app import app
from scripts.pictures import PICTURE, draw

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
GONE = {"resume"}  # named as such


def blocks_of(text: str) -> list[str]:
    return re.findall(r"^```\w*\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def commands_of(text: str, *, spans: bool = True) -> list[list[str]]:
    """The words after `cpkit`, in blocks and in code spans."""
    blocks = "".join(blocks_of(text)).replace("\\\n", " ")
    found = re.findall(r"(?:^|\$ |; |  )cpkit ([^#;|>\n]+)", blocks, re.MULTILINE)
    found += re.findall(r"`cpkit ([^`]+)`", text) if spans else []
    return [words for line in found if (words := line.split())[0] not in GONE and not words[0].startswith("-")]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_its_commands_and_their_options_exist(page: Path) -> None:
    for words in commands_of(page.read_text()):
        command: Any = typer.main.get_command(app)
        rest = words
        while rest and hasattr(command, "resolve_command") and not rest[0].startswith("-"):
            _, command, rest = command.resolve_command(typer.Context(command), rest)
        known = {name for each in command.params for name in (*each.opts, *each.secondary_opts)} | {"--help", "--"}
        assert {word.partition("=")[0] for word in rest if word.startswith("-")} <= known, words


def anchors_of(page: Path) -> set[str]:
    titles = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_its_links_lead_somewhere(page: Path) -> None:
    for name, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text()):
        target = page.parent / name if name else page
        assert target.exists(), name
        assert not anchor or anchor in anchors_of(target), f"{name}#{anchor}"


def test_the_picture_has_the_words_of_today() -> None:
    def words(svg: str) -> str:
        return re.sub(r"\d\d:\d\d:\d\d", "", "".join(re.findall(r">([^<]*)</text>", svg)))

    assert words(PICTURE.read_text()) == words(draw()), "draw it again: make pictures"
