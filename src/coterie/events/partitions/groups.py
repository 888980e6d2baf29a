"""Distributes partitions over the nodes, and runs a worker for each partition that this node owns.

A group's plan assigns each partition to a member. The member with the lowest id rewrites the plan when
members join or leave, and if it fails to, the next member does. Rebalancing is cooperative: only the
partitions that move are stopped.

A member takes a partition by writing its owner entry, once the previous owner has deleted that entry or is no
longer a member. The version of the entry is the generation. Every commit by the owner checks it, so a node
that has been replaced cannot write.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import NoReturn, Protocol

import msgspec

from coterie._core.cluster.claims import Claim, Lost
from coterie._core.cluster.leases import StoreLease
from coterie._core.cluster.membership import Member, MembershipBlock, MemberState
from coterie._core.codec import record_decoder
from coterie._core.concurrency.background import Background, cancel_and_wait, wait_at_most
from coterie._core.effects.stalls import StalledWork, stalled_tasks
from coterie._core.errors import Conflict, LeaseLost
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import ABSENT, Change, ChangeBatch, Check, Commit, Put, version_of
from coterie._core.storage.reading import follow

from .keys import GroupKeys
from .planning import plans

_log = logging.getLogger("coterie.sharding")
_SETTLE_S = 0.02
"""How long the planner waits for further changes: nodes often start together."""
_NEXT_S = 0.5
"""How long the second member waits for a new plan before it writes the plan itself.

The next two members wait twice as long, the four after them three times as long, and so on. So only a few
members write at the same time, no matter how many have died.
"""
_PLANNERS = 16
"""Only this many members compute plans at all. If all of them die, the next members move up."""
_POLL_S = 5.0
"""How often a node compares the plan with the partitions that it owns, in the absence of any change."""
_encode = msgspec.msgpack.Encoder().encode
read_plan: Callable[[bytes], tuple[str, ...]] = record_decoder(tuple[str, ...], "a plan of a group")


class Worker(Protocol):
    """Works on one partition, for as long as this node owns it."""

    async def run(self) -> None:
        """Work until cancelled. This is called again after any error other than `Lost`."""
        ...

    async def finish(self, within_s: float) -> None:
        """Start no new work, and return when the work in progress has finished and is stored."""
        ...


class Unit(msgspec.Struct, frozen=True, eq=False):
    """A named set of partitions that is spread over the nodes, so that each partition has one owner."""

    name: str
    partitions: int
    work: Callable[[Ownership], Worker]
    """Creates the worker for a partition."""
    handover_s: float = 1.0
    """How long work in progress may take to finish when its partition moves to another node."""
    growing: Callable[[], int] | None = None
    """Returns the current number of partitions, for units to which other applications can add partitions."""
    planned: bool = True
    """If false, there is no plan, and `Groups.assign` says which partitions this node takes."""
    title: str = ""
    """What messages call the unit, if that is not its name."""


class Ownership(Claim):
    """This node's claim on a partition. It ends at the latest with the node's membership `lease`."""

    def __init__(self, groups: Groups, unit: Unit, partition: int, version: int, lease: StoreLease) -> None:
        put = Put(groups.keys.owner(unit.name, partition), groups.runtime.id.encode(), lease.id)
        super().__init__(groups.runtime.ports.store, put, version, groups.runtime.ports.entropy.random)
        self.groups: Groups = groups
        self.unit: str = unit.name
        self.partition: int = partition
        self.lease: StoreLease = lease
        self.worker: Worker = unit.work(self)
        self.leaving: bool = False
        """Whether this node is in the process of giving up the partition."""


class Groups:
    """Distributes partitions over the nodes. `units` contains the units that this node knows, by name."""

    def __init__(self, runtime: Runtime, keys: GroupKeys, units: Mapping[str, Unit]) -> None:
        self.runtime: Runtime = runtime
        self.keys: GroupKeys = keys
        self.units: Mapping[str, Unit] = units
        self.owned: dict[str, Ownership] = {}
        """The partitions that this node owns, by the key of their owner entry."""
        self.leaving: bool = False
        self._membership = runtime.block(MembershipBlock)
        self._membership.followers.append(lambda _event: self._changed())
        self._plans: dict[str, tuple[tuple[str, ...], int]] = {}
        self._pins: dict[str, str] = {}
        self._owners: dict[str, tuple[str, int]] = {}
        self._background = Background(runtime.ports.entropy.random)
        self._to_plan = asyncio.Event()
        self._to_take = asyncio.Event()
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._assigned: dict[str, frozenset[int]] = {}

    async def start(self) -> None:
        """Start taking partitions."""
        self._background.run("the plans of groups", self._follow)
        self._background.run("planning of groups", self._plan)
        self._background.run("the partitions of this node", self._take)

    async def retire(self, within_s: float) -> None:
        """Give up all partitions."""
        self.leaving = True
        releasing = (self._release(each, within_s) for each in tuple(self.owned.values()))
        for error in await asyncio.gather(*releasing, return_exceptions=True):
            if isinstance(error, Exception):
                _log.warning("cannot release a partition until this node's lease expires: %s", error)
        await self._background.stop()

    async def close(self) -> None:
        """Stop immediately, without contacting the Store. Idempotent."""
        self.leaving = True
        await self._background.stop()

    def assign(self, unit: str, partitions: frozenset[int]) -> list[asyncio.Task[None]]:
        """Set the partitions that this node takes of a unit that has no plan.

        Returns the worker tasks of the partitions that the node has to give up.
        """
        self._assigned[unit] = partitions
        self._to_take.set()
        mine = (each for each in self.owned.values() if each.unit == unit)
        revoked = [each for each in mine if each.partition not in partitions]
        for each in revoked:  # Now, because the partition may be assigned again before `_take` looks.
            self._give_up(each)
        return [self._tasks[each.key] for each in revoked]

    def _size(self, unit: Unit) -> int:
        """Return a unit's number of partitions. The last planner may know of more than this node does."""
        if unit.growing is None:
            return unit.partitions
        plan, _ = self._plans.get(unit.name, ((), ABSENT))
        return max(unit.growing(), len(plan))

    def _assignees(self, unit: Unit) -> Sequence[str]:
        """Return the member that should own each partition, as far as this node knows."""
        if unit.planned:
            plan = self._plans.get(unit.name, ((), ABSENT))[0][: self._size(unit)]
            if not self._pins:
                return plan
            members = {each.id for each in self._members(unit.name)}
            pins = {key: id_ for key, id_ in self._pins.items() if id_ in members}
            return [pins.get(self.keys.pin(unit.name, n), planned) for n, planned in enumerate(plan)]
        mine = self._assigned.get(unit.name, ())
        return [self.runtime.id if each in mine else "" for each in range(self._size(unit))]

    def _members(self, unit: str) -> list[Member]:
        """Return the members that can work on a unit, sorted by id."""
        return sorted(self._eligible(unit), key=lambda each: each.id)

    def _eligible(self, unit: str) -> Iterator[Member]:
        members = self._membership.membership.view.members.values()
        return (each for each in members if each.state is MemberState.SERVING and unit in each.units)

    # Tracking the state in the Store.

    def _changed(self) -> None:
        self._to_plan.set()
        self._to_take.set()

    async def _follow(self) -> NoReturn:
        await follow(self.runtime.ports.store, self.keys.groups, self._apply)

    def _apply(self, batch: ChangeBatch) -> None:
        if batch.snapshot:
            self._plans.clear()
            self._pins.clear()
            self._owners.clear()
            there = {change.key for change in batch.changes}
            for key, ownership in tuple(self.owned.items()):
                if key not in there and batch.revision >= ownership.version:
                    self._lose(ownership)
        for change in batch.changes:
            self._apply_one(change)
        if batch.snapshot or not all(change.key.startswith(self.keys.owners) for change in batch.changes):
            self._changed()
        self._to_take.set()

    def _apply_one(self, change: Change) -> None:
        if change.key.startswith(self.keys.plans):
            unit = change.key[len(self.keys.plans) :]
            if change.value is None:
                self._plans.pop(unit, None)
            else:
                self._plans[unit] = read_plan(change.value), change.version
        elif change.key.startswith(self.keys.pins):
            if change.value is None:
                self._pins.pop(change.key, None)
            else:
                self._pins[change.key] = change.value.decode()
        else:
            self._owners[change.key] = (change.value or b"").decode(), change.version

    # Planning.

    def _sizes(self) -> dict[str, int]:
        return {unit: self._size(each) for unit, each in self.units.items() if each.planned}

    def _rank(self, unit: str) -> int:
        """Return how many members are ahead of this node as planners of a unit, capped at `_PLANNERS`."""
        ahead = (each for each in self._eligible(unit) if each.id < self.runtime.id)
        return len(list(islice(ahead, _PLANNERS)))

    def _new_plans(self) -> dict[str, tuple[str, ...]]:
        """Return the new plans of the units whose plan must change. Empty if this node is not a planner."""
        sizes = self._sizes()
        if all(self._rank(unit) == _PLANNERS for unit in sizes):
            return {}
        members = {unit: [each.id for each in self._members(unit)] for unit in sizes}
        before = {unit: plan for unit, (plan, _) in self._plans.items()}
        planned = plans(before, members, sizes)
        return {unit: plan for unit, plan in planned.items() if plan != before.get(unit)}

    async def _plan(self) -> NoReturn:
        """Rewrite the plans whenever members join or leave. Runs forever."""
        store = self.runtime.ports.store
        while True:
            self._to_plan.clear()
            wanted = self._new_plans()
            if wanted and not self.leaving:
                rank = min(map(self._rank, wanted))
                await asyncio.sleep(_SETTLE_S + _NEXT_S * rank.bit_length())
                for unit, plan in self._new_plans().items():
                    # The members ahead of this node have not had their turn to write this newer plan.
                    if rank and plan != wanted.get(unit):
                        continue
                    key = self.keys.plans + unit
                    version = self._plans.get(unit, ((), ABSENT))[1]
                    try:
                        await store.commit(Commit((Put(key, _encode(plan)),), (), (Check(key, version),)))
                    except Conflict:  # Another member wrote a plan first.
                        entry = await store.get(key)
                        if entry is not None:
                            self._plans[unit] = read_plan(entry.value), version_of(entry)
            settled = None if wanted else self._sizes()
            await wait_at_most(self._to_plan, _POLL_S)
            # There is no notification when a unit gains partitions, so poll for that.
            while not self._to_plan.is_set() and self._sizes() == settled:
                await wait_at_most(self._to_plan, _POLL_S)

    # The partitions of this node.

    def stalled(self) -> Iterator[StalledWork]:
        """Yield the partitions whose worker keeps failing."""
        now = self.runtime.ports.clock.time()
        return stalled_tasks(self._background.failing(), now, "logs", "errors", "TARGET")

    async def _take(self) -> None:
        """Take the partitions that the plans assign to this node, and give up the others."""
        me = self.runtime.id
        members = self._membership.membership.view.members
        while not self.leaving:
            self._to_take.clear()
            taking = []
            for unit in self.units.values():
                for partition, member in enumerate(self._assignees(unit)):
                    key = self.keys.owner(unit.name, partition)
                    mine = self.owned.get(key)
                    holder, version = self._owners.get(key, ("", ABSENT))
                    free = holder != me and holder not in members
                    # If the entry names this node without an `Ownership`, the commit's response was lost.
                    taker = member if free else holder
                    if mine is None and taker == me:
                        check = Check(key, version if holder else ABSENT)
                        taking.append(self._take_one(unit, partition, check, holder))
                    elif mine is not None and self._is_lost(mine, holder, version):
                        self._lose(mine)
                    elif mine is not None and member != me:
                        self._give_up(mine)
            for error in await asyncio.gather(*taking, return_exceptions=True):
                if error is not None:
                    raise error
            await wait_at_most(self._to_take, _POLL_S)

    def _give_up(self, mine: Ownership) -> None:
        if not mine.leaving and not self.leaving:
            mine.leaving = True
            release = partial(self._release, mine, self.units[mine.unit].handover_s)
            self._background.run(f"giving up partition {mine.partition} of {mine.unit}", release)

    def _is_lost(self, mine: Ownership, holder: str, version: int) -> bool:
        """Return whether this node has lost a partition, to another owner or because its lease has ended.

        The lease is checked too, because versions are not comparable after the Store was restored.
        """
        is_replaced = holder != self.runtime.id and version > mine.version
        return is_replaced or self._membership.membership.lease not in {None, mine.lease}

    async def _take_one(self, unit: Unit, partition: int, check: Check, holder: str) -> None:
        key = check.key
        lease = self._membership.membership.lease
        if lease is None or not lease.valid:
            return
        if holder not in {"", self.runtime.id} and await self._membership.is_member(holder):
            return  # The holder has only just joined, so the view does not list it yet.
        put = Put(key, self.runtime.id.encode(), lease.id)
        try:
            version = await self.runtime.ports.store.commit(Commit((put,), (), (check,)))
        except Conflict, LeaseLost:  # The watch will shortly deliver the change that caused this.
            return
        ownership = self.owned[key] = Ownership(self, unit, partition, version, lease)
        self._to_take.set()  # The plan may have changed meanwhile.
        task = self._tasks[key] = self._background.run(
            f"partition {partition} of {unit.title or unit.name}", partial(self._work, ownership)
        )
        task.add_done_callback(lambda _task: self._forget(ownership))

    async def _work(self, ownership: Ownership) -> None:
        try:
            await ownership.worker.run()
        except Lost:
            _log.info("partition %d of %s moved to another node", ownership.partition, ownership.unit)

    def _forget(self, ownership: Ownership) -> None:
        ownership.ended = True
        if self.owned.get(ownership.key) is ownership:
            del self.owned[ownership.key]
            del self._tasks[ownership.key]
        self._to_take.set()

    def _lose(self, ownership: Ownership) -> None:
        if not ownership.ended:
            ownership.ended = True
            self._tasks[ownership.key].cancel()

    async def _release(self, ownership: Ownership, within_s: float) -> None:
        """Finish the work in progress on a partition, and release it for another member to take."""
        if ownership.ended:
            return
        task = self._tasks[ownership.key]
        with suppress(Lost):
            await ownership.worker.finish(within_s)
            await ownership.commit(Commit((), (ownership.key,)))
        await cancel_and_wait([task])
