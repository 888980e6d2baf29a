"""The journal: a key prefix in the Store under which a single owner records completed work.

The journal's direct entries are the results of whole executions, such as the steps of a run or the events of
a partition. The `Pages` of each execution are stored below its entry, after another slash.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

import msgspec

from ..codec import PayloadHook, record_decoder
from ..ports.store import ABSENT, Check, Commit, Fence, Put, Store
from ..storage.reading import read_all

RAW = b"\0"
"""The first byte of a result that is a slice of a larger value, so it cannot look like an encoded payload."""


class Owner(Protocol):
    """A node's right to run an execution, such as a lease."""

    @property
    def checks(self) -> tuple[Check, ...]:
        """Checks that succeed for exactly as long as the node owns the execution."""
        ...

    @property
    def fences(self) -> tuple[Fence, ...]:
        """Fences that reject all earlier owners once this owner has passed them."""
        ...


class SelfRecording:
    """Marks a function whose only commit also records its result, when it runs inside an execution."""

    __slots__ = ()


class StepRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """An entry of a journal."""

    name: str
    result: bytes = b""
    detail: bytes = b""
    """Extra data added by the block that runs the execution."""
    pending: str = ""
    """The id of a commit that a `Resource` may not have finished yet. The result is not used until it has."""


class PendingCommits(Protocol):
    """Finishes the commits named by `StepRecord.pending`.

    A block that sets that field must bind this type.
    """

    async def conclude(self, pending: str) -> bool | None:
        """Wait until a commit is finished. Return whether it succeeded, or None if it was already finished.

        A commit that was still undecided can no longer be committed afterwards. Raises `Unavailable` if the
        resource does not respond, and `HeuristicOutcome` if a resource needs manual repair.
        """
        ...


_encode = msgspec.msgpack.Encoder().encode
read_record: Callable[[bytes], StepRecord] = record_decoder(StepRecord, "a step of an execution")


async def _no_lease() -> int:
    return 0


class Journal:
    """The records under `prefix` in the Store, as accessed by the node that owns them.

    `lease` returns the lease for a new record. Without it, the owner must delete the records itself. `new`
    means that there are certainly no records yet. `payload_hook` encodes the result of each record.

    `on_doubt` is called when the commit of an effect gets no response. An owner that outlives the execution
    must then change its checks before it deletes the pages, or that commit could still be applied afterwards.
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
        """The keys of all records and pages that may exist in the Store."""
        self._payload_hook = payload_hook
        self._records: dict[str, tuple[StepRecord, int]] | None = {} if new else None
        self._added: dict[str, tuple[StepRecord, int]] = {}  # A read that is in progress may miss these.
        self._reading = asyncio.Lock()

    @property
    def records(self) -> Mapping[str, tuple[StepRecord, int]] | None:
        """The cached result of `read`, or None if the Store has to be read first."""
        return self._records

    async def read(self) -> Mapping[str, tuple[StepRecord, int]]:
        """Return each record and its version by key, excluding pages. The result is cached."""
        async with self._reading:
            if self._records is None:
                entries = await read_all(self.store, self.prefix)
                own = (entry for entry in entries if "/" not in entry.key[len(self.prefix) :])
                records = {entry.key: (await self.open(entry.value), entry.version) for entry in own}
                self.keys.update(entry.key for entry in entries)
                self._records = self._added | records
                self._added = {}
            return self._records

    def add(self, key: str, record: StepRecord) -> None:
        """Add a record that has just been committed to the cache."""
        (self._added if self._records is None else self._records)[key] = (record, ABSENT)

    def forget(self) -> None:
        """Invalidate the cache, because a commit that got no response may have added a record."""
        self._records = None

    def conditions(self, key: str) -> Commit:
        """Return the conditions for recording `key`: this node is the owner, and the key is absent."""
        return Commit((), (), (*self.owner.checks, Check(key, ABSENT)), self.owner.fences)

    async def put(self, key: str, record: StepRecord, lease: int = 0) -> Put:
        """Return the `Put` that writes a record. Commit it with `conditions(key)`."""
        if self._payload_hook.is_active:
            record = msgspec.structs.replace(record, result=self._payload_hook.encode(record.result))
        self.keys.add(key)
        return Put(key, _encode(record), lease)

    async def open(self, value: bytes) -> StepRecord:
        """Decode a record written by `put`. Raises `Unavailable` if the payload codec lacks a key."""
        record = read_record(value)
        return msgspec.structs.replace(record, result=self._payload_hook.decode_result(record.result))
