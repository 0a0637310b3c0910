"""Traits: scripts that give lab hosts the quirks of real hosts."""

from collections.abc import Collection
from pathlib import Path

from cpkit.errors import UsageError

DIRECTORY = Path(__file__).with_name("traits")
EVERY = "all"
SUITES = {"debian-13": "trixie"}  # trait -> Debian suite
DEFAULT_SUITE = "bookworm"


def harmless() -> tuple[str, ...]:
    """Return the traits that cpkit supports. Preflight refuses the others."""
    return tuple(sorted(path.stem for path in DIRECTORY.glob("*.sh")))


def refused() -> tuple[str, ...]:
    return tuple(sorted(path.stem for path in DIRECTORY.glob("refused/*.sh")))


def script(name: str) -> Path:
    return next(DIRECTORY.rglob(f"{name}.sh"))


def parse(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of traits, such as cis,proxy."""
    names = [name.strip() for name in text.split(",")]
    if EVERY in names:
        names += harmless()
    known = {*harmless(), *refused()}
    for name in names:
        if name not in {*known, EVERY}:
            hint = f"Supported ({EVERY!r} selects them all): {', '.join(harmless())}. Refused by preflight: "
            raise UsageError(f"unknown trait {name!r}", hint=f"{hint}{', '.join(refused())}.")
    return tuple(sorted({*names} - {EVERY}))


def suite(traits: Collection[str]) -> str:
    return next((SUITES[name] for name in traits if name in SUITES), DEFAULT_SUITE)
