"""Transactions over strong maps, with optimistic concurrency control.

Kung and Robinson, "On Optimistic Methods for Concurrency Control" (1981): a transaction remembers the
versions of what it reads, buffers its writes, and commits only if all that it has read is unchanged. The
store checks and writes in one atomic commit, so committed transactions are strictly serializable.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Mapping, Set
from contextvars import ContextVar
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    NamedTuple,
    ParamSpec,
    Protocol,
    TypeVar,
    overload,
)

import msgspec

from ...errors import Conflict, InvalidArgument
from ...kernel import (
    Attempts,
    GlobalTransactions,
    Operation,
    Operations,
    SelfRecording,
    Step,
    current_step,
)
from ...ports.codec import UNENCODABLE, Codec, result_codec
from ...ports.context import current
from ...ports.entropy import Entropy
from ...ports.external import GivenHeaders
from ...ports.participant import Branch, SqlConnection
from ...ports.store import Check, Commit, Entry, Page, Put, Range, Store, version_of
from .batches import maintain
from .deadlines import check_ttl, deadline_of
from .fencing import Fencing, all_of, commit_fenced, unapplied
from .two_phase import Coordinator, Database, Decision
from .values import Item

if TYPE_CHECKING:
    from .counters import StrongCounter
    from .maps import MapBinding, StrongMap

__all__ = ["Transaction", "TransactionBinding", "Transactional"]

P = ParamSpec("P")
R = TypeVar("R")
V = TypeVar("V")
D = TypeVar("D")
T = TypeVar("T")
E = TypeVar("E")
E_contra = TypeVar("E_contra", contravariant=True)


_MAX_SCANNED = 10_000
RUNNING: ContextVar[Transaction] = ContextVar("coterie_transaction")


class TransactionBinding(msgspec.Struct, frozen=True, kw_only=True):
    """Where a node commits transactions."""

    store: Store
    entropy: Entropy
    operations: Operations = msgspec.field(default_factory=Operations)
    coordinator: Coordinator | None = None
    """What commits other databases together with the Store, if the app declares any."""


class Publishable(Protocol[E_contra]):
    """Where a transaction can publish events: a topic."""

    def staged(
        self, event: E_contra, after_s: float, key: str | bytes | None, headers: GivenHeaders
    ) -> tuple[Put, Callable[[], None]]:
        """Return the write that publishes an event, and what to call when it is committed."""
        ...


class Write(NamedTuple):
    """A put or a deletion that may need a timer or index records."""

    mapping: StrongMap[Any]
    ttl_s: float | None = None
    keep_ttl: bool = False


class Transaction:
    """What a transactional function reads and writes through.

    It sees its own writes, and the same value for a key however often it reads it. Others see its writes only
    after the commit. It ends when the function does: a task that outlives the function cannot use it.
    """

    __slots__ = (
        "_added",
        "_branches",
        "_chores",
        "_coordinator",
        "_deletes",
        "_ended",
        "_events",
        "_fences",
        "_maintained",
        "_puts",
        "_ranges",
        "_reads",
        "_store",
        "_unread",
    )

    def __init__(self, store: Store, coordinator: Coordinator | None = None) -> None:
        self._store = store
        self._coordinator = coordinator
        self._branches: dict[str, Branch] = {}
        """What it does in other databases, by their names."""
        self._reads: dict[str, Entry | None] = {}
        self._puts: dict[str, bytes] = {}
        self._deletes: set[str] = set()
        self._fences: list[Fencing] = []
        self._ranges: list[Range] = []
        self._unread: dict[str, tuple[StrongMap[Any], Any]] = {}
        """What is put without being read here, to entries that have fields which this version lacks."""
        self._events: list[tuple[Put, Callable[[], None]]] = []
        self._maintained: dict[str, Write] = {}
        self._added: dict[str, str] = {}
        """The key of its delta, by the prefix of each counter that it adds to."""
        self._chores: tuple[Callable[[], Awaitable[None]], ...] = ()
        """What to do before the commit."""
        self._ended = False

    @overload
    async def get(self, mapping: StrongMap[V], key: str) -> V | None: ...
    @overload
    async def get(self, mapping: StrongMap[V], key: str, default: V) -> V: ...
    @overload
    async def get(self, mapping: StrongMap[V], key: str, default: D) -> V | D: ...
    async def get(self, mapping: StrongMap[Any], key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default`. The commit fails if it changes before then."""
        binding, stored = mapping.locate(key)
        self._check(mapping, binding, stored)
        if stored in self._puts:
            return mapping.codec.decode(mapping.opened(Entry(stored, self._puts[stored], 0)))
        if stored in self._deletes:
            return default
        entry = await self._entry(mapping, stored)
        return default if entry is None else mapping.decode(entry)

    async def _entry(self, mapping: StrongMap[Any], stored: str) -> Entry | None:
        if stored not in self._reads:
            read = await self._read(stored)
            if deadline_of(read):
                read = await self._unexpired(mapping, read)
            # Of several concurrent reads of a key the first counts: the commit checks one version.
            self._reads.setdefault(stored, read)
        return self._reads[stored]

    async def _unexpired(self, mapping: StrongMap[Any], entry: Entry | None) -> Entry | None:
        return await mapping.unexpired(entry)

    async def scan(self, mapping: StrongMap[V], prefix: str = "", *, limit: int = 1) -> list[Item[V]]:
        """Return the first `limit` entries whose keys start with `prefix`, in the order of their keys.

        The commit fails if one of them changes before then, and also if an entry is added among them: so it
        is safe to take the first of a waiting list. Entries that the transaction has put have the version 0.
        """
        self._check_own_commit()
        binding, start = mapping.locate_prefix(prefix)
        self._check(mapping, binding, start)
        # Entries that it has deleted do not count, nor those that it cannot read: so read as many more.
        wanted = limit + len(self._deletes)
        while True:
            page = await unapplied(self._store.scan(start, limit=wanted))
            if await mapping.all_unexpired(page.entries) != list(page.entries):
                continue  # It has deleted expired entries.
            last = page.entries[-1].key if page.more else ""
            items = self._items(mapping, binding, page, start, last)
            if len(items) >= limit or not page.more or wanted >= _MAX_SCANNED:
                break
            wanted = min(2 * wanted, _MAX_SCANNED)
        self._ranges.append(Range(start, last, len(page.entries), page.revision))
        return items[:limit]

    def _items(
        self, mapping: StrongMap[V], binding: MapBinding, page: Page, start: str, last: str
    ) -> list[Item[V]]:
        """Return the entries of a page with the transaction's own writes, up to the key `last`."""
        found: dict[str, Entry] = {}
        for entry in page.entries:
            known = self._reads.setdefault(entry.key, entry)
            if known is not None:
                found[entry.key] = known
        for key, value in self._puts.items():
            if key.startswith(start) and (not last or key <= last):
                found[key] = Entry(key, value, 0)
        seen = (found[key] for key in sorted(found.keys() - self._deletes))
        return [
            Item(entry.key[len(binding.prefix) :], value, entry.version)
            for entry, value in mapping.readable(seen)
        ]

    def put(self, mapping: StrongMap[V], key: str, value: V, *, ttl_s: float | None = None) -> None:
        """Write `value` under `key` at the commit. Unless `get` has read the key, overwrite any value.

        Of an entry that was read, also before the transaction, the fields are kept that only a later version
        of the program knows. `ttl_s` is as for `StrongMap.put`.
        """
        if ttl_s is not None:
            check_ttl(ttl_s)
        binding, stored = mapping.locate(key, "write")
        self._check(mapping, binding, stored)
        former = None if stored in self._deletes else self._reads.get(stored)
        self._puts[stored] = mapping.encode(value, former, stored)
        if stored not in self._deletes and mapping.has_unknown_fields(stored):
            self._unread[stored] = mapping, value
        self._deletes.discard(stored)
        if ttl_s or binding.indexed or stored in self._maintained:
            self._maintained[stored] = Write(mapping, ttl_s)

    def delete(self, mapping: StrongMap[Any], key: str) -> None:
        """Remove the entry of `key` at the commit, if there is one."""
        binding, stored = mapping.locate(key, "write")
        self._check(mapping, binding, stored)
        self._puts.pop(stored, None)
        self._unread.pop(stored, None)
        self._deletes.add(stored)
        if binding.indexed or stored in self._maintained:
            self._maintained[stored] = Write(mapping)

    def add(self, counter: StrongCounter, key: str, amount: int = 1) -> None:
        """Add to a counter at the commit. This reads nothing, so it never makes the transaction run again."""
        counter._stage(self, key, amount)

    def publish(
        self,
        topic: Publishable[E],
        event: E,
        *,
        after_s: float = 0.0,
        key: str | bytes | None = None,
        headers: GivenHeaders = (),
    ) -> None:
        """Publish `event` if the transaction commits, and only then: once, and `after_s` seconds later.

        Events of one transaction, or of one after the other, come in their order if they have the same key.
        `key` and `headers` are as for `Topic.publish`.
        """
        self._check_open()
        self._events.append(topic.staged(event, after_s, key, headers))

    def fence(self, fence: Fencing) -> None:
        """Commit only if the lease is still held and no later holder has committed; otherwise `Fenced`."""
        self._check_own_commit()
        self._fences.append(fence)

    async def connection(self, database: Database) -> SqlConnection:
        """Return a connection to another database, in a transaction that commits together with this one.

        Either both commit, or neither. So leave the end of that transaction to Coterie. If this one has to
        run again, the other one is rolled back before.
        """
        self._check_own_commit()
        if self._coordinator is None:
            raise InvalidArgument(f"{database!r} is not declared by the app that runs here")
        if database.name not in self._branches:
            branch = await self._coordinator.begin(database)
            if self._ended or self._branches.setdefault(database.name, branch) is not branch:
                await branch.close()
                self._check_open()
        return self._branches[database.name].connection

    @property
    def reads(self) -> Mapping[str, int]:
        """The version of each entry that it has read, by its key in the Store; 0 for one that is absent."""
        return {key: version_of(entry) for key, entry in self._reads.items()}

    @property
    def writes(self) -> Set[str]:
        """The keys in the Store that it writes or deletes."""
        return self._puts.keys() | self._deletes

    def _read(self, stored: str) -> Awaitable[Entry | None]:
        return unapplied(self._store.get(stored))

    def _leave_group(self) -> None:
        """Raise if this transaction shares its commit with others."""

    def _check_own_commit(self) -> None:
        """Raise unless this transaction is open, and does not share its commit with others."""
        self._check_open()
        self._leave_group()

    def _check_open(self) -> None:
        if self._ended:
            raise InvalidArgument(
                "the transaction is over: its function has ended, so nothing can be added to its commit",
                hint="await all that uses `txn` before the function returns",
            )

    def _check(self, mapping: StrongMap[Any], binding: MapBinding, stored: str) -> None:
        if self._ended:
            self._check_open()
        if binding.store is not self._store:
            raise InvalidArgument(f"the map {mapping.name!r} lives in another store than this transaction")

    async def _prepare(self) -> None:
        """Complete the writes, once: keep unknown fields, and add timers and index records."""
        for stored, (mapping, value) in self._unread.items():
            if stored not in self._reads:
                self._puts[stored] = mapping.encode(value, await self._entry(mapping, stored), stored)
        for chore in self._chores:
            await chore()
        if self._maintained:
            await maintain(self)

    def _checks(self) -> tuple[Check, ...]:
        return tuple(map(Check, self._reads, map(version_of, self._reads.values())))

    async def _commit(self, name: str, step: Step | None, result: bytes) -> None:
        """Commit, and within an execution record the `result` of the function with it."""
        if self._coordinator is None or not self._branches:
            await self._write(step, result, None)
        else:
            unchanged = Commit((), (), self._checks(), ranges=tuple(self._ranges))
            write = partial(self._write, step, result)
            await self._coordinator.commit(name, self._branches, unchanged, write)

    async def _write(self, step: Step | None, result: bytes, decision: Decision | None) -> int:
        """Commit to the Store, which decides what becomes of the other databases; return the revision."""
        puts, checks = tuple(map(Put, self._puts, self._puts.values())), self._checks()
        if decision is not None:
            puts, checks = (*puts, decision.put), (*checks, decision.check)
        if self._events:
            puts = (*puts, *(put for put, _ in self._events))
        if not puts and not self._deletes and not self._fences and len(self._reads) < 2 and step is None:
            return 0  # A single linearizable read needs no check: it was true when it was made.
        commit = Commit(puts, tuple(sorted(self._deletes)), checks, ranges=tuple(self._ranges))
        if step is not None:
            commit = await step.add_to(commit, result, "" if decision is None else decision.id)
            self._fences.append(step.owner)
        committing = commit_fenced(self._store, commit, all_of(self._fences) if self._fences else None)
        return await (committing if commit.puts or commit.deletes else unapplied(committing))

    async def _close(self) -> None:
        """Roll back what has not committed in other databases."""
        for branch in self._branches.values():
            await branch.close()

    async def _judge(self, error: Exception) -> Exception | None:
        """Return what to raise for an error of the function, or None if the function has to run again."""
        if not await self._saw_one_state():
            return None
        for branch in self._branches.values():
            meaning = branch.meaning(error)
            if meaning is not error:
                return None if isinstance(meaning, Conflict) else meaning
        return error

    async def _saw_one_state(self) -> bool:
        """Return whether all entries that were read existed at one moment."""
        if len(self._reads) < 2 and not self._ranges:
            return True
        try:
            await unapplied(self._store.commit(Commit((), (), self._checks(), ranges=tuple(self._ranges))))
        except Conflict:
            return False
        return True


def in_transaction() -> bool:
    """Return whether the running code belongs to the function of a transaction."""
    return (txn := RUNNING.get(None)) is not None and not txn._ended


class Transactional(SelfRecording, Generic[P, R]):
    """An `async def fn(txn, ...)` that runs again until it commits; call it without the transaction.

    It runs until the commit finds that nothing it read has changed, so it must have no effect but through
    `txn`. It commits at most once: when the store cannot say whether it did, `Unavailable` with the outcome
    `unknown` is raised and the function does not run again.
    """

    def __init__(self, function: Callable[Concatenate[Transaction, P], Awaitable[R]]) -> None:
        self.function = function
        self._name: str = getattr(function, "__qualname__", repr(function))
        self._codec: Codec[Any] | None = None
        functools.update_wrapper(self, function)

    def __repr__(self) -> str:
        return f"<transactional {self._name}>"

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        bound = current().bindings[TransactionBinding]
        step = await current_step(f"transaction {self._name}")
        if step is not None and step.result is not None:
            if step.global_id:
                await current().bindings[GlobalTransactions].conclude(step.global_id)
            recorded: R = self._results().decode(step.result)
            return recorded
        with bound.operations.begin("transaction", self._name, self) as operation:
            return await self._run(bound, operation, step, *args, **kwargs)

    def _results(self) -> Codec[Any]:
        """Return how results are recorded in the journal of an execution: by the annotation."""
        if self._codec is None:
            self._codec = result_codec(self.function)
        return self._codec

    def _encode(self, result: R) -> bytes:
        try:
            return self._results().encode(result)
        except UNENCODABLE as error:
            raise InvalidArgument(
                f"the result of {self!r} cannot be recorded, and so not be returned again: {error}"
            ) from error

    async def _run(
        self,
        bound: TransactionBinding,
        operation: Operation,
        step: Step | None,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        async for _ in Attempts(bound.entropy):
            txn = Transaction(bound.store, bound.coordinator)
            RUNNING.set(txn)
            try:
                try:
                    result = await self.function(txn, *args, **kwargs)
                finally:
                    txn._ended = True
                await txn._prepare()
            except Exception as error:
                # The function may have raised because it read a mix of two states, which never existed
                # (Guerraoui and Kapałka, "On the Correctness of Transactional Memory", 2008).
                told = await txn._judge(error)
                if told is error:
                    raise
                if told is not None:
                    raise told from error
            else:
                operation.progress(txn)
                try:
                    await txn._commit(self._name, step, b"" if step is None else self._encode(result))
                except Conflict as error:
                    if error.code != Conflict.code:
                        raise  # Fenced: no later attempt can succeed.
                else:
                    for _, committed in txn._events:
                        committed()
                    return result
            finally:
                if txn._branches:
                    await txn._close()
        raise Conflict(
            f"{self!r} lost each of {Attempts.MOST} races for what it reads",
            hint="read fewer shared keys, or spread the writes over several keys",
        )
