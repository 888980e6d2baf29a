"""Drafts, which collect the reads and writes of a commit before it is sent.

Every write to a strong map goes through a draft, whether alone or in a transaction. A draft deals only in
Store keys and bytes, and `MapBinding` gives them their meaning.
"""

from collections.abc import Awaitable, Callable, Iterable

import msgspec

from ..effects import OperationId, RecordedStep, RecordKind, Step, digest_of
from ..effects.pages import Send
from ..effects.records import WRITES_OF
from ..errors import Conflict, InvalidArgument, LeaseLost
from ..ports import Entropy
from ..ports.context import acting
from ..ports.participant import Branch, HostedCommit
from ..ports.store import Check, Commit, Entry, KeyRange, Page, Put, Store, version_of
from ..storage.retention import Retention
from .batches import read_many
from .deadlines import Ttl, without_deadline
from .fencing import Fencing, all_of, commit_fenced, mark_not_applied

_encode = msgspec.msgpack.Encoder().encode
_decode_reads = msgspec.msgpack.Decoder(tuple[dict[str, tuple[bytes, int] | None], list[str]]).decode

type DeferredWork = Callable[["Draft"], Awaitable[object]]
"""Deferred work that a write needs before the commit, but that cannot be done when the write is drafted."""


class Draft:
    """The reads and the buffered writes of one attempt. It commits only if the entries read are unchanged."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.reads: dict[str, Entry | None] = {}
        self.expected: dict[str, int] = {}
        """The versions that keys must have, whether or not they were read."""
        self.ranges: list[KeyRange] = []
        self.fences: list[Fencing] = []
        self.puts: dict[str, bytes] = {}
        self.deletes: set[str] = set()
        self.ttls: dict[str, Ttl] = {}
        """The time to live of the last put of each key."""
        self.leases: dict[str, tuple[int, Retention]] = {}
        """For each put that expires with a lease: the lease, and the `Retention` that provided it."""
        self.callbacks: list[Callable[[], None]] = []
        """The functions to call after a successful commit."""
        self.outgoing: list[tuple[Put, Callable[[], None]]] = []
        """The writes that send `Staged` messages, each with a function to call after the commit."""
        self.asked: list[object] = []
        """The writes as user code requested them, without generated ids and times.

        A replay compares these with the journal to recognize the draft.
        """
        self.ended = False
        """Whether the transaction's function has finished."""
        self._ids: list[str] = []
        self._deferred: dict[object, tuple[DeferredWork, ...]] = {}

    async def fetch(self, stored: str) -> Entry | None:
        """Return an entry, without adding it to `reads`."""
        return await mark_not_applied(self.store.get(stored))

    async def scan(self, prefix: str, limit: int) -> Page:
        """Return the first `limit` entries with `prefix`, without adding them to `reads`."""
        return await mark_not_applied(self.store.scan(prefix, limit=limit))

    def new_id(self, entropy: Entropy) -> str:
        """Return a random id that user code may see. A rehearsal of this draft gets the same id."""
        self._ids.append(entropy.identifier())
        return self._ids[-1]

    def ask(self, *what: object) -> None:
        """Add a write to `asked`, in the form in which user code requested it."""
        self.asked.append(what)

    async def read_all(self, keys: Iterable[str]) -> None:
        """Read `keys` into `reads`, so that the commit checks their versions."""
        unread = [key for key in keys if key not in self.reads]
        self.reads.update(zip(unread, await read_many(self.store, unread, self.fetch), strict=True))

    async def read(self, stored: str) -> bytes | None:
        """Return a key's value, taking this draft's writes into account. The commit checks what was read."""
        if stored in self.puts or stored in self.deletes:
            return self.puts.get(stored)
        await self.read_all([stored])
        entry = self.reads[stored]
        return None if entry is None else entry.value

    async def retain(self, stored: str, value: bytes, retention: Retention) -> None:
        """Write a key that expires with a lease from `retention`."""
        self.leases[stored] = await retention.lease(), retention
        self.put(stored, value)

    def put(self, stored: str, value: bytes) -> None:
        """Write a key, replacing any earlier write of that key and its deferred work."""
        self.puts[stored] = value
        self.deletes.discard(stored)
        self._deferred.pop(stored, None)

    def delete(self, stored: str) -> None:
        """Delete a key, replacing any earlier write of that key and its deferred work."""
        self.puts.pop(stored, None)
        self.deletes.add(stored)
        self._deferred.pop(stored, None)

    def defer(self, subject: object, *chores: DeferredWork) -> None:
        """Defer work until `prepare`, replacing any work that was deferred earlier for `subject`."""
        self._deferred[subject] = chores

    def check_open(self) -> None:
        """Raise `InvalidArgument` if the transaction's function has already finished."""
        if self.ended:
            raise InvalidArgument(
                "the transaction's function has already returned, so nothing can be added to its commit",
                hint="await everything that uses `txn` before the function returns",
            )

    def require_own_commit(self) -> None:
        """Raise if this draft shares its commit with other drafts. Only members of a group do."""

    async def prepare(self) -> None:
        """Run the work that was deferred since the last call. Call this after drafting the writes."""
        while self._deferred:  # A chore may defer another.
            deferred, self._deferred = self._deferred, {}
            for chores in deferred.values():
                for chore in chores:
                    await chore(self)

    def versions(self) -> dict[str, int]:
        """Return the version of each entry that this draft has read from the Store."""
        return {key: version_of(entry) for key, entry in self.reads.items()}

    def checks(self) -> tuple[Check, ...]:
        """Return the version checks on which the commit depends."""
        versions = self.versions() | self.expected
        return tuple(map(Check, versions, versions.values(), strict=True))

    def unchanged(self) -> Commit:
        """Return a commit that writes nothing, and succeeds only if everything that was read is unchanged."""
        return Commit(checks=self.checks(), ranges=tuple(self.ranges))

    async def reads_are_consistent(self) -> bool:
        """Return whether the reads form a consistent snapshot.

        If they do not, an error that user code raised from them is meaningless.
        """
        if len(self.reads) < 2 and not self.ranges:
            return True
        try:
            await mark_not_applied(self.store.commit(self.unchanged()))
        except Conflict:
            return False
        return True

    def as_commit(self) -> Commit:
        """Return this draft's writes and checks as a `Commit`."""
        leases = self.leases
        checks = self.checks()
        puts = [Put(key, value, leases[key][0] if key in leases else 0) for key, value in self.puts.items()]
        puts += [put for put, _ in self.outgoing]
        return Commit(tuple(puts), tuple(sorted(self.deletes)), checks, ranges=tuple(self.ranges))

    async def commit(
        self,
        step: Step,
        result: bytes | None = None,
        pending: str = "",
        *,
        always: bool = False,
    ) -> int:
        """Commit as `step`, and return the revision.

        A draft without writes is only validated, unless `always` is true. A replay returns `result`. If
        `result` is None, a replay runs the code again on this draft's recorded reads: see `rehearse`.
        `pending` becomes `StepRecord.pending`.
        """
        commit = self.as_commit()
        send = self._send
        if not (commit.puts or commit.deletes or always or step.is_final):
            # A single linearizable read needs no check: it was correct at the time of the read.
            version = await mark_not_applied(send(commit)) if self.fences or len(self.reads) > 1 else 0
            await self.end_unchanged(step)
            return version
        return await self.commit_as(step, result, commit, send, pending)

    def commit_as(
        self, step: Step, result: bytes | None, commit: Commit, send: Send, pending: str = ""
    ) -> Awaitable[int]:
        """Let `step` add its record to `commit`, and pass the combined commit to `send`."""
        if result is None and isinstance(step, RecordedStep):
            reads = step.new_record(RecordKind.READ, self._encoded_reads())
            writes = step.new_record(RecordKind.EFFECT, operation_id=_writes(step, self))
            return step.commit_as((reads, writes), commit, send)
        return step.commit(commit, send, result or b"", pending)

    async def commit_within(self, step: Step, result: bytes | None, branch: Branch) -> int:
        """Commit as `step`, inside the transaction of `branch`, which the Store's own database hosts."""

        def send(commit: Commit) -> Awaitable[int]:
            return acting(self._send(HostedCommit(*msgspec.structs.astuple(commit), branch=branch)))

        return await step.commit(self.as_commit(), send, result or b"")

    async def _send(self, commit: Commit) -> int:
        try:
            return await commit_fenced(self.store, commit, all_of(self.fences))
        except LeaseLost:
            for _, retention in self.leases.values():
                retention.forget()
            raise

    async def end_unchanged(self, step: Step) -> None:
        """Finish `step` without an effect, recording only the reads.

        A replay gets the same result or error by running the code again on those reads.
        """
        if isinstance(step, RecordedStep):
            await step.record_read(self._encoded_reads())

    def _encoded_reads(self) -> bytes:
        return _encode(
            ({key: each and (each.value, each.version) for key, each in self.reads.items()}, self._ids)
        )

    def notify(self) -> None:
        """Run the callbacks that were registered for a successful commit."""
        for callback in self.callbacks:
            callback()
        for _, committed in self.outgoing:
            committed()


class _Unrecorded(BaseException):
    """A rehearsal tried to read an entry that the original run did not read.

    This is a `BaseException` so that user code does not catch it.
    """


class Rehearsal(Draft):
    """A draft that serves the recorded reads of an earlier attempt, and is never committed."""

    def __init__(self, store: Store, recorded: bytes) -> None:
        super().__init__(store)
        reads, ids = _decode_reads(recorded)
        self._recorded_ids = iter(ids)
        for key, found in reads.items():
            self.reads[key] = found and Entry(key, *found)

    def new_id(self, entropy: Entropy) -> str:
        return next(self._recorded_ids, "")

    async def fetch(self, stored: str) -> Entry | None:
        raise _Unrecorded

    async def scan(self, prefix: str, limit: int) -> Page:
        found = (entry for key, entry in sorted(self.reads.items()) if entry and key.startswith(prefix))
        unexpired = (Entry(each.key, without_deadline(each.value), each.version) for each in found)
        return Page(tuple(unexpired), 0, more=False)


async def rehearse[T](step: Step, store: Store, run: Callable[[Draft], Awaitable[T]]) -> tuple[T] | None:
    """Replay a step by calling `run` on the step's recorded reads, and matching its writes to the journal.

    A closure has no digest, so this is the only way to tell whether it does the same as in the earlier
    attempt. Returns the result in a 1-tuple, or None if the step still has to be performed.
    """
    if not isinstance(step, RecordedStep) or step.record is None:
        return None
    draft = Rehearsal(store, step.answer)
    try:
        result = (await run(draft),)
    except _Unrecorded:
        draft.ask("something that depends on another entry")
        result = None
    if not draft.asked or await step.execution.recall(_writes(step, draft)) is not None:
        return result
    step.reopen()
    return None


def _writes(step: RecordedStep, draft: Draft) -> OperationId:
    return OperationId(WRITES_OF + step.operation_id.name, digest_of(draft.asked))
