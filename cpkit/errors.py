"""Errors that cpkit shows to the user, and their exit codes."""

import json
import re
from collections.abc import Iterable
from difflib import get_close_matches
from enum import IntEnum


class Exit(IntEnum):
    """Exit codes of every command."""

    OK = 0
    FAILED = 1
    USAGE = 2
    REFUSED = 3  # a gate refused or the cluster is not healthy; nothing was changed
    UNKNOWN = 4  # a node's state could not be determined
    DIFFERENT = 5  # `cpkit plan` found differences
    LOCKED = 75  # another run holds the lock; try again
    INTERRUPTED = 130


# Private keys, which a user may pass by mistake as a name or path, and passwords in URLs.
_SECRET = re.compile(
    r"(?is)(?<=AGE-SECRET-KEY-)\w{2,}|(?<=AGE-PLUGIN-)[\w-]+|(?<=PRIVATE KEY-----).+"
    r"|(?<=//)(?:[^/\s:?\[]*:(?!\d+/)\S*|[^/\s]*:[^/\s]*)(?=@)"  # allows a slash in a password, but skips ports
)


def without_secrets(text: str) -> str:
    """Redact private keys and passwords from a message."""
    return _SECRET.sub("…", text)


# Control characters, bidirectional overrides, and lone surrogates. Tabs, newlines, and joiners are allowed.
_CONTROLS = re.compile(
    "[\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ud800-\udfff]"
)


def visible(text: str) -> str:
    """Escape control characters for display. The escapes are JSON's, so a JSON document keeps its meaning."""
    return _CONTROLS.sub(lambda match: json.dumps(match[0])[1:-1], text)


class CpkitError(Exception):
    """What went wrong, on which node, and what to do next."""

    code = Exit.FAILED

    def __init__(self, message: str, *, hint: str = "", node: str = "") -> None:
        self.message = without_secrets(message)
        self.hint = without_secrets(hint)
        super().__init__(self.message)
        self.node = node

    def __str__(self) -> str:
        return f"{self.node}: {self.message}" if self.node else self.message


class UsageError(CpkitError):
    """The user's input is invalid; nothing was changed."""

    code = Exit.USAGE


class Refused(CpkitError):
    """A gate or a check refused; nothing was changed."""

    code = Exit.REFUSED


class Unreachable(CpkitError):
    """A node did not respond, so its state is unknown."""

    code = Exit.UNKNOWN


class Interrupted(CpkitError):
    """The user pressed Ctrl-C."""

    code = Exit.INTERRUPTED


class Locked(CpkitError):
    """Another run holds the cluster's lock."""

    code = Exit.LOCKED


def require_known(requested: Iterable[str], known: Iterable[str], what: str) -> None:
    """Reject unknown names. `what` describes a valid one, for example "a control-plane node"."""
    names = [*known]
    for name in sorted({*requested} - {*names}):
        close = get_close_matches(name, names, n=1, cutoff=0.75)
        hint = f"Did you mean {close[0]}?" if close else f"Choose from: {', '.join(names)}."
        raise UsageError(f"{name!r} is not {what}", hint=hint)
