"""The least that the base asks of a server, in memory, behind a network that loses requests and answers."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from coterie._core.ports import Consistency, Durability, SharingScope, StoreGuarantees
from coterie._core.system import SystemEntropy
from coterie.engines.records import (
    END,
    KEY,
    ConditionFailed,
    RecordConfig,
    RecordStore,
    StoredRecord,
    TransactionPlan,
)
from coterie.errors import Outcome, Unavailable

GUARANTEES = StoreGuarantees(
    engine="records",
    consistency=Consistency.LINEARIZABLE,
    durability=Durability.POWER_LOSS,
    scope=SharingScope.NETWORK,
    max_commit_keys=48,
)


@dataclass
class Site:
    """A `Server` for any number of clients, and a `StoreFixture` of them."""

    checks_ranges: bool = False
    chance: random.Random = field(default_factory=lambda: random.Random(0))
    losses: float = 0.0
    """The share of the requests that are lost, come late, or lose their answer."""
    is_down: bool = False
    requests: int = 0
    records: dict[bytes, StoredRecord] = field(default_factory=dict)
    revision: int = 0
    clients: list[RecordStore] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def store(self) -> RecordStore:
        return self.clients[0]

    async def connect(self) -> RecordStore:
        self.clients.append(RecordStore(self, RecordConfig(server_name="site"), GUARANTEES, SystemEntropy()))
        await (client := self.clients[-1]).open()
        return client

    async def reopen(self) -> RecordStore:
        await self.close_all()
        return await self.connect()

    async def close_all(self) -> None:
        while self.clients:
            await self.clients.pop().close()

    async def get(self, keys: Sequence[bytes]) -> list[StoredRecord | None]:
        return await self._ask(lambda: [self.records.get(key) for key in keys])

    async def scan(self, start: bytes, end: bytes, limit: int | None) -> tuple[list[StoredRecord], int]:
        return await self._ask(lambda: (self._between(start, end)[:limit], self.revision))

    async def owned(self, lease: int) -> list[StoredRecord]:
        return await self._ask(lambda: [each for each in self.records.values() if each.lease == lease])

    async def apply(self, plan: TransactionPlan) -> int:
        return await self._ask(lambda: self._apply(plan))

    async def states(self, prefix: bytes) -> AsyncGenerator[tuple[list[StoredRecord], int]]:
        while True:
            changed = self.changed
            yield await self.scan(prefix, prefix + END, None)
            await changed.wait()

    async def close(self) -> None: ...

    def _between(self, start: bytes, end: bytes) -> list[StoredRecord]:
        return sorted(each for each in self.records.values() if start <= each.key < end)

    def _apply(self, plan: TransactionPlan) -> int:
        assert self.checks_ranges or not plan.ranges
        for key, version in plan.guards.items():
            if (self.records[key].version if key in self.records else 0) != version:
                raise ConditionFailed(key)
        for key in plan.present:
            if key not in self.records:
                raise ConditionFailed(key)
        if any(len(self._between(start, end)) != count for start, end, count in plan.ranges):
            raise ConditionFailed(KEY)
        self.revision += bool(plan.writes)
        for key, write in plan.writes.items():
            self.records.pop(key, None)
            if write is not None:
                self.records[key] = StoredRecord(key, write[0], self.revision, write[1])
        if any(key.startswith(KEY) for key in plan.writes):
            self.changed.set()
            self.changed = asyncio.Event()
        return self.revision

    async def _ask[T](self, answer: Callable[[], T]) -> T:
        def unheard() -> None:
            try:
                answer()
            except ConditionFailed:
                return

        self.requests += 1
        await asyncio.sleep(self.chance.uniform(0, 0.004))
        if self.is_down:
            raise Unavailable("it is down", outcome=Outcome.NOT_APPLIED)
        if self.chance.random() < self.losses:
            if after_s := self.chance.choice([None, 1e-6, self.chance.uniform(0, 3)]):
                asyncio.get_running_loop().call_later(after_s, unheard)
            await asyncio.sleep(0.01)
            raise Unavailable("the connection broke")
        try:
            return answer()
        finally:
            await asyncio.sleep(self.chance.uniform(0, 0.004))


@asynccontextmanager
async def running(site: Site) -> AsyncIterator[Site]:
    try:
        await site.connect()
        yield site
    finally:
        await site.close_all()
