"""Transactions over strong maps, with optimistic concurrency control.

This follows Kung and Robinson, "On Optimistic Methods for Concurrency Control" (1981): a transaction
remembers the versions of the entries it reads, buffers its writes, and commits only if all those entries are
unchanged. The Store checks and writes in one atomic commit, so committed transactions are strictly
serializable.

Transactions that contend for the same key take turns. See `hot_keys.py`.
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Mapping, Set
from datetime import timedelta
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Protocol,
    overload,
)

import msgspec

from ..codec import UNENCODABLE, Codec, result_codec
from ..codec.annotations import signature_of
from ..concurrency.synchronous import Synchronous, sync_types
from ..effects import (
    PLAIN,
    Key,
    NoEffects,
    OperationId,
    RecordedStep,
    SelfRecording,
    Step,
    begin_step,
    classes_in,
    digest_of,
    digest_of_key,
    is_outage,
    recording,
    within_scope,
)
from ..errors import Conflict, InvalidArgument
from ..kernel.operations import Operation, Operations
from ..ports.context import Scope, current
from ..ports.entropy import Entropy
from ..ports.store import Entry, KeyRange, Page, Store
from ..ranges import in_seconds
from ..storage.contention import Attempts
from .binding import MapBinding, binding_of
from .contenders import Contender
from .deadlines import Ttl, expires_at
from .draft import Draft, rehearse
from .fencing import Fencing
from .hot_keys import HotKeyQueues
from .staged import Staged
from .strong_map import StrongMap
from .values import Item, MapValues

_encode = msgspec.msgpack.Encoder().encode

_MAX_SCANNED = 10_000


class TransactionBinding(msgspec.Struct, frozen=True, kw_only=True):
    """The Store and the other per-node objects that transactions use."""

    store: Store
    entropy: Entropy
    operations: Operations = msgspec.field(default_factory=Operations)
    wait_queues: HotKeyQueues | None = None


class _Ended(msgspec.Struct, omit_defaults=True):
    """The journal record of a transaction that a replay does not run again."""

    value: bytes
    """The transaction's encoded result."""


_read_record = msgspec.msgpack.Decoder(_Ended | list[msgspec.Raw]).decode
"""Decode a transaction's record. A list holds the reads of a transaction that a replay must rehearse."""


class Startable[**P, H](Protocol):
    """The target of `txn.start`: a workflow, with or without options."""

    def _staged(self, draft: Draft, /, *args: P.args, **kwargs: P.kwargs) -> H:
        """Add the start of a run to `draft`, and return the run's handle."""
        ...


class Sendable[E, H](Protocol):
    """A signal, as `txn.signal` needs it."""

    def _message(self, value: E, id_: str, /) -> H:
        """Return the message that the run receives."""
        ...


class Recipient[E](Protocol):
    """The target of `txn.signal`: the handle of a run."""

    def _staged(self, draft: Draft, message: E, /) -> None:
        """Add the delivery of `message` to `draft`."""
        ...


class Resource(Protocol):
    """An external system whose changes commit together with one attempt of a transaction."""

    async def commit(self, name: str, draft: Draft, step: Step, result: bytes | None) -> None:
        """Atomically commit the resource's changes and `draft.commit(step, result)`.

        `name` is the name of the transaction. If this raises `Conflict`, the transaction runs again.
        """
        ...

    def meaning(self, error: Exception) -> Exception:
        """Translate an error of the external system into a Coterie error, or return `error` unchanged."""
        ...

    async def close(self) -> None:
        """Roll back any uncommitted changes."""
        ...


class Transaction:
    """The object through which a transactional function reads and writes.

    A transaction sees its own writes, and repeated reads of a key return the same value. Other code sees the
    writes only after the commit. The transaction ends when the function does, so a task that outlives the
    function cannot use it.
    """

    def __init__(self, draft: Draft, step: Step = PLAIN) -> None:
        """Only Coterie calls this constructor."""
        self.draft = draft
        """Internal to Coterie: the transaction's reads and writes, as Store keys and bytes."""
        self._resource: Resource | None = None
        """The resource that `_enlist` added, if any."""
        self._step = step

    @overload
    async def get[V](self, mapping: StrongMap[V], key: str) -> V | None: ...
    @overload
    async def get[V](self, mapping: StrongMap[V], key: str, default: V) -> V: ...
    @overload
    async def get[V, D](self, mapping: StrongMap[V], key: str, default: D) -> V | D: ...
    async def get(self, mapping: StrongMap[Any], key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default`. The commit fails if the entry changes in the meantime."""
        draft = self.draft
        binding = self._binding(mapping)
        stored = binding.locate(key)
        if stored in draft.puts:
            return mapping._codec.decode(mapping._payload_of(Entry(stored, draft.puts[stored], 0)))
        entry = None if stored in draft.deletes else await binding.read(draft, stored)
        return default if entry is None else mapping._decode(entry)

    async def scan[V](self, mapping: StrongMap[V], prefix: str = "", *, limit: int = 1) -> list[Item[V]]:
        """Return the first `limit` entries whose keys start with `prefix`, in key order.

        The commit fails if one of these entries changes in the meantime, or if an entry is inserted among
        them. It is therefore safe to take the first entry of a waiting list. Entries that this transaction
        has put have version 0, and no `expires_at` yet.

        Args:
            mapping: The map to read.
            prefix: Only keys that start with this.
            limit: The most entries to return.
        """
        draft = self._own_draft()
        binding = self._binding(mapping)
        start = binding.locate_prefix(prefix)
        # Entries that this transaction deleted, and unreadable ones, do not count, so read extra entries.
        wanted = limit + len(draft.deletes)
        while True:
            page = await draft.scan(start, wanted)
            if await binding.all_unexpired(page.entries) != list(page.entries):
                continue  # Expired entries were just deleted, so scan again.
            last = page.entries[-1].key if page.more else ""
            items = self._items(binding, page, start, last)
            if len(items) >= limit or not page.more or wanted >= _MAX_SCANNED:
                break
            wanted = min(2 * wanted, _MAX_SCANNED)
        draft.ranges.append(KeyRange(start, last, len(page.entries), page.revision))
        return items[:limit]

    def _items[V](self, binding: MapBinding[V], page: Page, start: str, last: str) -> list[Item[V]]:
        """Return the entries of a page merged with the transaction's own writes, up to the key `last`."""
        found: dict[str, Entry] = {}
        for entry in page.entries:
            known = self.draft.reads.setdefault(entry.key, entry)
            if known is not None:
                found[entry.key] = known
        for key, value in self.draft.puts.items():
            if key.startswith(start) and (not last or key <= last):
                found[key] = Entry(key, value, 0)
        seen = (found[key] for key in sorted(found.keys() - self.draft.deletes))
        return [
            Item(
                entry.key[len(binding.prefix) :],
                binding.values._decode(entry),
                entry.version,
                expires_at(entry),
            )
            for entry in seen
        ]

    def put[V](self, mapping: StrongMap[V], key: str, value: V, *, ttl_s: Ttl | timedelta = None) -> None:
        """Write `value` under `key` on commit. Unless `get` has read the key, this overwrites any value.

        If the entry was read, in this transaction or before it, fields that only a later version of the
        application knows are preserved.

        Args:
            mapping: The map to write.
            key: The entry's key.
            value: A value of the map's type.
            ttl_s: Seconds after which the entry is deleted, as in `StrongMap.put`.
        """
        seconds: Ttl = in_seconds(ttl_s)
        binding = self._binding(mapping)
        stored = binding.locate(key, "write")
        binding.draft_put(self.draft, stored, value, seconds)
        self.draft.ask("put", stored, value, seconds)

    def delete(self, mapping: StrongMap[Any], key: str) -> None:
        """Remove the entry of `key` on commit, if there is one."""
        stored = self._binding(mapping).locate(key, "write")
        self.draft.delete(stored)
        self.draft.ask("delete", stored)

    def add(self, message: Staged) -> None:
        """Send `message` if, and only if, the transaction commits. Messages are created by extensions."""
        self.draft.check_open()
        message.stage(self.draft)

    def start[**P, H](self, workflow: Startable[P, H], /, *args: P.args, **kwargs: P.kwargs) -> H:
        """Start a run if, and only if, the transaction commits. The returned handle works after the commit.

        `workflow` may have options: `txn.start(ship.options(id=order.id), order)`. The transaction raises the
        same errors as `Workflow.start`. The arguments may take up to 32,000 bytes, and the run cannot be
        debounced.
        """
        self.draft.check_open()
        return workflow._staged(self.draft, *args, **kwargs)

    def signal[H, E](self, run: Recipient[H], signal: Sendable[E, H], value: E, *, id: str = "") -> None:  # noqa: A002
        """Send a signal to a run if, and only if, the transaction commits.

        The transaction raises the same errors as `Handle.signal`, so it does not commit if the run has
        finished.

        Args:
            run: The handle of the run.
            signal: A signal from `app.signal`.
            value: A value of the signal's type.
            id: Identifies the message, so that sending it again has no effect.
        """
        self.draft.check_open()
        run._staged(self.draft, signal._message(value, id))

    def fence(self, fence: Fencing) -> None:
        """Commit only if the lease is still held and no later holder has committed; else raise `Fenced`."""
        self._own_draft().fences.append(fence)

    def _enlist[ResourceT: Resource](self, kind: type[ResourceT]) -> ResourceT:
        """Return this attempt's `Resource`. The first call creates it by calling `kind()`.

        Raises `InvalidArgument` inside a task, a step or a handler that does more than run this transaction.
        A retry of such code must rehearse the transaction on its recorded reads, which is impossible in an
        external system.
        """
        if isinstance(self._step, RecordedStep):
            raise InvalidArgument(
                "a transaction that changes another system cannot be part of a larger task, step or handler",
                hint="make it a whole step, as in `await step(transfer, ...)`, or a task of its own",
            )
        self._own_draft()
        self._resource = self._resource or kind()
        if not isinstance(self._resource, kind):
            raise InvalidArgument("a transaction can enlist only one kind of resource")
        return self._resource

    @property
    def reads(self) -> Mapping[str, int]:
        """The version of each entry that the transaction has read, by Store key. Absent entries have 0."""
        return self.draft.versions()

    @property
    def writes(self) -> Set[str]:
        """The Store keys that the transaction writes or deletes."""
        return self.draft.puts.keys() | self.draft.deletes

    def _own_draft(self) -> Draft:
        """Return the write set, and keep it from being batched into one commit with other transactions."""
        self.draft.check_open()
        self.draft.require_own_commit()
        return self.draft

    def _binding[V](self, mapping: MapValues[V]) -> MapBinding[V]:
        binding = binding_of(mapping)
        self.draft.check_open()
        if binding.store is not self.draft.store:
            raise InvalidArgument(
                f"the map {mapping.name!r} belongs to a different store than this transaction"
            )
        return binding


def no_effects(after: Scope | None = None) -> NoEffects:
    """Return the scope in which a transaction's function runs, which forbids other effects."""
    return NoEffects(
        "a transaction must have no effects outside its commit, because it may run again or fail",
        "use txn.put, txn.add, txn.start or txn.signal; or do this after the transaction",
        after,
    )


def _is_same(argument: object, default: object) -> bool:
    return type(argument) is type(default) and argument == default


async def _run_body[R](step: Step, txn: Transaction, run: Callable[[Transaction], Awaitable[R]]) -> R:
    """Run a transaction's function, allowing effects only through `txn`. Afterwards, `txn` is unusable."""
    scope = no_effects(None if step.is_final else current().execution)
    try:
        with within_scope(scope):
            return await run(txn)
    finally:
        txn.draft.ended = scope.is_over = True


class Transactional[**P, R](SelfRecording, Synchronous):
    """An `async def fn(txn, ...)` that is retried until it commits. Callers leave out `txn`.

    The function runs again whenever the commit finds that something it read has changed, so it must have no
    effects except through `txn`. It commits at most once: if the Store cannot tell whether the commit
    succeeded, the call raises `Unavailable` with the outcome `unknown`, and the function does not run again.
    """

    def __init__(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], key: Key | None = None
    ) -> None:
        """Only Coterie calls this constructor."""
        self.function = function
        """The undecorated function."""
        self.name: str = getattr(function, "__qualname__", repr(function))
        """The function's qualified name."""
        self._codec: Codec[Any] | None = None
        functools.update_wrapper(self, function)
        self._signature = signature_of(function)
        self._key = None if key is None else digest_of_key(key, "a transaction")
        # A nested function or a method depends on more than its arguments, so only its writes identify it.
        is_top_level = inspect.isfunction(inspect.unwrap(function)) and not inspect.ismethod(function)
        self._is_identified = key is not None or (is_top_level and "<" not in self.name)
        given = [*self._signature.parameters.values()]
        if given and given[0].kind is not inspect.Parameter.VAR_POSITIONAL:
            del given[0]  # Callers leave out the transaction, and so does `app.task`.
        self.__signature__: inspect.Signature = self._signature.replace(parameters=given)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingTransactional[P, R]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def __repr__(self) -> str:
        return f"<transactional {self.name}>"

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        bound = current().bindings[TransactionBinding]
        identity = self._identity(args, kwargs)
        step = begin_step(f"transaction {self.name}", *identity)

        def run(txn: Transaction) -> Awaitable[R]:
            return self.function(txn, *args, **kwargs)

        def is_replayable(result: R) -> bool:
            """Return whether a replay can trust the recorded result, and need not rehearse the function."""
            if not (isinstance(step, RecordedStep) and self._is_identified):
                return False
            digest = digest_of(identity)
            if not digest:
                return False
            is_unchanged = OperationId("", digest).digest == step.operation_id.digest
            return is_unchanged and (self._results().type is not Any or self._is_read_equal(result))

        async with step:
            if step.record is not None:
                replayed = await self._replay(bound, step, run)
                if replayed:
                    return replayed[0]
            with (
                bound.operations.begin("transaction", self.name, self) as operation,
                Contender(bound.store, bound.entropy, bound.wait_queues, step) as contender,
            ):
                return await self._run(operation, contender, run, is_replayable)

    def _identity(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[object, ...]:
        """Return the values that distinguish this call from other calls in the journal.

        Arguments that equal their defaults are omitted, so that a later version can add a parameter.
        """
        if recording() is None:
            return ()
        given = self._signature.bind(None, *args, **kwargs).arguments
        defaults = {name: each.default for name, each in self._signature.parameters.items()}
        given = {name: each for name, each in given.items() if not _is_same(each, defaults[name])}
        # Include the classes, or `Deposit(5)` and `Withdraw(5)` would look the same.
        return given, [*map(classes_in, given.values())], self._key

    async def _replay(
        self, bound: TransactionBinding, step: Step, run: Callable[[Transaction], Awaitable[R]]
    ) -> tuple[R] | None:
        """Return an earlier attempt's result in a 1-tuple, or raise its error. None means run it now."""
        if isinstance(step, RecordedStep):
            ended = _read_record(step.answer)
            if isinstance(ended, _Ended):
                return (self._results().decode(ended.value),)
        return await rehearse(step, bound.store, lambda draft: _run_body(step, Transaction(draft, step), run))

    def _results(self) -> Codec[Any]:
        """Return the codec that records results in the journal, based on the return annotation."""
        if self._codec is None:
            self._codec = result_codec(self.function)
        return self._codec

    def _is_read_equal(self, result: R) -> bool:
        """Return whether a result without an annotation can be recorded. A rehearsal restores any other."""
        try:
            return (self._results().validate(result) == result) is True
        except UNENCODABLE:
            return False

    def _encode(self, result: R) -> bytes:
        try:
            return self._results().encode(result)
        except UNENCODABLE as error:
            raise InvalidArgument(
                f"the result of {self!r} cannot be recorded, so a replay could not return it: {error}"
            ) from error

    async def _run(
        self,
        operation: Operation,
        contender: Contender,
        run: Callable[[Transaction], Awaitable[R]],
        is_replayable: Callable[[R], bool],
    ) -> R:
        step = contender.step
        while draft := await contender.next_draft():
            txn = Transaction(draft, step)
            try:
                if returned := await self._draft(step, txn, run):
                    operation.progress(txn)
                    if await self._commit(txn, step, self._recorded(step, returned[0], is_replayable)):
                        return returned[0]
            finally:
                if txn._resource is not None:
                    await txn._resource.close()
        raise Conflict(
            f"{self!r} conflicted with other writes in each of {Attempts.MAX} attempts",
            hint="read fewer shared keys, or spread the writes over several keys",
        )

    async def _draft(
        self, step: Step, txn: Transaction, run: Callable[[Transaction], Awaitable[R]]
    ) -> tuple[R] | None:
        """Run the function, and return its result in a 1-tuple. Return None if it must run again."""
        returned = None
        try:
            returned = (await _run_body(step, txn, run),)
            await txn.draft.prepare()
        except Exception as error:
            # The function may have raised because it read an inconsistent mix of two states (Guerraoui and
            # Kapałka, "On the Correctness of Transactional Memory", 2008).
            if not await txn.draft.reads_are_consistent():
                return None
            if txn._resource is not None:
                meaning = txn._resource.meaning(error)
                if meaning is not error:
                    if isinstance(meaning, Conflict):
                        return None
                    raise meaning from error
            if not (returned or is_outage(error)):
                await txn.draft.end_unchanged(step)
            raise
        return returned

    def _recorded(self, step: Step, result: R, is_replayable: Callable[[R], bool]) -> bytes | None:
        """Return the encoded result for the step to record. With None, a replay rehearses the function."""
        if isinstance(step, RecordedStep):
            return _encode(_Ended(self._encode(result))) if is_replayable(result) else None
        return self._encode(result) if step.keeps_answers else None

    async def _commit(self, txn: Transaction, step: Step, recorded: bytes | None) -> bool:
        """Commit the transaction together with the step's record. Return False if it must run again."""
        try:
            if txn._resource is None:
                await txn.draft.commit(step, recorded)
            else:
                await txn._resource.commit(self.name, txn.draft, step, recorded)
        except Conflict as error:
            if error.code != Conflict.code:
                raise  # For example `Fenced`, which no retry can fix.
            return False
        txn.draft.notify()
        return True
