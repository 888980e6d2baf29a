"""`Journal`: a part of the Store in which one owner records what has been done.

Its own entries are the results of whole executions: the steps of a run, or the events of a partition. Below
each of them, after a further slash, lie the `Pages` of that execution.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

import msgspec

from ...ports.codec import PayloadHook, record_decoder
from ...ports.store import ABSENT, Check, Commit, Fence, Put, Store
from ..reading import read_all

__all__ = ["RAW", "Journal", "Owner", "PendingCommits", "SelfRecording", "StepRecord", "read_record"]

RAW = b"\0"
"""Begins a result that is a slice of a larger value, which could otherwise look like an encoded payload."""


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


class SelfRecording:
    """A function whose only commit also records its result, if it runs within an execution."""

    __slots__ = ()


class StepRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """An entry of a journal."""

    name: str
    result: bytes = b""
    detail: bytes = b""
    """What the block that runs the execution adds."""
    pending: str = ""
    """The id of a commit that a `Resource` may have yet to finish. The result is not used before it has."""


class PendingCommits(Protocol):
    """Finishes the commits that `StepRecord.pending` names. A block that sets that field binds this type."""

    async def conclude(self, pending: str) -> bool | None:
        """Return once a commit is finished: whether it has succeeded, or None if it was finished before.

        Nobody can commit it afterwards if it was not decided. Raises `Unavailable` if the resource does not
        answer, and `HeuristicOutcome` if somebody has to fix one.
        """
        ...


_encode = msgspec.msgpack.Encoder().encode
read_record: Callable[[bytes], StepRecord] = record_decoder(StepRecord, "a step of an execution")


async def _no_lease() -> int:
    return 0


class Journal:
    """The records under `prefix` in the Store, for the node that owns them.

    `lease` returns the lease for a new record; without it, the owner has to delete them. `new` says that
    there are certainly no records yet. `payload_hook` encodes the result of each record.

    `on_doubt` is called when an effect's commit gets no answer. An owner that outlives the execution must
    then change its checks before it deletes the pages, or that commit could still land afterwards.
    """

    def __init__(
        self,
        store: Store,
        prefix: str,
        *,
        owner: Owner,
        payload_hook: PayloadHook,
        lease: Callable[[], Awaitable[int]] = _no_lease,
        new: bool = False,
        on_doubt: Callable[[], None] = lambda: None,
    ) -> None:
        self.store: Store = store
        self.prefix: str = prefix
        self.owner: Owner = owner
        self.lease: Callable[[], Awaitable[int]] = lease
        self.on_doubt: Callable[[], None] = on_doubt
        self.keys: set[str] = set()
        """The keys of all records and pages that there may be in the Store."""
        self._payload_hook = payload_hook
        self._records: dict[str, tuple[StepRecord, int]] | None = {} if new else None
        self._added: dict[str, tuple[StepRecord, int]] = {}  # A read that is in progress may miss these.
        self._reading = asyncio.Lock()

    @property
    def records(self) -> Mapping[str, tuple[StepRecord, int]] | None:
        """What `read` returns, if it need not ask the Store."""
        return self._records

    async def read(self) -> Mapping[str, tuple[StepRecord, int]]:
        """Return each record with its version, by key, but no pages. The Store is read only once."""
        async with self._reading:
            if self._records is None:
                entries = await read_all(self.store, self.prefix)
                own = (entry for entry in entries if "/" not in entry.key[len(self.prefix) :])
                records = {entry.key: (await self.open(entry.value), entry.version) for entry in own}
                self.keys.update(entry.key for entry in entries)
                self._records, self._added = self._added | records, {}
            return self._records

    def add(self, key: str, record: StepRecord) -> None:
        """Note that `record` was committed."""
        (self._added if self._records is None else self._records)[key] = (record, ABSENT)

    def forget(self) -> None:
        """Read the Store again the next time: a commit without an answer may have added a record."""
        self._records = None

    def conditions(self, key: str) -> Commit:
        """Return what a commit that records `key` must demand: the node is the owner, and the first."""
        return Commit((), (), (*self.owner.checks, Check(key, ABSENT)), self.owner.fences)

    async def put(self, key: str, record: StepRecord, lease: int = 0) -> Put:
        """Return the write of a record, for a commit under `conditions(key)`."""
        if self._payload_hook.is_active:
            record = msgspec.structs.replace(record, result=self._payload_hook.encode(record.result))
        self.keys.add(key)
        return Put(key, _encode(record), lease)

    async def open(self, value: bytes) -> StepRecord:
        """Return the record that `put` has written. Raises `Unavailable` if the payload codec lacks a key."""
        record = read_record(value)
        return msgspec.structs.replace(record, result=self._payload_hook.decode_result(record.result))
