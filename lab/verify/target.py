"""The operations that workloads perform, carried out on an engine's store and log."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from coterie._core.effects import PLAIN
from coterie._core.ports import Log, Store
from coterie._core.ports.log import Record
from coterie._core.ports.rows import Rows
from coterie._core.ports.store import ABSENT, Check, Commit, Fence, Put, version_of
from coterie._core.storage.commits import erase
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import Conflict, CoterieError, Outcome, Unavailable
from coterie.replicated.crdt import AddWinsSet, CrdtEntries, Delta, Dot, kind_of
from coterie.replicated.large.on_rows import OnRows

from .parcels import Parcels
from .trips import Trips

MicroOperation = tuple[str, str, Any]
"""A step of a transaction: ("append", key, element), or ("r", key, None), whose result replaces the None."""

ACCOUNTS = ("a", "b", "c", "d", "e")
OPENING_BALANCE = 100
"""The balance of each account at the beginning."""
PARTITIONS = ("0", "1")

_NUMBERS = kind_of(AddWinsSet[int])
_ATTEMPTS = 4
_SCAN_LIMIT = 10_000
_DELETED_AT_ONCE = 100


@dataclass(frozen=True, slots=True)
class Lock:
    """A lock that was acquired. Its token is greater than that of every earlier holder."""

    token: int
    lease: int


class Target:
    """The operations of one client. Everything it writes lies under `prefix`.

    An operation raises an error with the outcome `not_applied` only if it certainly had no effect, and none
    repeats what may have been applied.
    """

    def __init__(
        self,
        store: Store | None,
        log: Log | None,
        prefix: str,
        trips: Trips | None = None,
        parcels: Parcels | None = None,
        *,
        rows: Rows | None = None,
    ) -> None:
        self.keeps_state: bool = store is not None
        self._store = store
        self.log = log
        self.trips = trips
        self.parcels = parcels
        self.large: OnRows | None = None
        if rows:
            self.large = OnRows(rows, None, SystemEntropy(), SystemClock().time)
        self._prefix = prefix

    def _key(self, kind: str, key: str) -> str:
        return f"{self._prefix}/{kind}/{key}"

    @property
    def store(self) -> Store:
        if self._store is None:
            raise Unavailable("the engine has no store", outcome=Outcome.NOT_APPLIED)
        return self._store

    async def prepare(self) -> None:
        """Create the bank workload's accounts and the log workload's topic. Called once for each run."""
        if self.keeps_state:
            names = [self._key("bank", account) for account in ACCOUNTS]
            await self.store.commit(Commit(puts=tuple(Put(name, _number(OPENING_BALANCE)) for name in names)))
        if self.log is not None:
            await self.log.create(self._topic, len(PARTITIONS))

    async def clear(self) -> None:
        """Delete what all clients have written."""
        while self.keeps_state:
            page = await self.store.scan(f"{self._prefix}/", limit=_DELETED_AT_ONCE)
            if not page.entries:
                break
            await erase(self.store, [entry.key for entry in page.entries])
        if self.log is not None:
            await self.log.delete(self._topic)

    # register

    async def read(self, key: str) -> int | None:
        """Return the value of a register, None for one that was never written."""
        entry = await _without_effect(self.store.get(self._key("register", key)))
        return None if entry is None else int(entry.value)

    async def write(self, key: str, value: int) -> None:
        await self.store.commit(Commit(puts=(Put(self._key("register", key), _number(value)),)))

    async def compare_and_set(self, key: str, old: int | None, new: int) -> None:
        """Write `new` if the value is `old`. Raises `Conflict` if it is not."""
        name = self._key("register", key)
        entry = await _without_effect(self.store.get(name))
        current = None if entry is None else int(entry.value)
        if current != old:
            raise Conflict(f"{name} is not {old}")
        check = Check(name, version_of(entry))
        await self.store.commit(Commit(puts=(Put(name, _number(new)),), checks=(check,)))

    # set

    async def add(self, key: str, element: int) -> None:
        name = self._key("set", f"{key}/{element:012}")
        await self.store.commit(Commit(puts=(Put(name, b""),), checks=(Check(name, ABSENT),)))

    async def members(self, key: str) -> list[int]:
        prefix = self._key("set", f"{key}/")
        page = await _without_effect(self.store.scan(prefix, limit=_SCAN_LIMIT))
        return [int(entry.key.removeprefix(prefix)) for entry in page.entries]

    # large

    async def add_to_large(self, key: str, element: int) -> None:
        def add(before: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
            return _NUMBERS.update(before, lambda numbers: numbers.add(element), dot, 0)

        await self._large.write(self._key("large", key), add, PLAIN, durable=True)

    async def members_of_large(self, key: str) -> list[int]:
        return sorted(_NUMBERS.view(await self._large.read(self._key("large", key), fresh=True)))

    @property
    def _large(self) -> OnRows:
        if self.large is None:
            raise Unavailable("the engine has no rows", outcome=Outcome.NOT_APPLIED)
        return self.large

    # log

    async def append(self, key: str, value: int) -> int:
        """Append a record to a partition, and return its offset."""
        return await self._opened_log.append(self._topic, int(key), [Record(_number(value))])

    async def records(self, key: str, offset: int) -> list[tuple[int, int]]:
        """Return the records from `offset` on, as pairs of offset and value."""
        segment = await _without_effect(self._opened_log.read(self._topic, int(key), offset))
        return [(stored.offset, int(stored.record.value)) for stored in segment.records]

    @property
    def _opened_log(self) -> Log:
        if self.log is None:
            raise Unavailable("the engine has no log", outcome=Outcome.NOT_APPLIED)
        return self.log

    @property
    def _topic(self) -> str:
        return self._prefix.replace("/", "-")

    # lock

    async def acquire(self, key: str, owner: str, ttl_s: float) -> Lock:
        """Take a lock for `ttl_s`, or longer if the engine grants no shorter lease.

        Raises `Conflict` if another client holds it.
        """
        ttl_s = max(ttl_s, self.store.guarantees.min_lease_s)
        # A grant whose outcome is unknown had no effect that matters: a lease without keys guards nothing.
        lease = await _without_effect(self.store.grant(ttl_s))
        name = self._key("lock", key)
        put = Put(name, owner.encode(), lease)
        token = await self.store.commit(Commit(puts=(put,), checks=(Check(name, ABSENT),)))
        return Lock(token, lease)

    async def guarded_write(self, key: str, lock: Lock) -> None:
        """Write with the lock's fencing token. Raises `Fenced` if a later holder has written."""
        fence = Fence(self._key("lock", key), lock.token)
        put = Put(self._key("guarded", key), _number(lock.token))
        await self.store.commit(Commit(puts=(put,), fences=(fence,)))

    async def release(self, lock: Lock) -> None:
        await self.store.revoke(lock.lease)

    # bank

    async def transfer(self, source: str, target: str, amount: int) -> None:
        """Move money. Raises `Conflict` if there is not enough, or if other clients keep changing it."""
        names = self._key("bank", source), self._key("bank", target)

        async def attempt() -> None:
            debited, credited = [await _without_effect(self.store.get(name)) for name in names]
            if debited is None or credited is None:
                raise Unavailable(f"an account of {names} was lost", outcome=Outcome.NOT_APPLIED)
            if int(debited.value) < amount:
                raise Conflict(f"{source} has less than {amount}")
            balances = int(debited.value) - amount, int(credited.value) + amount
            await self.store.commit(
                Commit(
                    puts=tuple(Put(name, _number(n)) for name, n in zip(names, balances, strict=True)),
                    checks=(Check(names[0], debited.version), Check(names[1], credited.version)),
                )
            )

        await _retry_conflicts(attempt)

    async def balances(self) -> dict[str, int]:
        prefix = self._key("bank", "")
        page = await _without_effect(self.store.scan(prefix))
        return {entry.key.removeprefix(prefix): int(entry.value) for entry in page.entries}

    # append

    async def transact(self, steps: Sequence[MicroOperation]) -> list[MicroOperation]:
        """Do the steps in one transaction, and return them with the results of the reads."""
        return await _retry_conflicts(lambda: self._transact(steps))

    async def _transact(self, steps: Sequence[MicroOperation]) -> list[MicroOperation]:
        lists: dict[str, list[int]] = {}
        checks: dict[str, Check] = {}
        done: list[MicroOperation] = []
        for f, key, element in steps:
            name = self._key("append", key)
            if key not in lists:
                entry = await _without_effect(self.store.get(name))
                lists[key] = [] if entry is None else msgspec.json.decode(entry.value, type=list[int])
                checks[key] = Check(name, version_of(entry))
            if f == "append":
                lists[key] = [*lists[key], element]
                done.append((f, key, element))
            else:
                done.append((f, key, lists[key]))
        written = {key for f, key, _ in steps if f == "append"}
        puts = (Put(self._key("append", key), msgspec.json.encode(lists[key])) for key in sorted(written))
        await self.store.commit(Commit(puts=tuple(puts), checks=tuple(checks.values())))
        return done


def _number(value: int) -> bytes:
    return str(value).encode()


async def _retry_conflicts[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Run a transaction, and retry it a few times if it raises `Conflict`."""
    for _ in range(_ATTEMPTS - 1):
        try:
            return await attempt()
        except Conflict:
            continue
    return await attempt()


async def _without_effect[T](request: Awaitable[T]) -> T:
    """Await a request that changes nothing, and mark its errors as `not_applied`."""
    try:
        return await request
    except CoterieError as error:
        error.outcome = Outcome.NOT_APPLIED
        raise
