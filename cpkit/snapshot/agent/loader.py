"""The program that `python3 -` runs on a node. It imports the agent from memory and calls one function."""

import json
import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class MemoryImporter:
    """Imports modules from source text, by their full names."""

    def __init__(self, sources: "dict[str, str]") -> None:
        self.sources = sources

    def find_spec(self, name: str, _path: object, _target: object = None) -> Any:
        loader: Any = self
        return ModuleSpec(name, loader, is_package=True) if name in self.sources else None

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        exec(compile(self.sources[module.__name__], module.__name__, "exec"), vars(module))  # noqa: S102


def main(sources: "dict[str, str]", arguments: str) -> None:
    """Call the function that argv names with these JSON arguments, and print its result as JSON."""
    os.environ["PATH"] += ":/usr/local/bin:/usr/sbin:/sbin"
    os.environ["LC_ALL"] = "C"
    sys.meta_path.insert(0, MemoryImporter(sources))
    module, _, function = sys.argv[1].rpartition(".")
    print(json.dumps(getattr(import_module(module), function)(**json.loads(arguments))), flush=True)  # noqa: T201
    os._exit(0)  # do not wait for threads that are still blocked on a server
