"""What Tab offers. It asks no machine and no remote store, and says nothing of what is wrong."""

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from cpkit.errors import CpkitError

if TYPE_CHECKING:
    from cpkit.inventory.cluster import Cluster


def inventories() -> list[str]:
    """The names of inventories and labs."""
    from cpkit.paths import named_inventories

    return [name for names in named_inventories() for name in names]


def nodes(ctx: typer.Context) -> list[str]:
    """The nodes of the inventory that was named before."""
    cluster = _cluster(ctx)
    return [node.name for node in cluster.nodes] if cluster else []


def backups(ctx: typer.Context) -> list[str]:
    """The backups in a store that is a directory."""
    from cpkit.backup.catalog import read_catalog
    from cpkit.backup.store import open_store

    cluster = _cluster(ctx)
    store = ctx.params.get("store") or (cluster.spec.backup_store if cluster else "")
    with suppress(CpkitError, OSError):
        if store and ":" not in store:
            with open_store(str(Path(store).expanduser().absolute())) as opened:
                return [
                    "latest",
                    *(each.name for each in read_catalog(opened, cluster.name if cluster else "").backups),
                ]
    return ["latest"]


def _cluster(ctx: typer.Context) -> "Cluster | None":
    from cpkit.inventory.load import read_quietly

    with suppress(CpkitError):
        return read_quietly(ctx.params.get("inventory") or os.environ.get("CPKIT_INVENTORY", "")).cluster
    return None
