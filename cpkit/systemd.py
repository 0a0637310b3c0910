"""Flags in the command lines of systemd units."""

import re
from collections.abc import Mapping

_TAKEN_APART = re.compile(r"[\s\"'\\%$]")  # by systemd, which splits at these, or replaces them
_FLAG = re.compile(r'"--([a-z0-9-]+)=((?:[^"\\]|\\.)*)"|--([a-z0-9-]+)=(\S+)')


def quote(word: str) -> str:
    """An argument as it has to be written for a program to get it; most stay as they are."""
    if not _TAKEN_APART.search(word):
        return word
    return '"{}"'.format(re.sub(r'(["\\])', r"\\\1", word).replace("%", "%%").replace("$", "$$"))


def write_flags(flags: Mapping[str, object]) -> str:
    """Flags as the lines of a command, in order; one with a list is given once for each of its values."""
    values = {name: value if isinstance(value, list) else [value] for name, value in sorted(flags.items())}
    return " \\\n".join(f"  {quote(f'--{name}={value}')}" for name, each in values.items() for value in each)


def read_flags(unit: str) -> dict[str, str]:
    """The flags in a unit, as the program gets them; of one that is given several times, the first."""
    return {
        name or bare: re.sub(r"\\(.)|%(%)|\$(\$)", lambda found: "".join(filter(None, found.groups())), quoted) or value
        for name, quoted, bare, value in reversed(_FLAG.findall(unit))
    }
