"""Call a function of the agent on a node."""

import json
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar, cast

from pydantic import TypeAdapter, ValidationError

from cpkit.errors import CpkitError
from cpkit.layout import paths
from cpkit.snapshot import agent
from cpkit.ssh import Connection

T = TypeVar("T")
OLDEST_PYTHON = (3, 9)
LARGEST_REPORT = 16 << 20  # bytes; a cluster with 5,000 nodes needs 2 MiB
_parser: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)


class PythonMissing(CpkitError):
    """The node has no python3, or one that is too old."""


@cache
def agent_sources() -> dict[str, str]:
    """The source of every module that a node can import, by name. Parent packages are empty."""
    files = {f"{agent.__name__}.{path.stem}": path for path in Path(agent.__file__).parent.glob("[a-z]*.py")}
    files[paths.__name__] = Path(paths.__file__)
    packages = dict.fromkeys(("cpkit", "cpkit.layout", "cpkit.snapshot", agent.__name__), "")
    return packages | {name: path.read_text(encoding="utf-8") for name, path in files.items()}


def run_agent(connection: Connection, call: partial[Any], result: type[T], *, timeout: float) -> T:
    """Make a call with keyword arguments as root on a node, and validate its result.

    The code and the arguments are sent over stdin, so they never appear on the node's disk, in ps, or in sudo's log.
    """
    sources = agent_sources()
    program = f"{sources[f'{agent.__name__}.loader']}\nmain({sources!a}, {json.dumps(call.keywords, default=str)!a})\n"
    argv = ["python3", "-IS", "-", f"{call.func.__module__}.{call.func.__name__}"]
    done = connection.run(argv, stdin=program.encode(), sudo=True, timeout=timeout, limit=LARGEST_REPORT)
    node = connection.node.name
    hint = "Check that `sudo python3 -c 'import json'` succeeds on the node and prints nothing."
    if done.rc:
        version = connection.run(["python3", "--version"], timeout=timeout).stdout.decode().removeprefix("Python ")
        if tuple(int(part) for part in version.strip().split(".")[:2] if part) < OLDEST_PYTHON:
            problem = f"Python {version.strip()} is older than 3.9" if version else "python3 is missing"
            raise PythonMissing(problem, hint="Install it: `apt-get install python3`.", node=node)
        raise CpkitError(f"cannot gather facts: {done.last_error}", hint=hint, node=node)
    try:
        return cast("T", _parser(result).validate_json(done.stdout))
    except ValidationError as error:
        problem = f"cannot gather facts: unexpected output: {error.errors()[0]['msg']}"
        raise CpkitError(problem, hint=hint, node=node) from error
