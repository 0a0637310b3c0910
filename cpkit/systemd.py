"""Read and write command-line flags in systemd units."""

import re
from collections.abc import Mapping

_SPECIAL = re.compile(r"[\s\"'\\%$]")  # systemd splits at these characters or expands them
_FLAG = re.compile(r'"--([a-z0-9-]+)=((?:[^"\\]|\\.)*)"|--([a-z0-9-]+)=(\S+)')


def quote(word: str) -> str:
    """Quote an argument if systemd would otherwise split or expand it."""
    if not _SPECIAL.search(word):
        return word
    return '"{}"'.format(re.sub(r'(["\\])', r"\\\1", word).replace("%", "%%").replace("$", "$$"))


def write_flags(flags: Mapping[str, object]) -> str:
    """Format flags one per line, sorted by name. A flag whose value is a list is repeated for each item."""
    values = {name: value if isinstance(value, list) else [value] for name, value in sorted(flags.items())}
    return " \\\n".join(f"  {quote(f'--{name}={value}')}" for name, items in values.items() for value in items)


def read_flags(unit: str) -> dict[str, str]:
    """Parse and unquote the flags in a unit. If a flag is repeated, its first value is returned."""
    return {
        name or bare: re.sub(r"\\(.)|%(%)|\$(\$)", lambda match: "".join(filter(None, match.groups())), quoted) or value
        for name, quoted, bare, value in reversed(_FLAG.findall(unit))
    }
