"""Spreads the splits of an app over two more engines, and moves their partitions while faults happen."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import msgspec

from ....errors import Unavailable
from ....gateway.admin.splits import drain_database, find_split, rebalance_split
from ....kernel import Block, Ports, Runtime
from ....ports.context import current
from ....ports.store import Commit, Store
from ....state.strong import Split
from ....state.strong.splits.block import SplitBlock
from ..nodes import Watch, connected
from ..standin import StandIn
from .recording import MAIN_REVISIONS

if TYPE_CHECKING:
    from .scenario import Stage

__all__ = ["Shards"]

_OPERATOR = "operator"


class Shards:
    """The hosts `shard-1` and `shard-2`, and an operator who drains and refills them."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self.engines: dict[str, StandIn] = {
            f"memory://{name}": StandIn(stage.world, name) for name in ("shard-1", "shard-2")
        }
        self.hosts: list[str] = [*(each.name for each in self.engines.values()), _OPERATOR]
        self.moved: int = 0
        """How many partitions the operator has asked to move."""
        self._splits = stage.app.declared(Split)
        book = stage.notebook
        book.split = tuple(f"{book.prefix}{name}/" for each in self._splits.values() for name in each.maps)

    async def start(self) -> None:
        """Start the hosts."""
        for engine in self.engines.values():
            await engine.start()
        await self._stage.world.start(_OPERATOR, self._operate)

    def watch(self, watch: Watch) -> Watch:
        """Give a host the shards, and record its operations in front of the router."""

        def with_shards(ports: Ports) -> Ports:
            shards = {url: engine.open().store for url, engine in self.engines.items()}
            return msgspec.structs.replace(watch.ports(ports), store=_Main(ports.store), shards=shards)

        class Recording(Block):
            name = "recording"

            def __init__(self, runtime: Runtime) -> None:
                super().__init__(runtime)
                runtime.ports = msgspec.structs.replace(runtime.ports, store=watch.ports(runtime.ports).store)

        store = " ".join(f"{name}={','.join(self.engines)}" for name in self._splits)
        return replace(watch, ports=with_shards, blocks=(*watch.blocks, Recording), store=store)

    async def _operate(self) -> None:
        stage = self._stage
        watch = stage.watch(_OPERATOR, quiet=True)
        async with connected(stage.engine, stage.trial.app, watch=watch):
            block: SplitBlock = current().bindings[SplitBlock]
            runtime, duration_s = block.runtime, stage.trial.duration_s
            while stage.world.time + (pause_s := random.random() * duration_s / 2) < duration_s:  # noqa: S311
                await asyncio.sleep(pause_s)
                name, url = random.choice(list(self._splits)), random.choice(list(self.engines))  # noqa: S311
                with suppress(Unavailable):
                    self.moved += await rebalance_split(runtime, name) or await drain_database(
                        runtime, name, url
                    )
                    await block.move(find_split(runtime, name))


class _Main:
    """The main database. A two-phase commit has a revision here, too, which the router does not return."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def commit(self, commit: Commit) -> int:
        revision = await self._store.commit(commit)
        MAIN_REVISIONS.get([]).append(revision)
        return revision
