"""The documentation matches the product: commands, links, quoted messages, examples, and generated pages."""

import re
import runpy
import textwrap
from functools import cache
from pathlib import Path

import pytest
import typer

from cpkit.cli.app import app
from cpkit.health import checks, preflight
from scripts import reference
from scripts.pictures import PICTURE, draw
from tests.unit.health_snapshots import captured

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "SECURITY.md", *sorted(DOCS.rglob("*.md"))]
CHANGELOG = ROOT / "CHANGELOG.md"  # it may mention commands that no longer exist
COMMAND_REFERENCE = reference.DIRECTORY / "commands.md"
QUORUM_EXAMPLE = DOCS / "examples" / "check_quorum.py"
REMOVED = {"resume"}  # documented as removed
FENCED = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)


def page_id(page):
    return str(page.relative_to(ROOT))


def blocks_of(text):
    """The code blocks of a page, except for those that show only output."""
    return [textwrap.dedent(block) for language, block in FENCED.findall(text) if language != "text"]


def commands_of(text, *, spans=True):
    """The words after `cpkit`, in code blocks and in code spans."""
    blocks = "".join(blocks_of(text)).replace("\\\n", " ")
    lines = re.findall(r"(?:^|\$ |; |  )cpkit ([^#;|>&\n]+)", blocks, re.MULTILINE)
    lines += re.findall(r"`cpkit ([^`]+)`", text) if spans else []
    commands = (line.split() for line in lines)
    return [words for words in commands if words[0] not in REMOVED and words[0][0].islower()]


@cache
def top_level_command(name):
    root = typer.main.get_command(app)
    return root.resolve_command(typer.Context(root), [name])[1]


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_commands_and_options_exist(page):
    for words in commands_of(page.read_text()):
        command, rest = top_level_command(words[0]), words[1:]
        while rest and hasattr(command, "resolve_command") and not rest[0].startswith("-"):
            _, command, rest = command.resolve_command(typer.Context(command), rest)
        known = {name for option in command.params for name in (*option.opts, *option.secondary_opts)} | {"--help"}
        rest = rest[: rest.index("--")] if "--" in rest else rest
        assert {word.partition("=")[0] for word in rest if word.startswith("-")} <= known, words


def anchors_of(page):
    titles = re.findall(r"^#+ (.*)", FENCED.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def links_of(page):
    return re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text())


@pytest.mark.parametrize("page", [*PAGES, CHANGELOG], ids=page_id)
def test_links_resolve(page):
    for name, anchor in links_of(page):
        target = page.parent / name if name else page
        assert target.exists(), name
        assert not anchor or anchor in anchors_of(target), f"{name}#{anchor}"


def test_every_page_is_in_the_index_and_the_site_navigation():
    index, pages = DOCS / "index.md", {*PAGES, CHANGELOG}
    assert {(DOCS / name).resolve() for name, _ in links_of(index)} == {
        page.resolve() for page in pages - {index, ROOT / "README.md"}
    }
    navigation = re.findall(r"- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    assert {ROOT / name for name in navigation} == pages


def text_of(*directories):
    files = (path for name in directories for path in (ROOT / name).rglob("*"))
    return "\n".join(path.read_text(errors="ignore") for path in files if path.is_file() and path.suffix != ".pyc")


def test_pages_that_the_source_refers_to_exist():
    source = text_of("cpkit", "roles", "playbooks", "inventories", "bench", "scripts") + (ROOT / "Makefile").read_text()
    references = set(re.findall(r"(?<![\w/.])(docs/[\w/-]+\.\w+)(?:#([\w-]+)|, ([A-Z][a-z]*(?: [a-z]+)*))?", source))
    references |= {(path, "", heading) for heading, path in re.findall(r'"([A-Z][\w ]+)" in (docs/\S+\.md)', source)}
    assert references
    for path, anchor, heading in references:
        assert (ROOT / path).exists(), path
        if wanted := anchor or heading.lower().replace(" ", "-"):
            assert wanted in anchors_of(ROOT / path), f"{path}#{wanted}"


def test_indexed_error_messages_occur_in_the_source():
    source = text_of("cpkit", "roles", "playbooks")
    first_column = "".join(re.findall(r"^\| (`.*?`) \|", (DOCS / "errors.md").read_text(), re.MULTILINE))
    fragments = [part.strip() for message in re.findall("`(.*?)`", first_column) for part in message.split("…")]
    assert fragments
    assert [fragment for fragment in fragments if fragment not in source] == []


@pytest.mark.parametrize("name", reference.PAGES)
def test_reference_pages_are_current(name):
    assert (reference.DIRECTORY / name).read_text() == reference.render(name), "run: make generate"


def test_every_check_has_a_description_for_the_reference():
    assert [name for name, check in checks.CHECKS.items() if not check.description] == []
    assert {name for name, check in preflight.CHECKS.items() if not check.__doc__} == {*reference.ACCESS_CHECKS}


@pytest.mark.parametrize(
    ("snapshot", "exit_code"), [("healthy", 0), ("one_off", 1), ("partitioned", 1), ("two_off", 2)]
)
def test_the_quorum_example_exits_by_the_state_of_etcd(snapshot, exit_code, monkeypatch):
    """Run it as a script on the example inventory. A captured snapshot stands in for the hosts."""
    monkeypatch.setattr("cpkit.snapshot.collect.collect", lambda _: captured(snapshot))
    monkeypatch.setattr("sys.argv", [QUORUM_EXAMPLE.name, str(ROOT / "inventories" / "example")])
    with pytest.raises(SystemExit) as stopped:
        runpy.run_path(str(QUORUM_EXAMPLE), run_name="__main__")
    assert stopped.value.code == exit_code


def test_the_python_api_page_shows_the_example_and_its_output(capsys):
    runpy.run_path(str(QUORUM_EXAMPLE))["report"](captured("one_off"))
    blocks = dict(FENCED.findall((reference.DIRECTORY / "python-api.md").read_text()))
    assert blocks == {"python": QUORUM_EXAMPLE.read_text(), "text": capsys.readouterr().out}


def test_the_health_picture_is_current():
    def words(svg):
        return re.sub(r"\d\d:\d\d:\d\d", "", "".join(re.findall(r">([^<]*)</text>", svg)))

    assert words(PICTURE.read_text()) == words(draw()), "run: make pictures"
