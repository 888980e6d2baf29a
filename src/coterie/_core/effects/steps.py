"""Steps: how a handle's operations take part in the execution that the running code belongs to.

    async with begin_step("put stock/tea", value) as step:
        if step.record is not None:          # An earlier attempt has already done this.
            return step.record.version
        return await step.commit(commit, store.commit)

Outside an execution, the same code simply commits. `Call.execution` determines which kind of step the code
gets.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import Any, Self

import msgspec

from ..errors import (
    Conflict,
    CoterieError,
    DeadlineExceeded,
    Diverged,
    InvalidArgument,
    Outcome,
    Parked,
    TimedOut,
    Unavailable,
    error_of_code,
    outcome_of,
)
from ..ports import Entropy
from ..ports.context import CURRENT, Caller, Scope, current, enter, leave
from ..ports.store import Commit
from ..storage.commits import joined
from .execution import Execution, ownership_lost
from .journal import Journal, StepRecord
from .messages import warn_of_copy
from .outages import is_outage
from .pages import Send
from .records import FINAL_READS, REPLY_TO, OperationId, Record, RecordKind, digest_of
from .stalls import MayStall

_encode = msgspec.msgpack.Encoder().encode
_read_error = msgspec.msgpack.Decoder(tuple[str, str, str | None, Outcome, float | None]).decode


class Step:
    """One operation of a handle. This base class is used outside executions, and records nothing."""

    record: Record | None = None
    """The record from an earlier attempt, if the step is being replayed."""
    is_final: bool = False
    """Whether the step must commit even if it writes nothing."""
    keeps_answers: bool = False
    """Whether the step stores its result, so that the handle must provide an encoded `answer`."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None: ...

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        """Commit the effect with `send`, and return its revision. May be called again after a `Conflict`.

        `pending` is stored as `StepRecord.pending`.
        """
        return send(commit)

    async def record_read(self, answer: bytes) -> None:
        """Finish the step as a read, with `answer` as its result and no effect."""

    def unsent[T](self, messages: Sequence[T]) -> Sequence[T]:
        """Return those `messages` that no earlier attempt has sent. See `begin_messages`."""
        return messages


PLAIN = Step()

type Resend = Callable[[Step], Awaitable[object]]
"""Sends a message, and commits it through the given step."""


def current_scope() -> object:
    """Return the scope that applies to the running code, as given by `Scope.scope`, or None."""
    here = CURRENT.get(None)
    if here is None or here.execution is None:
        return None
    here.bindings.check_loop()
    found = here.execution.scope()
    if not isinstance(found, Execution) or not (found.is_over or (found.has_exited and found.is_stopped)):
        return found
    if not found.repeatable:
        return OUTLIVED
    return found if found.is_stopped else None


def check_attempt() -> None:
    """Raise if the running code is a task that a failed attempt has left behind."""
    here = CURRENT.get(None)
    found = None if here is None or here.execution is None else here.execution.scope()
    if isinstance(found, Execution) and found.is_stopped and current_scope() is OUTLIVED:
        raise OUTLIVED.refusal()


def parked_if_durable(error: CoterieError) -> CoterieError:
    """Return the error to raise when only an operator can help, as with a refused credential.

    Failing would undo durable work, so its attempt is stopped, even if the code catches the error. A run is
    parked. A handler or a method waits as in an outage, which keeps its order. Other code gets `error`.
    """
    scope = current_scope()
    if not isinstance(scope, Execution):
        return error
    stop: CoterieError = Unavailable(str(error))
    if isinstance(current().work, MayStall):
        stop = Parked(str(error))
    scope.stop(stop)
    return stop


def begin_step(name: str, *arguments: object) -> Step:
    """Return the step for an operation, for use in `async with`. See `OperationId` for the parameters."""
    found = current_scope()
    if not isinstance(found, Execution):
        return found if isinstance(found, Step) else PLAIN
    if found.repeatable:
        return _FencedStep(found)
    return RecordedStep(found, OperationId(name, digest_of(arguments) if arguments else b""))


def begin_messages(name: str, identities: Iterable[object], *, resend: Resend | None) -> Step:
    """Return the step that sends one or more messages in one commit, to be entered with `async with`.

    A message is identified by `name`, by its identity, and by how often the same message has been sent. A
    retry may omit messages and add new ones. The step has a `record` if all messages were sent before.
    Otherwise, send those that `unsent` returns.

    If several commits have sent equal messages, a retry cannot tell which of them it has reached, or whether
    it has reached a new one. So the step calls `resend` to send a copy, and still has the earlier `record`.
    Pass None if counting is enough, as for a message with an id.
    """
    if (execution := recording()) is None:
        return begin_step(name)
    # Messages that cannot be encoded have no digest, so only their position in the journal identifies them.
    digests = map(digest_of, identities)
    operation_ids = [OperationId(name, digest, is_optional=bool(digest)) for digest in digests]
    return _Messages(execution, operation_ids, resend)


def recording() -> Execution | None:
    """Return the execution that records the steps of the running code, if there is one."""
    found = current_scope()
    return found if isinstance(found, Execution) and not found.repeatable else None


class RecordedStep(Step):
    """A step of an execution. In a replay, entering it waits for its turn and raises any recorded error.

    A `CoterieError` that propagates out of the step is recorded as its result. An outage is not recorded: it
    stops the attempt as a crash would, unless its type is listed in `answers`.
    """

    keeps_answers = True

    def __init__(
        self, execution: Execution, operation_id: OperationId, answers: tuple[type[CoterieError], ...] = ()
    ) -> None:
        self.execution: Execution = execution
        self.operation_id: OperationId = operation_id
        self._answers = answers
        self._branch = execution.branches.current()
        self._in_handler = sys.exception() is not None
        self._open = True

    async def __aenter__(self) -> Self:
        self.record = await self.execution.recall(self.operation_id)
        if self.record is not None and self.record.failed:
            code, message, hint, outcome, retry_after_s = _read_error(self.answer)
            # A recorded timeout is final, so it must not count as an outage: retrying would not change it.
            kind = TimedOut if code == DeadlineExceeded.code else error_of_code(code)
            error = kind(message, hint=hint, outcome=outcome)
            error.retry_after_s = retry_after_s
            raise error
        self._open = self.record is None
        self._branch.in_step = True
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        self._branch.in_step = False
        if not isinstance(exc, CoterieError):
            return
        is_answer = self._open and isinstance(exc, self._answers)
        if isinstance(exc, Diverged) or (is_outage(exc) and not is_answer):
            self.execution.stop(exc)
        elif self._open and not self.execution.is_stopped:
            error = exc.code, exc.message, exc.hint, exc.outcome, exc.retry_after_s
            record = self.new_record(RecordKind.READ, _encode(error))
            record.failed = True
            await self.execution.record_read(record)

    @property
    def answer(self) -> bytes:
        """The result stored in `record`."""
        assert self.record is not None  # noqa: S101 - the caller has looked
        return self.record.answer

    def reopen(self) -> None:
        """Run the operation live after all, because its record was of a read that the code no longer uses."""
        self.record = None
        self._open = True

    def new_record(
        self, kind: RecordKind, answer: bytes = b"", operation_id: OperationId | None = None
    ) -> Record:
        """Return a record of this step, or of the additional part of it that `operation_id` identifies."""
        operation_id = operation_id or self.operation_id
        record = Record(kind, operation_id.name, operation_id.digest, answer, self._branch.name)
        record.in_handler = self._in_handler
        record.is_optional = operation_id.is_optional
        return record

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        return self.commit_as((self.new_record(RecordKind.EFFECT, answer),), commit, send)

    async def commit_as(self, records: tuple[Record, ...], commit: Commit, send: Send) -> int:
        """Like `commit`, but for a step that has several records."""
        version = await self.execution.commit(records, commit, send)
        self._open = False
        return version

    async def record_read(self, answer: bytes, kind: RecordKind = RecordKind.READ) -> None:
        self._open = False
        await self.execution.record_read(self.new_record(kind, answer))

    async def replied(self, answer: bytes) -> None:
        """Finish the step with the final reply of the party that was called."""
        await self.record_read(answer)


class _Messages(RecordedStep):
    """A step that has a record for each of its messages."""

    def __init__(
        self, execution: Execution, operation_ids: Sequence[OperationId], resend: Resend | None
    ) -> None:
        super().__init__(execution, operation_ids[0])
        self._operation_ids = operation_ids
        self._resend = resend
        self._unsent: list[int] = []

    async def __aenter__(self) -> Self:
        for index, operation_id in enumerate(self._operation_ids):
            self.operation_id = operation_id
            self._branch.in_step = False
            await super().__aenter__()
            if self.record is None:
                self._unsent.append(index)
        if self._unsent:
            # Any error is recorded as the result of this message.
            self.operation_id = self._operation_ids[self._unsent[0]]
            self.reopen()
        elif self._resend is not None and self.execution.has_sent_several(self.operation_id):
            await self._send_copy(self._resend)
        return self

    async def _send_copy(self, resend: Resend) -> None:
        warn_of_copy(self.operation_id.name)
        try:
            await resend(_Copy(self.execution))
        except CoterieError as error:
            # The original was accepted. So it is no failure if the copy is not, as by a run that has ended.
            if is_outage(error):
                self.execution.stop(error)
                raise
        finally:
            self._branch.in_step = False

    def unsent[T](self, messages: Sequence[T]) -> Sequence[T]:
        return [messages[index] for index in self._unsent]

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        records = (
            self.new_record(RecordKind.EFFECT, answer, operation_id)
            for operation_id in self.unsent(self._operation_ids)
        )
        return self.commit_as(tuple(records), commit, send)


class _Copy(Step):
    """The step of a message that is sent again. The journal already has enough records of it."""

    def __init__(self, execution: Execution) -> None:
        self._execution = execution

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        return self._execution.commit((), commit, send)


class _FencedStep(Step):
    """A step of repeatable code. It is not recorded, but only the owner of the work can commit it."""

    def __init__(self, execution: Execution) -> None:
        self._execution = execution

    async def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> int:
        conditions = self._execution.pages.conditions()
        self._execution.has_written = True
        try:
            return await send(joined(commit, conditions))
        except Conflict as error:
            await self._execution.explain(error, conditions)
            raise


class FinalStep(Step):
    """The only step of an execution that consists of one transaction. Its commit writes `record` to `key`."""

    is_final = keeps_answers = True

    def __init__(self, journal: Journal, key: str, record: StepRecord) -> None:
        self._journal = journal
        self._key = key
        self._record = record

    def scope(self) -> Step:
        """Return this step, which serves as its own scope."""
        return self

    def forked(self, task: asyncio.Future[Any]) -> None:
        """Do nothing."""

    async def add_to(self, commit: Commit, answer: bytes = b"", pending: str = "") -> Commit:
        """Return `commit` with the write of the record added, but without the journal's conditions."""
        record = StepRecord(self._record.name, answer, self._record.detail, pending)
        return msgspec.structs.replace(
            commit, puts=(*commit.puts, await self._journal.put(self._key, record))
        )

    async def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> int:
        conditions = self._journal.conditions(self._key)
        commit = joined(await self.add_to(commit, answer, pending), conditions)
        try:
            return await send(commit)
        except Conflict as error:
            lost = await ownership_lost(self._journal.store, conditions, error)
            if lost is not None:
                raise lost from error
            raise


class NoEffects(Step):
    """The scope of code that may only read, such as the function of a transaction.

    A transaction has no effects other than its commit. `why` and `hint` make up the error that rejects an
    effect.
    """

    def __init__(self, why: str, hint: str, after: Scope | None = None, *, may_call: bool = True) -> None:
        self.may_call: bool = may_call
        """Whether the code may call the methods of services, which then may only read too."""
        self.is_over: bool = False
        """Whether the code has returned. Tasks that outlive the code belong to the scope `after`."""
        self._why = why
        self._hint = hint
        self._after = after

    def scope(self) -> object:
        """Return this scope while its code is running, and afterwards the scope `after`, if any."""
        if not self.is_over:
            return self
        return None if self._after is None else self._after.scope()

    def forked(self, task: asyncio.Future[Any]) -> None:
        """Do nothing."""

    def refusal(self) -> InvalidArgument:
        """Return the error to raise when the code attempts an effect."""
        return InvalidArgument(self._why, hint=self._hint)

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        raise self.refusal()


OUTLIVED = NoEffects(
    "a task may only read once the code that created it has returned: after a crash, its effect could be "
    "lost or happen twice",
    "await the task, or leave the work to a task. If that does not matter, create the task "
    "inside of remember(key, function)",
)


def called_without_effects(target: str) -> NoEffects:
    """Return the read-only scope for a method whose caller is not allowed to have effects."""
    return NoEffects(
        f"{target} may only read, since its caller could repeat its effects: that is a transaction, "
        "a @reentrant method, a GET request, a task that has outlived its creator, or code that may run "
        "again and calls it as a stream or by a quorum",
        "let a plain call make the change, outside of transactions; or call it inside of "
        "remember(key, function)",
    )


@contextmanager
def within_scope(scope: Scope | None) -> Generator[None]:
    """Make `scope` provide the steps for the code inside the `with` block."""
    inner, token = enter()
    inner.execution = scope
    try:
        yield
    finally:
        leave(inner, token)


# Common kinds of step.


async def recorded[T](
    name: str,
    read: Callable[[], Awaitable[T]],
    tp: Any,
    *arguments: object,
    version_of: Callable[[T], int] | None = None,
    answers: tuple[type[CoterieError], ...] = (),
    is_final: Callable[[T], bool] | None = None,
) -> T:
    """Return the result of `read`, which has the type `tp`. In a replay, return the recorded result.

    With `version_of`, a replay may add a read that was not recorded, provided that the data has not changed
    since the first effect. This is needed because an earlier attempt may have had the data in a cache. See
    `RecordedStep` for `answers`.

    Once the code has had an effect, a value for which `is_final` returns true is kept in the journal even if
    no effect follows, because the value may be gone by the next attempt.
    """
    if (execution := recording()) is None:
        return await read()
    operation_id = OperationId(name, digest_of(arguments) if arguments else b"")
    if version_of is not None and execution.may_add(operation_id):
        try:
            found = await read()
            if await execution.pages.is_older(version_of(found)):
                return found
        except CoterieError as error:  # Unless this is an outage, fall back to an ordinary recorded read.
            if is_outage(error):
                execution.stop(error)
                raise
    async with RecordedStep(execution, operation_id, answers) as step:
        if step.record is not None:
            answer: T = msgspec.msgpack.decode(step.answer, type=tp)
            return answer
        found = await read()
        is_kept = is_final is not None and execution.effects and is_final(found)
        await step.record_read(_encode(found), RecordKind.EFFECT if is_kept else RecordKind.READ)
        return found


async def keep_reads(execution: Execution) -> None:
    """Store the code's reads so far.

    Call this before a write that is safe to repeat and so is not recorded.
    """
    if not execution.is_replaying and not execution.pages.is_final:
        async with RecordedStep(execution, OperationId(FINAL_READS)) as step:
            await step.commit(Commit(), execution.pages.journal.store.commit)


class Intent(RecordedStep):
    """An effect that commits elsewhere, such as a call, and is therefore recorded before it is sent.

    Entering the step stores the intent, unless an earlier attempt has done so. After that, `record` is the
    record of the reply, if there is one. With `is_effect`, the intent always counts as an effect. Otherwise
    the callee's pages show whether it had an effect.
    """

    def __init__(self, execution: Execution, operation_id: OperationId, *, is_effect: bool) -> None:
        super().__init__(execution, operation_id)
        self.resent: bool = False
        """Whether an earlier attempt may already have sent the call."""
        self.is_effect: bool = is_effect
        self._intent = self.new_record(RecordKind.EFFECT if is_effect else RecordKind.INTENT)

    @property
    def key(self) -> str:
        """A key that is unique to this intent, and the same in all attempts."""
        return self._intent.answer.decode()

    @property
    def caller(self) -> Caller:
        """The information that the callee needs in order to store its pages."""
        return self.execution.pages.caller(self._intent, resent=self.resent)

    async def __aenter__(self) -> Self:
        async with RecordedStep(self.execution, self.operation_id) as step:
            self.execution.has_called = True
            if step.record is not None:
                self._intent = step.record
                self.resent = True
            else:
                self._intent.answer = self.new_key().encode()
                await step.commit_as((self._intent,), Commit(), self._store)
        self.operation_id: OperationId = OperationId(REPLY_TO + self.key)
        return await super().__aenter__()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        is_unanswered = self._open and exc is not None
        if is_unanswered and not isinstance(exc, Exception):
            self.execution.abandon(OperationId(self._intent.name))
        await super().__aexit__(exc_type, exc, tb)
        if is_unanswered and isinstance(exc, CoterieError) and is_outage(exc) and self.may_drop_key(exc):
            await self.execution.withdraw(self._intent, self.new_record(RecordKind.READ))

    def withdraw(self) -> None:
        """Treat the intent as a read, because its call had no effect and a substitute result is used."""
        self._intent.kind = RecordKind.INTENT

    def note_refusal(self, error: BaseException) -> None:
        """Record that `error` is the callee's final reply, so that sending the call again cannot help."""
        self.execution.refusal = error, self._intent

    def _store(self, commit: Commit) -> Awaitable[int]:
        # Relaxed durability is safe: a power failure that loses the intent loses the callee's later commits
        # too.
        relaxed = self._intent.kind is RecordKind.INTENT
        return self.execution.pages.journal.store.commit(msgspec.structs.replace(commit, relaxed=relaxed))

    def new_key(self) -> str:
        """Return the key for a new intent."""
        return current().bindings[Entropy].identifier()

    def had_no_effect(self, error: BaseException) -> bool:
        """Return whether `error` proves that the effect was not applied, in this or any earlier attempt."""
        return outcome_of(error) is Outcome.NOT_APPLIED and not self.resent

    def may_drop_key(self, error: BaseException) -> bool:
        """Return whether the next attempt may forget this intent after `error`, and use a new key."""
        return self.had_no_effect(error)

    async def replied(self, answer: bytes) -> None:
        await self.record_read(
            answer, RecordKind.EFFECT if self._intent.kind is RecordKind.EFFECT else RecordKind.REPLY
        )
