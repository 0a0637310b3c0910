"""What commands, options and variables were called in earlier releases, and what took the place of those that are gone.

Nothing else knows of them: delete this module and its two callers, and they are unknown.
"""

import sys
from collections.abc import Sequence
from functools import cache

from cpkit.errors import UsageError

# By command and option. With "" the value is an argument today; with "--other-machines" there is none any longer.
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
_OPEN = "Serve the backup for kubectl instead: cpkit backup open BACKUP"
_PLAN = "cpkit upgrade rolling makes the plan itself, shows it, and asks before it begins."
_PAUSE = "Upgrade node by node instead: cpkit upgrade rolling --only NODE"
_FAILED = "Stop after the current node with Ctrl-C; the same command continues."
_STREAM = "Name a backup instead: cpkit restore etcd BACKUP"
_THRESHOLD = "Members that would free little space are skipped; --force includes them."
GONE = {
    "resume": "Run the interrupted command again: it continues. See which it was: cpkit runs list",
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
    "etcd recover --rebuild": "Name the members that are gone for good instead: --lost NODE",
}

_NODES = "nodes no longer {} by themselves. Use the operator or cron: see docs/backup.md, On a schedule"
VARIABLES = {
    **{
        f"backup_schedule_{name}": _NODES.format("take backups")
        for name in ("at", "jitter_seconds", "store", "ssh_key", "s3_credentials", "metrics_dir")
    },
    **{f"renewal_{name}": _NODES.format("renew certificates") for name in ("at", "jitter_seconds", "metrics_dir")},
}


def translate(words: Sequence[str]) -> list[str]:
    """Turn a command line into that of today; UsageError says what to do instead of what is gone."""
    first, both = " ".join(words[:1]), " ".join(words[:2])
    if first in GONE:
        raise _gone(first)
    found, arguments, rest = [*words[:1]], [], iter(words[1:])
    for word in rest:
        option, equals, value = word.partition("=")
        keys = [f"{first} {option}", f"{both} {option}"]
        if len(found) > 1 and not option.startswith("-"):  # a value
            keys = [f"{first} {found[-1]} {option}"]
        for key in keys:
            if key in GONE:
                raise _gone(key)
        today = next((NAMES[key] for key in keys if key in NAMES), option)
        if today not in {"", WITHOUT_VALUE} or today == option:
            found.append(today + equals + (NAMES.get(f"{first} {option} {value}", value) if equals else value))
            continue
        given = value if equals else next(rest, "")
        if today:
            found.append(today)
        else:
            arguments.append(given)
    return found + arguments


def _gone(what: str) -> UsageError:
    return UsageError(f"`cpkit {what}` no longer exists", hint=GONE[what])


def knows_variable(name: str) -> bool:
    """Whether a variable meant something in an earlier release; then say once that it does not any longer."""
    return name in VARIABLES and _warn(name)


@cache
def _warn(name: str) -> bool:
    sys.stderr.write(f"Warning: {name} is ignored: {VARIABLES[name]}.\n")
    return True
