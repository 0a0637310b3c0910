"""Generate the files that repeat the variables of cpkit/inventory/spec.py. Run it with `make generate`.

In roles and playbooks, only the block between BEGIN and END is generated. Role parameters are written around it.
"""

import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path

from cpkit.inventory.spec import ClusterSpec, UsedBy, annotations_of, prefix_of
from cpkit.inventory.template import InitRequest, inventory_files, literal

ROOT = Path(__file__).parents[1]
NOTICE = "by `make generate` from cpkit/inventory/spec.py. Do not edit."
BLOCK = re.compile(r"^ *# BEGIN generated .*?^ *# END generated\n", re.MULTILINE | re.DOTALL)
WIDTH = 120
TYPES = {"string": "str", "integer": "int", "boolean": "bool", "object": "dict", "array": "list"}
SCHEMAS = ClusterSpec.model_json_schema()["properties"]
# What roles receive when the inventory sets nothing else. Validators may fill in a default that the schema lacks.
DEFAULTS = ClusterSpec(cluster_name="example", cluster_endpoint="192.0.2.100").model_dump(
    mode="json", exclude={name for name, field in ClusterSpec.model_fields.items() if field.is_required()}
)
EXAMPLE = InitRequest(
    "example",
    control_plane=(("cp1", "192.0.2.11"), ("cp2", "192.0.2.12"), ("cp3", "192.0.2.13")),
    load_balancers=(("lb1", "192.0.2.21"), ("lb2", "192.0.2.22")),
    workers=(("wk1", "192.0.2.31"), ("wk2", "192.0.2.32")),
    endpoint="192.0.2.100",
    user="admin",
    key="~/.ssh/id_ed25519",
)


def generated_files(root: Path = ROOT) -> dict[Path, str]:
    """Return the current text of every file that is generated, or has a generated block."""
    files = {}
    for name, text in inventory_files(EXAMPLE).items():
        notice = f'  "$comment": "Generated {NOTICE}",' if name.endswith(".json") else f"# Generated {NOTICE}"
        files[root / "inventories/example" / name] = text.replace("\n", f"\n{notice}\n", 1)
    blocks = {root / "playbooks/group_vars/all.yml": _defaults(_with_prefix("cluster"))}
    users = {name: " ".join(used.roles for used in annotations_of(name, UsedBy)).split() for name in SCHEMAS}
    roles = {path.parents[1].name for path in root.glob("roles/*/meta/argument_specs.yml")}
    for role in sorted(roles.union(*users.values())):
        names = [*_with_prefix(role), *(name for name in SCHEMAS if role in users[name])]
        blocks[root / "roles" / role / "defaults/main.yml"] = _defaults(_with_prefix(role))
        blocks[root / "roles" / role / "meta/argument_specs.yml"] = [line for name in names for line in _option(name)]
    return files | {path: _with_block(path, lines) for path, lines in blocks.items() if lines or path.exists()}


def _with_prefix(prefix: str) -> list[str]:
    return [name for name in SCHEMAS if prefix_of(name) == prefix]


def _defaults(names: Iterable[str]) -> list[str]:
    return [f"{name}: {literal(DEFAULTS[name])}" for name in names if name in DEFAULTS]


def _option(name: str) -> Iterator[str]:
    schema = SCHEMAS[name]
    yield f"{name}:"
    yield f"  type: {TYPES[schema['type']]}"
    if "items" in schema:
        yield f"  elements: {TYPES[schema['items']['type']]}"
    yield f"  default: {literal(DEFAULTS[name])}" if name in DEFAULTS else "  required: true"
    if "enum" in schema:
        yield f"  choices: {literal(schema['enum'])}"
    text = schema["description"]
    if len(text) < WIDTH and re.fullmatch(r"\w[^:#]*", text):  # valid YAML without quotes
        yield f"  description: {text}"
    else:
        yield "  description: >-"
        yield from textwrap.wrap(text, WIDTH, initial_indent="    ", subsequent_indent="    ", break_on_hyphens=False)


def _with_block(path: Path, lines: list[str]) -> str:
    """Return a file's text with these lines as its generated block, which starts its variables or its main options."""
    text = BLOCK.sub("", path.read_text()) if path.exists() else "---\n"
    if not lines:
        return text
    anchor, indent = ("    options:", " " * 6) if path.name == "argument_specs.yml" else ("---", "")
    match = re.search(rf"^{anchor}( &\w+)?\n", text, re.MULTILINE)
    if not match:
        raise SystemExit(f"{path} needs the line `{anchor.strip()}`, after which its variables are generated")
    block = "".join(f"{indent}{line}\n" for line in (f"# BEGIN generated {NOTICE}", *lines, "# END generated"))
    return text[: match.end()] + block + text[match.end() :]


def write_files(root: Path = ROOT) -> None:
    for path, text in generated_files(root).items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)


if __name__ == "__main__":
    write_files()
