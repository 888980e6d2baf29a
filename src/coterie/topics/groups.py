"""`Groups`: which node works on which partition.

A group's plan gives each partition to a member. The first member, by its id, writes it when members come and
go; if it does not, the next one does. A member takes a partition that the plan gives to it by creating the
entry of its owner, once the owner before has deleted it or its lease has ended. Each write of the owner
demands that this entry is unchanged. So a node that was replaced writes nothing more.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import NoReturn, Protocol

import msgspec

from ..background import Background, cancel_and_wait, wait_at_most
from ..codec import record_decoder
from ..errors import Conflict, LeaseLost
from ..membership import MembershipBlock, MemberState
from ..ports.store import ABSENT, Batch, Check, Commit, Fence, Put, version_of
from ..runtime import Runtime, follow
from .events import encode
from .keys import Keys
from .planning import plans

__all__ = ["Groups", "Ownership", "Replaced", "Unit", "Worker"]

_log = logging.getLogger("coterie.topics")
_SETTLE_S = 0.02
"""How long the planner waits for further changes: nodes often start together."""
_NEXT_S = 0.5
"""How much longer each further member waits for a plan before it makes one."""
_HANDOVER_S = 1.0
"""How long handlers may take to end when their partition moves to another node."""
_LOOK_S = 5.0
"""How often a node compares the plan with what it does, if nothing seems to change."""
_read_plan = record_decoder(tuple[str, ...], "a plan of a group")


class Replaced(Exception):
    """Another node works on the partition now, or nobody does."""


class Worker(Protocol):
    """Works on one partition, for as long as this node owns it."""

    async def run(self) -> None:
        """Work until cancelled. It is called again after an error, unless that is `Replaced`."""
        ...

    async def finish(self, within_s: float) -> None:
        """Begin nothing new, and return when what is under way has ended and is written down."""
        ...


class Unit(msgspec.Struct, frozen=True, eq=False):
    """A group and its topic, or the relays of a topic: something whose partitions the nodes share."""

    name: str
    partitions: int
    work: Callable[[Ownership], Worker]
    """Returns what works on a partition."""


class Ownership:
    """The right of this node to work on a partition."""

    def __init__(self, groups: Groups, unit: Unit, partition: int, version: int) -> None:
        self.groups: Groups = groups
        self.unit: str = unit.name
        self.partition: int = partition
        self.version: int = version
        self.key: str = groups.keys.owner(unit.name, partition)
        self._store = groups.runtime.ports.store
        self.worker: Worker = unit.work(self)
        self.leaving: bool = False
        """Whether this node is giving it up."""

    @property
    def checks(self) -> tuple[Check, ...]:
        """The check that succeeds for exactly as long as this node owns the partition."""
        return (Check(self.key, self.version),)

    @property
    def fences(self) -> tuple[Fence, ...]:
        """None: the check is enough."""
        return ()

    async def commit(self, commit: Commit) -> None:
        """Make a commit; raise `Replaced` if this node does not own the partition any more."""
        try:
            await self._store.commit(msgspec.structs.replace(commit, checks=(*commit.checks, *self.checks)))
        except Conflict as error:
            raise Replaced from error


class Groups:
    """Shares partitions among the nodes. `units` are those that this node knows, by name."""

    def __init__(self, runtime: Runtime, keys: Keys, units: Mapping[str, Unit]) -> None:
        self.runtime: Runtime = runtime
        self.keys: Keys = keys
        self.units: Mapping[str, Unit] = units
        self.owned: dict[str, Ownership] = {}
        """What this node works on, by the key of the owner's entry."""
        self.leaving: bool = False
        self._membership = runtime.block(MembershipBlock)
        self._membership.followers.append(lambda _event: self._changed())
        self._plans: dict[str, tuple[tuple[str, ...], int]] = {}
        self._owners: dict[str, tuple[str, int]] = {}
        self._background = Background(runtime.ports.entropy.random)
        self._to_plan, self._to_take = asyncio.Event(), asyncio.Event()
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def start(self) -> None:
        """Begin to take partitions."""
        self._background.run("the plans of groups", self._follow)
        self._background.run("planning of groups", self._plan)
        self._background.run("the partitions of this node", self._take)

    async def retire(self, within_s: float) -> None:
        """Give up all partitions."""
        self.leaving = True
        releasing = (self._release(each, within_s) for each in tuple(self.owned.values()))
        for error in await asyncio.gather(*releasing, return_exceptions=True):
            if isinstance(error, Exception):
                _log.warning("a partition is given up only when the lease of this node ends: %s", error)
        await self._background.stop()

    async def close(self) -> None:
        """Stop at once, without a word to the Store. Idempotent."""
        self.leaving = True
        await self._background.stop()

    # What the Store says.

    def _changed(self) -> None:
        self._to_plan.set()
        self._to_take.set()

    async def _follow(self) -> NoReturn:
        await follow(self.runtime.ports.store, self.keys.groups, self._apply)

    def _apply(self, batch: Batch) -> None:
        if batch.snapshot:
            self._plans.clear()
            self._owners.clear()
            there = {change.key for change in batch.changes}
            for key, ownership in tuple(self.owned.items()):
                if key not in there and batch.revision >= ownership.version:
                    self._lose(ownership)
        for change in batch.changes:
            if change.key.startswith(self.keys.plans):
                unit = change.key[len(self.keys.plans) :]
                if change.value is None:
                    self._plans.pop(unit, None)
                else:
                    self._plans[unit] = _read_plan(change.value), change.version
            elif change.value is None:
                self._owners.pop(change.key, None)
            else:
                self._owners[change.key] = change.value.decode(), change.version
            mine = self.owned.get(change.key)
            if mine is not None and change.version > mine.version:
                self._lose(mine)
        self._changed()

    # Planning.

    def _wanted(self) -> dict[str, tuple[str, ...]]:
        """Return the plans that are not as they should be."""
        serving = [each for each in self._membership.members if each.state is MemberState.SERVING]
        members = {unit: [each.id for each in serving if unit in each.subscriptions] for unit in self.units}
        before = {unit: self._plans.get(unit, ((), ABSENT))[0] for unit in self.units}
        planned = plans(before, members, {unit: each.partitions for unit, each in self.units.items()})
        return {unit: plan for unit, plan in planned.items() if plan and plan != before[unit]}

    async def _plan(self) -> NoReturn:
        """Write plans when members come and go, for ever."""
        store = self.runtime.ports.store
        while True:
            self._to_plan.clear()
            if self._wanted() and not self.leaving:
                before = sorted(each.id for each in self._membership.members if each.id < self.runtime.id)
                await asyncio.sleep(_SETTLE_S + _NEXT_S * len(before))
                for unit, plan in self._wanted().items():
                    key, version = self.keys.plans + unit, self._plans.get(unit, ((), ABSENT))[1]
                    try:
                        await store.commit(Commit((Put(key, encode(plan)),), (), (Check(key, version),)))
                    except Conflict:  # Another member was first.
                        entry = await store.get(key)
                        if entry is not None:
                            self._plans[unit] = _read_plan(entry.value), version_of(entry)
            await wait_at_most(self._to_plan, _LOOK_S)

    # The partitions of this node.

    async def _take(self) -> NoReturn:
        """Take the partitions that the plans give to this node, and give up the others, for ever."""
        me = self.runtime.id
        while True:
            self._to_take.clear()
            taking = []
            for unit in self.units.values():
                plan, _ = self._plans.get(unit.name, ((), ABSENT))
                for partition, member in enumerate(plan[: unit.partitions]):
                    key = self.keys.owner(unit.name, partition)
                    mine = self.owned.get(key)
                    if mine is None and member == me and key not in self._owners and not self.leaving:
                        taking.append(self._take_one(unit, partition, key))
                    elif mine is not None and member != me and not mine.leaving:
                        mine.leaving = True
                        self._background.run(
                            f"giving up partition {partition} of {unit.name}",
                            partial(self._release, mine, _HANDOVER_S),
                        )
            await asyncio.gather(*taking)
            await wait_at_most(self._to_take, _LOOK_S)

    async def _take_one(self, unit: Unit, partition: int, key: str) -> None:
        lease = self._membership.membership.lease
        if lease is None or not lease.valid:
            return
        put = Put(key, self.runtime.id.encode(), lease.id)
        try:
            version = await self.runtime.ports.store.commit(Commit((put,), (), (Check(key, ABSENT),)))
        except Conflict:
            entry = await self.runtime.ports.store.get(key)
            if entry is None or entry.value != put.value:
                return
            version = entry.version  # The answer to an earlier attempt was lost.
        except LeaseLost:
            return
        ownership = self.owned[key] = Ownership(self, unit, partition, version)
        task = self._tasks[key] = self._background.run(
            f"partition {partition} of {unit.name}", self._until_replaced(ownership)
        )
        task.add_done_callback(lambda _task: self._forget(ownership))

    def _until_replaced(self, ownership: Ownership) -> Callable[[], Awaitable[None]]:
        async def work() -> None:
            try:
                await ownership.worker.run()
            except Replaced:
                _log.info("partition %d of %s has another owner", ownership.partition, ownership.unit)

        return work

    def _forget(self, ownership: Ownership) -> None:
        if self.owned.get(ownership.key) is ownership:
            del self.owned[ownership.key]
            del self._tasks[ownership.key]
        self._to_take.set()

    def _lose(self, ownership: Ownership) -> None:
        self._tasks[ownership.key].cancel()

    async def _release(self, ownership: Ownership, within_s: float) -> None:
        """Finish what is under way in a partition, and let another member take it."""
        task = self._tasks.get(ownership.key)
        try:
            await ownership.worker.finish(within_s)
            await ownership.commit(Commit((), (ownership.key,)))
        except Replaced:
            pass
        finally:
            if task is not None:
                await cancel_and_wait([task])
