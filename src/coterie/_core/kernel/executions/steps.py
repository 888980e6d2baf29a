"""Steps: how the operations of handles take part in the execution that the running code belongs to.

    async with begin_step("put stock/tea", value) as step:
        if step.record is not None:          # An earlier attempt has done it.
            return step.record.version
        return await step.commit(commit, store.commit)

Outside of executions the same code simply commits. `Call.execution` says which kind of step the code gets.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import Any, Self, TypeVar

import msgspec

from ...errors import (
    Conflict,
    CoterieError,
    DeadlineExceeded,
    Diverged,
    InvalidArgument,
    Outcome,
    TimedOut,
    error_of_code,
    outcome_of,
)
from ...ports import Entropy
from ...ports.context import CURRENT, Caller, Scope, current, enter, leave
from ...ports.store import Commit
from ..commits import joined
from .execution import Execution, ownership_lost
from .journal import Journal, StepRecord
from .outages import is_outage
from .pages import Send
from .records import FINAL_READS, REPLY_TO, Ask, Record, RecordKind, digest_of

__all__ = [
    "OUTLIVED",
    "PLAIN",
    "FinalStep",
    "Intent",
    "NoEffects",
    "RecordedStep",
    "Step",
    "begin_messages",
    "begin_step",
    "called_without_effects",
    "check_attempt",
    "current_scope",
    "keep_reads",
    "recorded",
    "recording",
    "within_scope",
]

T = TypeVar("T")

_encode = msgspec.msgpack.Encoder().encode
_read_error = msgspec.msgpack.Decoder(tuple[str, str, str | None, Outcome, float | None]).decode


class Step:
    """One operation of a handle. This class is for code outside of executions, and records nothing."""

    record: Record | None = None
    """What an earlier attempt has recorded of it, if it is replayed."""
    is_final: bool = False
    """Whether it has to commit even if it writes nothing."""
    keeps_answers: bool = False
    """Whether its answer is needed."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None: ...

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        """Make the effect with `send`, and return its revision. After a `Conflict`, it may be tried again.

        `pending` is for `StepRecord.pending`.
        """
        return send(commit)

    async def saw(self, answer: bytes) -> None:
        """End the step without an effect."""

    def unsent(self, messages: Sequence[T]) -> Sequence[T]:
        """Return those `messages` that no earlier attempt has sent. See `begin_messages`."""
        return messages


PLAIN = Step()


def current_scope() -> object:
    """Return what `Scope.scope` says for the running code."""
    here = CURRENT.get(None)
    if here is None or here.execution is None:
        return None
    here.bindings.check_loop()
    found = here.execution.scope()
    if not isinstance(found, Execution) or not (found.is_over or (found.has_left and found.is_stopped)):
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


def begin_step(name: str, *arguments: object) -> Step:
    """Return the step for an operation, to be entered with `async with`. See `Ask` for the parameters."""
    found = current_scope()
    if not isinstance(found, Execution):
        return found if isinstance(found, Step) else PLAIN
    if found.repeatable:
        return _FencedStep(found)
    return RecordedStep(found, Ask(name, digest_of(arguments) if arguments else b""))


def begin_messages(name: str, identities: Iterable[object]) -> Step:
    """Return the step that sends one or more messages in one commit, to be entered with `async with`.

    Each message is known by `name`, by its identity, and by how often it was sent. A retry may omit messages
    and add new ones. The step has a `record` if all were sent before; otherwise, send the `unsent` ones.
    """
    if (execution := recording()) is None:
        return begin_step(name)
    # Messages that cannot be encoded all look alike, so only their place in the journal tells them apart.
    digests = map(digest_of, identities)
    return _Messages(execution, [Ask(name, digest, is_optional=bool(digest)) for digest in digests])


def recording() -> Execution | None:
    """Return the execution that records the steps of the running code, if there is one."""
    found = current_scope()
    return found if isinstance(found, Execution) and not found.repeatable else None


class RecordedStep(Step):
    """A step of an execution. Entering it waits for its turn in a replay, and raises a recorded error.

    An error of Coterie that leaves it is recorded as its answer. But an outage ends the attempt (rule 2),
    unless it is one of the `answers`.
    """

    keeps_answers = True

    def __init__(self, execution: Execution, ask: Ask, answers: tuple[type[CoterieError], ...] = ()) -> None:
        self.execution: Execution = execution
        self.ask: Ask = ask
        self._answers = answers
        self._branch = execution.branches.current()
        self._in_handler = sys.exception() is not None
        self._open = True

    async def __aenter__(self) -> Self:
        self.record = await self.execution.recall(self.ask)
        if self.record is not None and self.record.failed:
            code, message, hint, outcome, retry_after_s = _read_error(self.answer)
            # It is final, so it is no longer an outage: waiting would not change it.
            kind = TimedOut if code == DeadlineExceeded.code else error_of_code(code)
            error = kind(message, hint=hint, outcome=outcome)
            error.retry_after_s = retry_after_s
            raise error
        self._open, self._branch.in_step = self.record is None, True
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
            await self.execution.saw(record)

    @property
    def answer(self) -> bytes:
        """The answer in `record`."""
        assert self.record is not None  # noqa: S101 - the caller has looked
        return self.record.answer

    def reopen(self) -> None:
        """Do the operation after all: its record was of a read that the code no longer relies on."""
        self.record, self._open = None, True

    def new_record(self, kind: RecordKind, answer: bytes = b"", ask: Ask | None = None) -> Record:
        """Return a record of this step, or of a further part of it that is known as `ask`."""
        ask = ask or self.ask
        record = Record(kind, ask.name, ask.digest, answer, self._branch.name)
        record.in_handler, record.is_optional = self._in_handler, ask.is_optional
        return record

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        return self.commit_as((self.new_record(RecordKind.EFFECT, answer),), commit, send)

    async def commit_as(self, records: tuple[Record, ...], commit: Commit, send: Send) -> int:
        """Do as `commit`, for a step that has several records."""
        version = await self.execution.commit(records, commit, send)
        self._open = False
        return version

    async def saw(self, answer: bytes, kind: RecordKind = RecordKind.READ) -> None:
        self._open = False
        await self.execution.saw(self.new_record(kind, answer))

    async def replied(self, answer: bytes) -> None:
        """End the step with the final reply of somebody else."""
        await self.saw(answer)


class _Messages(RecordedStep):
    """A step that has a record for each of its messages."""

    def __init__(self, execution: Execution, asks: Sequence[Ask]) -> None:
        super().__init__(execution, asks[0])
        self._asks = asks
        self._unsent: list[int] = []

    async def __aenter__(self) -> Self:
        for index, ask in enumerate(self._asks):
            self.ask, self._branch.in_step = ask, False
            await super().__aenter__()
            if self.record is None:
                self._unsent.append(index)
        if self._unsent:
            self.ask = self._asks[self._unsent[0]]  # An error is recorded as the answer to this one.
            self.reopen()
        return self

    def unsent(self, messages: Sequence[T]) -> Sequence[T]:
        return [messages[index] for index in self._unsent]

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        records = (self.new_record(RecordKind.EFFECT, answer, ask) for ask in self.unsent(self._asks))
        return self.commit_as(tuple(records), commit, send)


class _FencedStep(Step):
    """A step of repeatable code: only the owner may commit it."""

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
    """The only step of an execution that is one transaction. Its commit writes `record` under `key`."""

    is_final = keeps_answers = True

    def __init__(self, journal: Journal, key: str, record: StepRecord) -> None:
        self._journal = journal
        self._key = key
        self._record = record

    def scope(self) -> Step:
        """Return itself."""
        return self

    def forked(self, task: asyncio.Future[Any]) -> None:
        """Do nothing."""

    async def add_to(self, commit: Commit, answer: bytes = b"", pending: str = "") -> Commit:
        """Return `commit` with the record, and without its conditions."""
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
            if (lost := await ownership_lost(self._journal.store, conditions, error)) is not None:
                raise lost from error
            raise


class NoEffects(Step):
    """The scope of code that may only read, such as a transaction's function (rule 9).

    `why` and `hint` make up the error that refuses an effect.
    """

    def __init__(self, why: str, hint: str, after: Scope | None = None) -> None:
        self.is_over: bool = False
        """Whether the code has returned. The tasks that outlive it belong to `after`."""
        self._why = why
        self._hint = hint
        self._after = after

    def scope(self) -> object:
        """Return itself, while it applies."""
        if not self.is_over:
            return self
        return None if self._after is None else self._after.scope()

    def forked(self, task: asyncio.Future[Any]) -> None:
        """Do nothing."""

    def refusal(self) -> InvalidArgument:
        """Return the error for an effect."""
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
    """Return the scope of a method whose caller may have no effects."""
    return NoEffects(
        f"{target} may only read, since its caller could repeat its effects: that is a transaction, "
        "a @reentrant method, a GET request, a task that has outlived its creator, or code that may run "
        "again and calls it as a stream or by a quorum",
        "let a plain call make the change, outside of transactions; or call it inside of "
        "remember(key, function)",
    )


@contextmanager
def within_scope(scope: Scope | None) -> Generator[None, None, None]:
    """Let the code within the `with` take its steps from `scope`."""
    inner, token = enter()
    inner.execution = scope
    try:
        yield
    finally:
        leave(inner, token)


# The usual kinds of step.


async def recorded(
    name: str,
    read: Callable[[], Awaitable[T]],
    tp: Any,
    *arguments: object,
    version_of: Callable[[T], int] | None = None,
    answers: tuple[type[CoterieError], ...] = (),
    is_final: Callable[[T], bool] | None = None,
) -> T:
    """Return what `read` returns, which is a `tp`; in a replay, what it has returned before.

    With `version_of`, a replay may add the read if the data has not changed since the first effect. A process
    that had the data in a cache never asked for it. `answers` is as for `RecordedStep`.

    Once the code has had an effect, a value that `is_final` is kept even if none follows: it may vanish.
    """
    if (execution := recording()) is None:
        return await read()
    ask = Ask(name, digest_of(arguments) if arguments else b"")
    if version_of is not None and execution.may_add(ask):
        try:
            if await execution.pages.is_older(version_of(found := await read())):
                return found
        except CoterieError as error:  # Unless that is an outage, it is like any other read.
            if is_outage(error):
                execution.stop(error)
                raise
    async with RecordedStep(execution, ask, answers) as step:
        if step.record is not None:
            answer: T = msgspec.msgpack.decode(step.answer, type=tp)
            return answer
        found = await read()
        is_kept = is_final is not None and execution.effects and is_final(found)
        await step.saw(_encode(found), RecordKind.EFFECT if is_kept else RecordKind.READ)
        return found


async def keep_reads(execution: Execution) -> None:
    """Store what the code has seen, before a write that does no harm twice, and so is not recorded."""
    if not execution.is_replaying and not execution.pages.is_final:
        async with RecordedStep(execution, Ask(FINAL_READS)) as step:
            await step.commit(Commit(), execution.pages.journal.store.commit)


class Intent(RecordedStep):
    """An effect that commits elsewhere, such as a call (rule 4).

    Entering it stores the intent, unless an earlier attempt has. Then `record` is that of its reply, if any.
    If `is_effect`, it counts as one in any case. Otherwise the pages of its callee say whether it was one.
    """

    def __init__(self, execution: Execution, ask: Ask, *, is_effect: bool) -> None:
        super().__init__(execution, ask)
        self.resent: bool = False
        """Whether an earlier attempt may have sent it."""
        self.is_effect: bool = is_effect
        self._intent = self.new_record(RecordKind.EFFECT if is_effect else RecordKind.INTENT)

    @property
    def key(self) -> str:
        """New for each intent, and the same in all attempts."""
        return self._intent.answer.decode()

    @property
    def caller(self) -> Caller:
        """What the callee needs to keep its pages."""
        return self.execution.pages.caller(self._intent, resent=self.resent)

    async def __aenter__(self) -> Self:
        async with RecordedStep(self.execution, self.ask) as step:
            self.execution.has_called = True
            if step.record is not None:
                self._intent, self.resent = step.record, True
            else:
                self._intent.answer = self.new_key().encode()
                await step.commit_as((self._intent,), Commit(), self._store)
        self.ask: Ask = Ask(REPLY_TO + self.key)
        return await super().__aenter__()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        is_unanswered = self._open and exc is not None
        if is_unanswered and not isinstance(exc, Exception):
            self.execution.abandon(Ask(self._intent.name))
        await super().__aexit__(exc_type, exc, tb)
        if is_unanswered and isinstance(exc, CoterieError) and is_outage(exc) and self.had_no_effect(exc):
            await self.execution.withdraw(self._intent, self.new_record(RecordKind.READ))

    def withdraw(self) -> None:
        """Let the intent count as a read, because something else stands in for a call that had no effect."""
        self._intent.kind = RecordKind.INTENT

    def _store(self, commit: Commit) -> Awaitable[int]:
        # If a power cut takes the intent, it also takes all that the callee has committed after it.
        relaxed = self._intent.kind is RecordKind.INTENT
        return self.execution.pages.journal.store.commit(msgspec.structs.replace(commit, relaxed=relaxed))

    def new_key(self) -> str:
        """Return the key for a new intent."""
        return current().bindings[Entropy].identifier()

    def had_no_effect(self, error: BaseException) -> bool:
        """Return whether `error` says that no attempt has made this effect."""
        return outcome_of(error) is Outcome.NOT_APPLIED and not self.resent

    async def replied(self, answer: bytes) -> None:
        await self.saw(
            answer, RecordKind.EFFECT if self._intent.kind is RecordKind.EFFECT else RecordKind.REPLY
        )
