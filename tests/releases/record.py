"""Record a release's public interface, so that tests can check that it still works.

The JSON files in this directory are generated from a checkout of the release, with its dependencies installed:

    git worktree add ../released 908d81f
    (cd ../released && PYTHONPATH=. python "$OLDPWD/tests/releases/record.py") > tests/releases/908d81f.json

For 79ed106, only `record.py commands variables` is recorded. The next release covers everything else.
"""

import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import typer
from typer.testing import CliRunner


def commands() -> dict[str, str]:
    """Return every command with its options."""
    from cpkit.cli.app import COMMANDS

    recorded: dict[str, str] = {}

    def add(name: str, command: Any) -> None:
        options = [param for param in command.params if param.param_type_name == "option"]
        names = {name for param in options for name in (*param.opts, *param.secondary_opts)}
        recorded[name] = line(names - {"--help", "-h"})
        for below, subcommand in getattr(command, "commands", {}).items():
            add(f"{name} {below}", subcommand)

    for name, (place, _) in COMMANDS.items():
        module = import_module(place if "." in place else f"cpkit.cli.{place}")
        app = getattr(module, f"{name.replace('-', '_')}_app", None) or module.app
        add(name, typer.main.get_command(app))
    return recorded


def variables() -> str:
    return line(json.loads(run("schema"))["properties"])


def json_keys() -> dict[str, str]:
    """Return the JSON keys that commands print without a cluster, two levels deep."""
    from cpkit.backup.catalog import write_manifest
    from cpkit.backup.store import open_store
    from cpkit.binaries.cache import ETCD, Cache, Origin, Target
    from cpkit.health.checks import judge
    from cpkit.output.health import health_json
    from cpkit.runs.run import open_run
    from cpkit.versions import Version
    from tests.unit.health_snapshots import captured
    from tests.unit.manifests import make_manifest

    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_STATE_HOME"] = os.environ["XDG_CACHE_HOME"] = folder
        staging = Path(folder, "staging")  # an empty cache would list no keys
        staging.mkdir()
        for name in ETCD.binaries:
            (staging / name).touch()
        Cache.default().admit(Target(ETCD, Version(3, 6, 16), "amd64"), staging, Origin("mirror", folder))
        with open_run("prod", "upgrade") as recorded, recorded.step("Upgrade etcd on cp1"):
            pass
        manifest = make_manifest()
        with open_store(folder) as store:
            for name, content in manifest.objects.items():
                Path(folder, name).write_bytes(bytes(content.size))
            write_manifest(store, manifest)
        store_of = ("--store", folder, "-o", "json")
        printed = {
            "health": health_json(captured("healthy"), judge(captured("healthy"))),
            "runs list": run("runs", "list", "-o", "json"),
            "runs show": run("runs", "show", "-o", "json"),
            "artifacts list": run("artifacts", "list", "-o", "json"),
            "backup list": run("backup", "list", *store_of),
            "backup show": run("backup", "show", "latest", *store_of),
            "backup verify": run("backup", "verify", "latest", *store_of),
            "backup prune": run("backup", "prune", "--keep-last", "1", "--dry-run", *store_of),
            "backup delete": run("backup", "delete", manifest.name, "--yes", *store_of),
        }
    return {name: line(paths(json.loads(text))) for name, text in printed.items()}


def paths(value: Any, depth: int = 2) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from (f"[].{path}" for path in paths(item, depth))
    elif isinstance(value, dict) and depth:
        for name, item in value.items():
            yield name
            yield from (f"{name}.{path}" for path in paths(item, depth - 1))


def metrics() -> str:
    from cpkit.health.checks import judge
    from cpkit.output.metrics import health_metrics
    from tests.unit.health_snapshots import captured

    text = health_metrics(captured("healthy"), judge(captured("healthy")))
    return line(row.split()[2] for row in text.splitlines() if row.startswith("# TYPE"))


def playbooks() -> str:
    return line(path.name for path in Path("playbooks").glob("*.yml"))


def exit_codes() -> dict[str, int]:
    from cpkit.errors import Exit

    return {code.name: code.value for code in Exit}


def line(names: Iterable[str]) -> str:
    return " ".join(sorted(set(names)))


def run(*words: str) -> str:
    from cpkit.cli.app import app

    sys.argv = ["cpkit", *words]  # where the earliest release looks for its command
    return CliRunner().invoke(app, [*words]).stdout


PARTS: dict[str, Callable[[], Any]] = {
    part.__name__: part for part in (commands, variables, json_keys, metrics, playbooks, exit_codes)
}

if __name__ == "__main__":
    asked = sys.argv[1:] or [*PARTS]
    header = {"made_by": "tests/releases/record.py, which says how"}
    print(json.dumps(header | {name: PARTS[name]() for name in asked}, indent=1))  # noqa: T201
