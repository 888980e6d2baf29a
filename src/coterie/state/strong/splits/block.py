"""`SplitBlock`: plans moves, resumes them, and finishes the commits of processes that died."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from ....errors import CoterieError, Outcome, Unavailable
from ....kernel import Block, Runtime, ask
from ....kernel.membership import MembershipBlock
from ....kernel.telemetry import Family, counters, gauges
from ....ports.background import Background
from ..split import Split
from .mover import carry_out_plan
from .partitions import ABANDONED_S, Partitions
from .reading import together
from .records import MAIN, Sharding, Table, balanced
from .router import Router

__all__ = ["SplitBlock"]

_log = logging.getLogger("coterie.state")

_POLL_S = 1.0
_ASK_S = 10.0


class SplitBlock(Block):
    """Runs wherever the Store is a `Router`."""

    name = "splits"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        runtime.bindings[Split] = runtime.ports.store  # `StateBlock` asks it which maps are split.
        self.splits: Mapping[str, Partitions] = cast("Router", runtime.ports.store).splits
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=5)

    async def open(self) -> None:
        self.runtime.bindings[SplitBlock] = self
        self.runtime.control.serve("split", str, self._describe)
        for name, split in self.splits.items():
            await self._spread_if_new(split)
            self._background.run(f"following the split {name}", partial(self._follow, split))

    async def run(self) -> None:
        for name, split in self.splits.items():
            routing = split.routing
            if unused := sorted(routing.listed.keys() - routing.table.needed):
                names = " and ".join(map(routing.describe, unused))
                _log.warning("the split %s does not use %s; see `coterie splits rebalance`", name, names)
            if routing.unreached:
                _log.warning("the split %s cannot reach %s", name, routing.why_unreached())
            self._background.run(f"moving the split {name}", partial(self._resume, split))
            self._background.run(f"finishing commits of the split {name}", partial(self._sweep, split))

    async def close(self) -> None:
        await self._background.stop()
        for split in self.splits.values():
            await split.close()

    def status(self) -> Mapping[str, Any]:
        tables = {name: split.routing.table for name, split in self.splits.items()}
        return {
            name: f"has {table.to_move} partitions to move" for name, table in tables.items() if table.to_move
        }

    def collect(self) -> Iterable[Family]:
        yield gauges(
            "coterie_split_partitions",
            "Partitions of a split in each database.",
            ("split", "database"),
            Counter(
                (name, each) for name, split in self.splits.items() for each in split.routing.table.owners
            ),
        )
        yield gauges(
            "coterie_split_partitions_to_move",
            "Partitions that are not yet where the plan says.",
            ("split",),
            {(name,): split.routing.table.to_move for name, split in self.splits.items()},
        )
        yield counters(
            "coterie_split_two_phase_commits_total",
            "Commits to a split that also involved the main database.",
            ("split",),
            {(name,): split.two_phase_commits for name, split in self.splits.items()},
        )

    async def plan(self, split: Partitions, databases: Callable[[Table], Collection[str]]) -> Table:
        """Plan to spread a split evenly over `databases(table)`. Nodes carry the plan out, or `move` does."""
        routing = split.routing
        await self._check_nodes(split, databases(await routing.refresh()))

        def change(table: Table) -> Table:
            plan = balanced(table.plan or table.owners, databases(table))
            return replace(table, sharding=routing.sharding, plan=plan, urls=table.urls | routing.listed)

        return await routing.update(change)

    async def move(self, split: Partitions) -> bool:
        """Carry out the plan. Return false if another process is doing so."""
        runtime, routing = self.runtime, split.routing
        return (await routing.refresh()).next_move() is None or await carry_out_plan(
            split, runtime.name, runtime.lease_s, lambda: self._check_nodes(split, routing.table.plan)
        )

    async def _spread_if_new(self, split: Partitions) -> None:
        """Use all databases from the first start on. Only an operator starts a move of existing data."""
        routing = split.routing
        if routing.table.plan or routing.unreached or not routing.listed.keys() - {MAIN}:
            return
        if not await routing.map_with_data(routing.main, routing.sharding.maps):
            with suppress(Unavailable):  # For instance in a rolling change. `run` warns about it.
                await self.plan(split, lambda table: set(table.plan or routing.listed))
                await self.move(split)

    async def _describe(self, name: str) -> tuple[Sharding, list[str]] | None:
        if name not in self.splits:
            return None
        routing = self.splits[name].routing
        await together([routing.refresh(), routing.reach()])
        return routing.sharding, list(routing.listed)

    async def _check_nodes(self, split: Partitions, databases: Collection[str]) -> None:
        """Raise `Unavailable` unless every node shards as this process does, and has reached `databases`."""
        runtime, routing = self.runtime, split.routing
        answer: Any = tuple[Sharding, list[str]] | None
        for member in list(runtime.block(MembershipBlock).members):
            if not member.address or member.id == runtime.id:
                continue
            try:
                channel = runtime.channels[member.address]
                known = await ask(channel, "split", answer, timeout_s=_ASK_S, body=routing.name)
            except CoterieError:
                known = None
            if known is None:
                problem = "does not know the split, or does not answer"
            elif known[0] != routing.sharding:
                problem = "declares other maps or another `until` for it"
            elif missing := set(databases) - {MAIN, *known[1]}:
                problem = f"has not connected to {routing.describe(min(missing))}"
            else:
                continue
            raise Unavailable(
                f"the split {routing.name!r} cannot move yet: the node {member.name} {problem}",
                hint=f"first restart all nodes with the same program and --store {routing.name}=...",
                outcome=Outcome.NOT_APPLIED,
            )

    async def _follow(self, split: Partitions) -> None:
        """Keep the table fresh: a database that was drained and shut down cannot redirect anybody."""
        while True:
            await asyncio.sleep(_POLL_S)
            await split.routing.refresh()

    async def _resume(self, split: Partitions) -> None:
        while True:
            if split.routing.table.next_move() is not None:
                await self.move(split)
            await asyncio.sleep(_POLL_S)

    async def _sweep(self, split: Partitions) -> None:
        """Finish abandoned commits that no reader comes across, so that watchers see them."""

        async def sweep(database: str) -> None:
            for seen in await split.guards(database, range(len(split.routing.table.placements))):
                if seen.guard.intent is not None:
                    await split.finish_if_abandoned(seen)

        while True:
            await asyncio.sleep(2 * ABANDONED_S)
            await split.routing.undo_abandoned_joins()
            await together(map(sweep, sorted(set(split.routing.table.owners) - {MAIN})))
