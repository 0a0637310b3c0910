"""Turn pydantic's validation errors into problems that a user can act on."""

import json
import re
from collections.abc import Callable, Iterable
from difflib import get_close_matches

from pydantic import ValidationError

from cpkit.inventory.hosts import Place, Problem
from cpkit.inventory.schema import HostGroup
from cpkit.inventory.secrets import LOGINS
from cpkit.inventory.spec import ClusterSpec, Hint, annotations_of

# Pydantic's own messages use Python's terms.
_BOOLEAN, _NUMBER = "must be true or false", "must be a whole number"
_TEXTS = {
    "string_type": "must be a string; put it in quotes",
    "bool_type": _BOOLEAN,
    "bool_parsing": _BOOLEAN,
    "int_type": _NUMBER,
    "int_parsing": _NUMBER,
    "int_from_float": _NUMBER,
}


def did_you_mean(word: str, known: Iterable[str], *, otherwise: str = "") -> str:
    close = get_close_matches(word.lower().replace("-", "_"), [*known], n=1) or get_close_matches(word, [*known], n=1)
    return f"; did you mean {close[0]!r}?" if close else otherwise


def explain(error: ValidationError, where: Callable[..., Place], problems: list[Problem]) -> None:
    """Add a problem, with its place, for each of pydantic's errors."""
    for item in error.errors(include_url=False):
        if not item["loc"]:  # a conflict between variables, which the message lists
            message = item["msg"].removeprefix("Value error, ")
            named = next((word for word in message.split() if word in item["input"]), "")
            problems.append(Problem(where(named), message))
            continue
        route = [part for part in item["loc"] if part != "[key]"]
        text = _describe(route, item["type"], item["msg"].removeprefix("Value error, "), item["input"])
        if (
            route[0] == LOGINS and route[2:] and route[2] not in {"username", "password"}
        ):  # this key is part of the password
            route, text = route[:2], "must have only a username and a password; put the password in quotes"
        name = ".".join(map(_key_name, route))
        problems.append(Problem(where(*route), f"{name}: {text}" if text.startswith("'") else f"{name} {text}"))


def _key_name(key: str | int) -> str:
    """Return a key without any value or credentials that were written into it by mistake."""
    return str(key).partition("=")[0].rpartition("@")[2]


def _describe(route: list[str | int], kind: str, message: str, value: object) -> str:
    """Describe what is wrong with a value. The value is included only where it cannot be a secret."""
    name = str(route[0])
    if value is None:
        return "has no value; set one, or remove the line"
    if kind in _TEXTS:
        return _TEXTS[kind]
    match kind:
        case "missing":
            return f"is missing: {ClusterSpec.model_fields[name].description}"
        case "extra_forbidden":
            return f"is unknown; a group can have only {', '.join(HostGroup.model_fields)}"
        case "tuple_type":
            return f"must be a list, for example {_example(name, [value] if isinstance(value, str) else None)}"
        case "dict_type" | "model_type" | "model_attributes_type":
            return f"must be a mapping, for example {_mapping(route, value)}"
        case "literal_error":
            choices = re.findall(r"'([^']+)'", message)
            return f"{value!r} is not one of {', '.join(choices)}{did_you_mean(str(value), choices)}"
        case "ip_v4_network":
            return f"{value!r} is not an IPv4 network, for example 10.96.0.0/12 (without host bits)"
        case "value_error":
            return message
    hints = annotations_of(name, Hint)
    return f"is not valid: {hints[0].text}" if hints else message.replace("Input should be", "must be")


def _mapping(route: list[str | int], value: object) -> str:
    """Return an example of the mapping that is expected instead of a value."""
    if route[0] in ClusterSpec.model_fields:
        return _example(str(route[0]))
    if "hosts" not in route:
        return f"{route[-1]}: {{hosts: …}}"
    names = [route[-1]] if route[-1] != "hosts" else value if isinstance(value, list) else [value]
    name = str(next(iter(names), ""))
    plain = re.fullmatch(r"[\w.-]+", name)  # anything else may include variables, and so a password
    return f"{name if plain else 'cp1'}: {{ansible_host: ADDRESS}}"


def _example(name: str, instead: object = None) -> str:
    """Return a variable's example as one line of YAML."""
    example = instead or next(iter(ClusterSpec.model_fields[name].examples or ()), None)
    text = json.dumps(example, ensure_ascii=False)
    return text.replace('"', "") if isinstance(example, list) else text  # numbers in flags must stay quoted
