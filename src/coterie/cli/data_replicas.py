"""The part of `coterie data` for eventual and causal maps, which are on the nodes' disks."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ..errors import AlreadyExists, InvalidConfiguration, NotFound
from ..gateway.admin.text import listed
from ..node import App, NodeConfig
from ..node.data_file import DataFile
from ..ports.system import SystemEntropy
from ..state.merged.backup import Backup, install, new_backup, replicas_in, roster_in
from ..state.merged.directories import IMPORTED, replicas_directory
from ..state.merged.maps import MergedMap
from ..state.merged.roster import ReplicaState, digest_of

__all__ = ["compare_replicas", "importing_replica", "local_replicas"]


@asynccontextmanager
async def local_replicas(app: App, config: NodeConfig) -> AsyncIterator[Backup]:
    """Merge the replicas of stopped nodes. Raises `NotFound` unless all of them are on this machine."""
    root = replicas_directory(app.name, config)
    async with new_backup(app, SystemEntropy()) as merged:
        await merged.add_directories(root)
        roster, here = roster_in(root)
        absent = [
            n for n, each in roster.records.items() if each.state < ReplicaState.FORGOTTEN and n not in here
        ]
        if absent or not replicas_in(root):
            raise NotFound(
                f"{root} does not have the eventual and causal maps of {listed(absent or ['any node'])}",
                hint="check --data; or add --engine-only, and use `coterie maps backup` while nodes run",
            )
        yield merged


@asynccontextmanager
async def importing_replica(
    app: App, config: NodeConfig, file: DataFile, *, replace: bool
) -> AsyncIterator[int]:
    """Yield how many keys `file` has. If the `async with` succeeds, leave them for the nodes to merge."""
    root = replicas_directory(app.name, config)
    layouts = sorted((name, each.logs) for name, each in app.declared(MergedMap).items())
    name = f"{digest_of((file.end.checksum, layouts)):012x}"
    if not app.declared(MergedMap):
        raise InvalidConfiguration(
            "the file has eventual or causal maps, but the app declares none", hint="add --engine-only"
        )
    if replace and any(each.name != IMPORTED + name for each in replicas_in(root)):
        raise AlreadyExists(
            "eventual and causal maps cannot be replaced, since any other replica would bring its data back",
            hint=f"stop all nodes and move {root} away on every machine; or add --engine-only",
        )
    async with new_backup(app, SystemEntropy(), file.replica()) as saved:  # This checks keys and types.
        yield len(saved)
        await install(root, name, saved.records())


async def compare_replicas(app: App, config: NodeConfig, file: DataFile) -> tuple[int, int, int]:
    """Return how many keys `file` has, how many of them differ on this machine, and how many it lacks."""
    async with (
        new_backup(app, SystemEntropy(), file.replica()) as saved,
        new_backup(app, SystemEntropy()) as here,
    ):
        await here.add_directories(replicas_directory(app.name, config))
        return len(saved), *saved.difference(here)
