"""Renamed and removed commands, options, and variables of earlier releases.

No other module knows the old names. To drop them, delete this module and its two callers.
"""

import sys
from collections.abc import Sequence
from functools import cache

from cpkit.errors import UsageError

# Old command and option -> new name. "" means that the value is now an argument; --other-machines takes no value.
NAMES = {
    "bootstrap --output text": "table",
    "bootstrap -o text": "table",
    "certs -w": "--wide",
    "encryption rotate --to": "--store",
    "upgrade plan --etcd": "--etcd-version",
    "upgrade rolling --etcd": "--etcd-version",
    "upgrade rollback --etcd": "--etcd-version",
    "gate --node": "",
    "gate -n": "",
    "gate --despite": "--ignore",
    "backup etcd --to": "--store",
    "backup list --from": "--store",
    "backup show --from": "--store",
    "backup verify --from": "--store",
    "backup prune --from": "--store",
    "restore etcd --from": "--store",
    "restore etcd --backup": "",
    "restore etcd -b": "",
    "restore etcd --map": "--other-machines",
    "etcd status": "members",
    "etcd move-leader --to": "",
    "etcd defrag --node": "--only",
    "etcd defrag -n": "--only",
    "runs report --output": "--file",
    "runs report -o": "--file",
}
WITHOUT_VALUE = "--other-machines"

_SCHEDULE = "Take backups from the operator or from cron: see docs/backup.md, On a schedule."
_OPEN = "Browse the backup with kubectl instead: cpkit backup open BACKUP"
_PLAN = "cpkit upgrade rolling creates its own plan, shows it, and asks for confirmation."
_PAUSE = "Upgrade node by node instead: cpkit upgrade rolling --only NODE"
_FAILED = "Press Ctrl-C to stop after the current node. To resume, run the same command again."
_STREAM = "Specify a backup instead: cpkit restore etcd BACKUP"
_THRESHOLD = "Members that would free little space are skipped; --force includes them."
REMOVED = {
    "resume": "To resume, run the interrupted command again. To find that command: cpkit runs list",
    "rotate-certs schedule": "Run cpkit rotate-certs --yes from cron, or use the operator: see docs/backup.md.",
    "backup stream": "Take backups more often instead: see docs/backup.md, On a schedule.",
    "backup schedule": _SCHEDULE,
    "backup browse": _OPEN,
    "backup get": _OPEN,
    "backup diff": f"{_OPEN}, then kubectl diff",
    "restore etcd --to-revision": _STREAM,
    "restore etcd --to-time": _STREAM,
    "upgrade plan --save": _PLAN,
    "upgrade rolling --plan": _PLAN,
    **{f"upgrade {name} --pause-between": _PAUSE for name in ("rolling", "finalize", "rollback")},
    **{f"upgrade {name} --max-failed": _FAILED for name in ("rolling", "finalize", "rollback")},
    "etcd defrag --in-use": _THRESHOLD,
    "etcd defrag --reclaim": _THRESHOLD,
    "etcd recover --rebuild": "List the permanently lost members instead: --lost NODE",
}

_NODES = "nodes no longer {} on their own. Use the operator or cron: see docs/backup.md, On a schedule"
VARIABLES = {
    **{
        f"backup_schedule_{name}": _NODES.format("take backups")
        for name in ("at", "jitter_seconds", "store", "ssh_key", "s3_credentials", "metrics_dir")
    },
    **{f"renewal_{name}": _NODES.format("renew certificates") for name in ("at", "jitter_seconds", "metrics_dir")},
}


def translate(words: Sequence[str]) -> list[str]:
    """Translate old names in a command line. Raise UsageError with an alternative if something was removed."""
    first, both = " ".join(words[:1]), " ".join(words[:2])
    if first in REMOVED:
        raise _removed(first)
    translated, arguments, rest = [*words[:1]], [], iter(words[1:])
    for word in rest:
        option, equals, value = word.partition("=")
        keys = [f"{first} {option}", f"{both} {option}"]
        if len(translated) > 1 and not option.startswith("-"):  # a value
            keys = [f"{first} {translated[-1]} {option}"]
        for key in keys:
            if key in REMOVED:
                raise _removed(key)
        new_name = next((NAMES[key] for key in keys if key in NAMES), option)
        if new_name not in {"", WITHOUT_VALUE} or new_name == option:
            translated.append(new_name + equals + (NAMES.get(f"{first} {option} {value}", value) if equals else value))
            continue
        argument = value if equals else next(rest, "")
        if new_name:
            translated.append(new_name)
        else:
            arguments.append(argument)
    return translated + arguments


def _removed(what: str) -> UsageError:
    return UsageError(f"`cpkit {what}` no longer exists", hint=REMOVED[what])


def knows_variable(name: str) -> bool:
    """Return whether a variable is from an earlier release, and if so, warn once that it is ignored."""
    return name in VARIABLES and _warn(name)


@cache
def _warn(name: str) -> bool:
    sys.stderr.write(f"Warning: {name} is ignored: {VARIABLES[name]}.\n")
    return True
