"""The structure of hosts.yml, and the JSON Schemas of the inventory's files."""

from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, TypeAdapter, WithJsonSchema

from cpkit.inventory.spec import ClusterSpec, ConnectionSpec

DRAFT = "https://json-schema.org/draft/2020-12/schema"


def variables_schema() -> dict[str, Any]:
    """Return the JSON Schema of group_vars/all.yml."""
    schema = ClusterSpec.model_json_schema()
    for variable in schema["properties"].values():
        if "patternProperties" in variable:
            variable["additionalProperties"] = False
    schema["properties"] |= _connection()
    return {
        "$schema": DRAFT,
        **schema,
        "title": "Variables of a cpkit cluster",
        "patternProperties": {"^(ansible_|x_)": {}},
        "additionalProperties": False,
    }


def hosts_schema() -> dict[str, Any]:
    """Return the JSON Schema of hosts.yml."""
    return {"$schema": DRAFT, "title": "Hosts of a cpkit cluster", **HOSTS_FILE.json_schema(), "required": ["all"]}


def _connection() -> dict[str, Any]:
    schema: dict[str, Any] = ConnectionSpec.model_json_schema()["properties"]
    return {name: variable for name, variable in schema.items() if "description" in variable}


HostVariables = Annotated[dict[str, Any], WithJsonSchema({"type": "object", "properties": _connection()})]


class HostGroup(BaseModel):
    """A group in hosts.yml."""

    model_config = ConfigDict(extra="forbid")

    hosts: dict[str, HostVariables | None] | None = None
    children: "dict[str, HostGroup | None] | None" = None
    vars: dict[str, Any] | None = None


HOSTS_FILE = TypeAdapter(dict[str, HostGroup | None])
