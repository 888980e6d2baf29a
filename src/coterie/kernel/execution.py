"""Executions: what an idempotent call or a scheduled run changes happens once, however often its code runs.

While code runs for an execution, each change that it makes through a handle (`put`, `update`, `delete`, a
transaction) is a step. The commit of a step also writes a record of its result to the journal of the
execution, on the condition that this node still owns it. So if the node dies, another one runs the code
again, and each step that has been committed returns its recorded result instead of being done a second time.

Steps are counted in the order in which they are called. So the code must call the same steps when it runs
again; if it does not, the step raises `Diverged`. Reads outside of transactions are made again, and so are
calls to services whose methods are not idempotent, and everything else outside of Coterie.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple, Protocol

import msgspec

from ..errors import Diverged
from ..ports.codec import record_decoder
from ..ports.context import CURRENT, Call
from ..ports.store import ABSENT, Check, Commit, Fence, Put, Store
from .reading import read_all

__all__ = [
    "Execution",
    "GlobalTransactions",
    "Journal",
    "Owner",
    "Payloads",
    "SelfRecording",
    "Step",
    "StepRecord",
    "before_effect",
    "current_step",
    "read_record",
]


class Owner(Protocol):
    """The right of a node to run an execution, such as a lease."""

    @property
    def checks(self) -> tuple[Check, ...]:
        """Checks that succeed for exactly as long as the node owns the execution."""
        ...

    @property
    def fences(self) -> tuple[Fence, ...]:
        """Fences that no earlier owner can pass once this one has passed them."""
        ...


class Payloads(Protocol):
    """How the results of steps are kept, if not as they are."""

    async def keep(self, value: bytes) -> bytes:
        """Return what to write in place of `value`."""
        ...

    async def read(self, kept: bytes) -> bytes:
        """Return the value that `keep` was given."""
        ...


class _Conditions(NamedTuple):
    """An `Owner` with checks of its own."""

    checks: tuple[Check, ...]
    fences: tuple[Fence, ...]


class SelfRecording:
    """A function whose only commit also records its result, if it runs within an execution."""

    __slots__ = ()


class StepRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """A step that was committed."""

    name: str
    result: bytes = b""
    detail: bytes = b""
    """What the block that runs the execution adds."""
    global_id: str = ""
    """The transaction over several databases that the step has decided; see `GlobalTransactions`."""


class GlobalTransactions(Protocol):
    """The transactions over several databases. A node has this in its `bindings`, by this type."""

    async def conclude(self, global_id: str) -> bool | None:
        """Return once the databases have ended a transaction: whether it has committed, None if it is over.

        Nobody can commit it afterwards if it was not decided. Raises `Unavailable` if a database does not
        answer, and `HeuristicOutcome` if somebody has to fix one.
        """
        ...


_encode = msgspec.msgpack.Encoder().encode
read_record: Callable[[bytes], StepRecord] = record_decoder(StepRecord, "a step of an execution")


class Journal:
    """The records under `prefix` in the Store, for the node that owns the execution.

    `lease` returns the lease for a new record: one that keeps it for long enough, or 0 for no lease.
    `new` says that there are certainly no records yet. `payloads` says how results are kept.
    """

    def __init__(
        self,
        store: Store,
        prefix: str,
        *,
        owner: Owner,
        lease: Callable[[], Awaitable[int]],
        new: bool = False,
        payloads: Payloads | None = None,
    ) -> None:
        self.prefix: str = prefix
        self.owner: Owner = owner
        self.keys: set[str] = set()
        """The keys of all records that there may be in the Store."""
        self._store = store
        self._lease = lease
        self._payloads = payloads
        self._records: dict[str, tuple[StepRecord, int]] | None = {} if new else None
        self._added: dict[str, tuple[StepRecord, int]] = {}  # A read that is in progress may miss these.
        self._reading = asyncio.Lock()

    @property
    def records(self) -> Mapping[str, tuple[StepRecord, int]] | None:
        """What `read` returns, if it need not ask the Store."""
        return self._records

    async def read(self) -> Mapping[str, tuple[StepRecord, int]]:
        """Return each record with its version, by key. The Store is read only once."""
        async with self._reading:
            if self._records is None:
                entries = await read_all(self._store, self.prefix)
                records = {entry.key: (read_record(entry.value), entry.version) for entry in entries}
                if self._payloads is not None:
                    for key, (record, version) in records.items():
                        plain = await self._payloads.read(record.result)
                        records[key] = (msgspec.structs.replace(record, result=plain), version)
                self.keys.update(records)
                self._records, self._added = self._added | records, {}
            return self._records

    def add(self, key: str, record: StepRecord) -> None:
        """Note that `record` was committed."""
        (self._added if self._records is None else self._records)[key] = (record, ABSENT)

    def forget(self) -> None:
        """Read the Store again the next time: a commit without an answer may have added a record."""
        self._records = None

    def conditions(self, key: str) -> Owner:
        """Return what a commit that records `key` must demand: the node is the owner, and the first."""
        return _Conditions((*self.owner.checks, Check(key, ABSENT)), self.owner.fences)

    async def put(self, key: str, record: StepRecord) -> Put:
        """Return the write of a record, for a commit under `conditions(key)`."""
        kept = record
        if self._payloads is not None:
            result = await self._payloads.keep(record.result)
            if result is not record.result:
                kept = msgspec.structs.replace(record, result=result)
        put = Put(key, _encode(kept), await self._lease())
        self.keys.add(key)
        return put


class Execution:
    """Counts the steps of code whose effects happen once. Their records are in `journal`, under `prefix`.

    With `own`, the first change is that step, whatever it is called: its commit says that all is done.
    """

    def __init__(self, journal: Journal, prefix: str = "", own: Step | None = None) -> None:
        self.journal: Journal = journal
        self.steps: int = 0
        """How many steps were called so far."""
        self._prefix = prefix or journal.prefix
        self._own = own

    async def step(self, name: str) -> Step:
        """Return the next step. Raises `Diverged` if the journal has another one in its place."""
        if self._own is not None:
            own, self._own = self._own, None
            return own
        self.steps += 1
        position = self.steps
        key = f"{self._prefix}{position:06}"
        record, version = (await self.journal.read()).get(key, (None, 0))
        if record is not None and record.name != name:
            raise Diverged(
                f"step {position} is {name!r} now, and was {record.name!r} when it was committed",
                hint="call the same steps in the same order whenever the code runs for the same key or tick",
            )
        result = None if record is None else record.result
        return Step(self.journal, key, record or StepRecord(name), result, version)

    async def has_later_steps(self) -> bool:
        """Return whether the journal has a step that the code has not called in this run."""
        following = f"{self._prefix}{self.steps + 1:06}"
        return any(key >= following for key in await self.journal.read() if key.startswith(self._prefix))

    def key(self, target: str) -> str:
        """Return the idempotency key for the next call to `target`: the same one when the code runs again."""
        self.steps += 1
        text = f"{self._prefix}{self.steps}/{target}"
        return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()

    @property
    def records(self) -> tuple[str, ...]:
        """The keys of all records that there may be in the Store."""
        return tuple(sorted(self.journal.keys))


class Step:
    """One change that happens once in an execution. `record` is written with it, without the result."""

    __slots__ = ("_journal", "_key", "_record", "result", "version")

    def __init__(
        self, journal: Journal, key: str, record: StepRecord, result: bytes | None = None, version: int = 0
    ) -> None:
        self._journal = journal
        self._key = key
        self._record = record
        self.result: bytes | None = result
        """What was recorded; None if the step has yet to be done."""
        self.version: int = version
        """The revision of the commit that did it."""

    @property
    def owner(self) -> Owner:
        """The conditions for the commit of the step."""
        return self._journal.conditions(self._key)

    @property
    def global_id(self) -> str:
        """The transaction over several databases that has done the step, if it was one."""
        return self._record.global_id

    async def sequel(self) -> Step:
        """Return a second step at the same position, for a change that needs two commits."""
        key = f"{self._key}+"
        record, version = (await self._journal.read()).get(key, (None, 0))
        return Step(self._journal, key, self._record, None if record is None else record.result, version)

    async def add_to(self, commit: Commit, result: bytes = b"", global_id: str = "") -> Commit:
        """Return `commit` with the record of the step."""
        record = StepRecord(self._record.name, result, self._record.detail, global_id)
        put = await self._journal.put(self._key, record)
        return msgspec.structs.replace(commit, puts=(*commit.puts, put))


def must_record(here: Call) -> bool:
    """Return whether the execution of `here` must record itself before its first effect, as an actor does."""
    return getattr(here.execution, "must_record", False)


async def before_effect(here: Call) -> None:
    """Call this before an effect that is not a step, such as a call with an idempotency key."""
    if must_record(here):
        await here.execution.record()


async def current_step(name: str) -> Step | None:
    """Return the next step of the execution that the running code belongs to, or None if there is none."""
    execution: Execution | None = CURRENT.get().execution
    return None if execution is None else await execution.step(name)
