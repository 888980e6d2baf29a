"""One transaction over three databases, in which something breaks at one of its moments."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Literal

from money import ALL, Accounts, app, bank, purse, save, vault

from coterie import CoterieError
from coterie._core.cluster.membership import MembershipBlock
from coterie._core.node import Node
from coterie._core.ports import Store
from coterie._core.ports.store import Commit
from coterie._core.storage.table import Table
from coterie.errors import Outcome, Unavailable
from coterie.testing import Cluster
from coterie.two_phase import TwoPhaseBlock
from coterie.two_phase.coordinator import GlobalTransaction, prefix_of

Fault = Literal["dies", "stands still", "gets no answer", "is cut off"]
"""What happens to the node, before or after it has done something."""
MOMENTS = 7
"""The record; two databases prepare; the decision; two databases commit; the record is deleted."""


class Moment:
    """Counts what a node does, and lets the fault happen before or after that with a number."""

    def __init__(self, number: int, fault: Fault, *, before: bool) -> None:
        self.number = number
        self.fault = fault
        self.before = before
        self.reached = asyncio.Event()
        self.over = asyncio.Event()
        self._count = 0

    def watch(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def watched(*arguments: Any, **named: Any) -> Any:
            self._count += 1
            if self.fault == "is cut off" and self.reached.is_set() and self._count == self.number + 1:
                raise Unavailable("the connection is refused", outcome=Outcome.NOT_APPLIED)
            here = self._count == self.number
            if here and self.before:
                await self._break()
            result = await function(*arguments, **named)
            if here and not self.before:
                await self._break()
            return result

        return watched

    async def _break(self) -> None:
        self.reached.set()
        if self.fault in {"gets no answer", "is cut off"}:
            raise Unavailable("the answer is lost")
        await self.over.wait()


class WatchedStore:
    """The Store of the node: each commit about transactions over several databases counts."""

    def __init__(self, inner: Store, moment: Moment) -> None:
        self._inner = inner
        self._watched = moment.watch(inner.commit)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    async def commit(self, commit: Commit) -> int:
        keys = (*(put.key for put in commit.puts), *commit.deletes)
        counts = any(key.startswith(prefix_of(app.name)) for key in keys)
        revision: int = await (self._watched if counts else self._inner.commit)(commit)
        return revision


class WatchedCluster(Cluster):
    """Two nodes. The first one has the moment."""

    def __init__(self, moment: Moment) -> None:
        super().__init__(app, nodes=2, lease_s=10)
        self._moment = moment
        self._told: set[str] = set()
        """Which databases the second node has told how to end a transaction, by the name of their part."""

    @property
    def store(self) -> Store:
        assert self._engine is not None
        assert self._engine.store is not None
        return self._engine.store

    def _store_of(self, name: str, store: Store) -> Store:
        return store if self.nodes else WatchedStore(store, self._moment)  # type: ignore[return-value]

    async def __aenter__(self) -> WatchedCluster:
        await super().__aenter__()
        for database in (bank, vault):
            participant: Any = self.nodes[0].runtime.block(TwoPhaseBlock).participants[database.name]
            participant.end = self._moment.watch(participant.end)
            participant.begin = self._begin_watched(participant.begin)
            witness: Any = self.nodes[1].runtime.block(TwoPhaseBlock).participants[database.name]
            witness.end = self._note(witness.end)
        return self

    def _note(self, end: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def noted(name: str, number: str, *, commit: bool) -> Any:
            try:
                return await end(name, number, commit=commit)
            finally:
                self._told.add(name.partition("/money/")[2])

        return noted

    def _begin_watched(self, begin: Callable[[], Awaitable[Any]]) -> Callable[[], Awaitable[Any]]:
        async def begin_watched() -> Any:
            branch = await begin()
            branch.prepare = self._moment.watch(branch.prepare)
            return branch

        return begin_watched

    async def taken_over(self) -> bool:
        """Return whether the second node has done what it can about each transaction."""
        told = True
        records = Table(self.store, prefix_of(app.name), GlobalTransaction, "a transaction")
        for id_, record in (await records.all()).items():
            told = told and self._told >= {f"{id_}/{database}" for database in record.branches}
        return told


async def count_out(witness: Node, member: str) -> None:
    """Let a node be no member any more, as if it had been silent for too long."""
    membership = witness.runtime.block(MembershipBlock)
    for each in membership.members:
        if each.id == member:
            await membership.membership.evict(each)


async def trial(outside: Accounts, number: int, fault: Fault, *, before: bool, within_s: float = 60) -> str:
    """Save 100 cents with a fault, and return what is wrong with the money then."""
    moment = Moment(number, fault, before=before)
    async with WatchedCluster(moment) as cluster:
        await outside.reset()
        first, second = cluster.nodes
        saving = asyncio.create_task(save(100))
        reached = asyncio.create_task(moment.reached.wait())
        await asyncio.wait({saving, reached}, return_when=asyncio.FIRST_COMPLETED)
        assert reached.done(), f"the transaction has no moment {number}"
        if fault == "dies":
            saving.cancel()
            await cluster.kill(0)
        if fault in {"dies", "stands still"}:
            await count_out(second, first.id)
        if fault == "stands still":
            async with asyncio.timeout(within_s):
                while not await cluster.taken_over():
                    await asyncio.sleep(0.01)
            moment.over.set()
        try:
            async with asyncio.timeout(within_s):
                [ended] = await asyncio.gather(saving, return_exceptions=True)
            await outside.wait_settled(cluster.store, within_s)
        except TimeoutError:
            return "a transaction is left in doubt"
        cents = [await purse.get("ada", 0), *await outside.cents()]
    done = [ALL - 100, 50, 50]
    if isinstance(ended, int) or (fault == "dies" and cents == done):
        allowed = [done]
    elif isinstance(ended, CoterieError) and ended.outcome is Outcome.UNKNOWN:
        allowed = [done, [ALL, 0, 0]]
    else:
        allowed = [[ALL, 0, 0]]
    return "" if cents in allowed else f"{cents} after {ended!r}"
