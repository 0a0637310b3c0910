"""Shell completion. It never contacts a host or a remote backup location, and never prints errors."""

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from cpkit.errors import CpkitError

if TYPE_CHECKING:
    from cpkit.inventory.cluster import Cluster


def inventories() -> list[str]:
    """Complete the names of inventories and labs."""
    from cpkit.paths import named_inventories

    return [name for names in named_inventories() for name in names]


def nodes(ctx: typer.Context) -> list[str]:
    """Complete the node names of the inventory given earlier on the command line."""
    cluster = _cluster(ctx)
    return [node.name for node in cluster.nodes] if cluster else []


def backups(ctx: typer.Context) -> list[str]:
    """Complete the names of backups stored in a local directory."""
    from cpkit.backup.catalog import read_catalog
    from cpkit.backup.store import open_store

    cluster = _cluster(ctx)
    store = ctx.params.get("store") or (cluster.spec.backup_store if cluster else "")
    with suppress(CpkitError, OSError):
        if store and ":" not in store:
            with open_store(str(Path(store).expanduser().absolute())) as opened:
                catalog = read_catalog(opened, cluster.name if cluster else "")
                return ["latest", *(backup.name for backup in catalog.backups)]
    return ["latest"]


def _cluster(ctx: typer.Context) -> "Cluster | None":
    from cpkit.inventory.load import read_quietly

    with suppress(CpkitError):
        return read_quietly(ctx.params.get("inventory") or os.environ.get("CPKIT_INVENTORY", "")).cluster
    return None
