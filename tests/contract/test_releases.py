"""What a program uses of a release keeps working; where two releases differ, the later one stands."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from cpkit import compat
from cpkit.errors import UsageError

ROOT = Path(__file__).parents[2]
RELEASES = ("79ed106", "908d81f", "e36e0c4")  # the later ones last
Release = dict[str, Any]


def recorded(name: str) -> Release:
    release: Release = json.loads((ROOT / "tests" / "releases" / f"{name}.json").read_text())
    return release


@pytest.fixture(scope="module")
def today() -> Release:
    """What this version offers, recorded in the same way."""
    command = [sys.executable, "tests/releases/record.py"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True)
    release: Release = json.loads(done.stdout)
    return release


def later(release: str, part: str) -> list[Any]:
    return [recorded(name)[part] for name in RELEASES[RELEASES.index(release) + 1 :]]


def translated(*words: str) -> list[str]:
    """The words of today; none if the command or option is gone."""
    try:
        return compat.translate(words)
    except UsageError:
        return []


@pytest.mark.parametrize("release", RELEASES)
def test_every_command_and_option_works_unless_a_later_release_dropped_it(today: Release, release: str) -> None:
    for command, options in recorded(release)["commands"].items():
        words = command.split()
        for option in ["", *options.split()]:
            arguments = translated(*words, *([option, "value"] if option else []))
            if arguments:
                known = today["commands"][" ".join(arguments[: len(words)])].split()
                assert {word for word in arguments if word.startswith("-")} <= {*known}, (command, option)
            else:
                kept = [words[command].split() for words in later(release, "commands") if command in words]
                assert release != RELEASES[-1]
                assert not any(not option or option in name for name in kept), (command, option)


@pytest.mark.parametrize("release", RELEASES)
def test_every_variable_is_known(today: Release, release: str) -> None:
    known = {*today["variables"].split(), *compat.VARIABLES}
    assert {*recorded(release)["variables"].split()} <= known
    assert not any({*compat.VARIABLES} & {*variable.split()} for variable in later(release, "variables"))


@pytest.mark.parametrize("name", RELEASES[1:])  # only commands and variables are recorded for the first
def test_json_metrics_playbooks_and_exit_codes_are_still_there(today: Release, name: str) -> None:
    release = recorded(name)
    for command, keys in release["json_keys"].items():
        assert {*keys.split()} <= {*today["json_keys"][command].split()}, command
    for part in ("metrics", "playbooks"):
        assert {*release[part].split()} <= {*today[part].split()}
    assert release["exit_codes"].items() <= today["exit_codes"].items()
