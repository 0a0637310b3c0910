"""Traits of a lab's machines, by name."""

import re
from pathlib import Path

import pytest

from cpkit.errors import UsageError
from cpkit.lab.traits import harmless, parse, refused, script, suite

PAGE = Path(__file__).parents[2] / "docs" / "machines.md"


def test_all_are_those_with_which_a_cluster_works() -> None:
    assert parse("all") == harmless()
    assert parse("cis, firewall,cis") == ("cis", "firewall")
    assert not {*harmless()} & {*refused()}


def test_an_unknown_one_is_refused_with_the_names_there_are() -> None:
    with pytest.raises(UsageError) as caught:
        parse("cis,ciss")
    assert "'ciss'" in caught.value.message
    assert "proxy" in caught.value.hint


def test_the_page_of_machines_has_each_of_them() -> None:
    works, refuses = PAGE.read_text().split("## Unsupported host configurations")
    assert re.findall(r"^\| `(\S+)` \|", works, re.MULTILINE) == [*harmless()]
    assert sorted(re.findall(r"^(?:\| )?`(\S+)` ", refuses, re.MULTILINE)) == [*refused()]


@pytest.mark.parametrize("name", [*harmless(), *refused()])
def test_every_trait_says_where_it_is_common(name: str) -> None:
    lines = script(name).read_text().splitlines()
    assert lines[0].startswith("# ")
    assert lines[1].startswith("# Common ")


def test_machines_with_debian_13_get_its_image() -> None:
    assert suite(parse("all")) == "trixie"
    assert suite(parse("cis")) == "bookworm"
