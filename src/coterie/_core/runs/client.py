"""Operations on runs that any connected process can perform: start, signal, wait, cancel and resume.

Starts and signals are written into a `Draft`, so they can share a commit with each other and with everything
else that a transaction does.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing, suppress
from datetime import datetime
from functools import partial
from typing import Any, Protocol, TypeVar

import msgspec

from ..cluster.clock import ClusterClock
from ..cluster.maintenance import MaintenanceJob
from ..cluster.membership import Member, MembershipBlock, MemberState
from ..codec import PayloadHook
from ..concurrency.background import backoff_s, wait_at_most
from ..concurrency.stepping import within
from ..effects import OUTAGES, PLAIN, Owner, Step
from ..effects.error_registry import ErrorRegistry
from ..errors import (
    Cancelled,
    Conflict,
    DeadlineExceeded,
    Fenced,
    KeyReused,
    LeaseLost,
    NotFound,
    Outcome,
    Overloaded,
    Parked,
    TimedOut,
    Unavailable,
)
from ..kernel.operations import Operations
from ..kernel.runtime import Runtime
from ..maps.draft import Draft
from ..ports import Entropy, Store
from ..ports.context import CURRENT, Principal, context_of, current, principal_in
from ..ports.store import ABSENT, Change, Commit, Put
from ..ports.wire import to_failure
from ..replay.commands import Coro, RunningStep
from ..replay.definition import WorkflowDefinition
from ..storage.commits import joined
from ..storage.contention import Attempts
from ..storage.retention import Retention
from ..tasks.outputs import Output
from ..tasks.queries import Query
from ..tasks.signals import SignalMessage
from ..telemetry.logs import request_id
from ..worker.capacity import pool_for
from ..worker.tracing import starting
from .keys import RunKeys
from .options import RunOptions
from .payloads import INLINE_BYTES, Payloads, pieces_of
from .queues import Queue, run_queues_of, served_as
from .state import (
    ASIDE,
    CANCELLED,
    Cause,
    Chunk,
    Parent,
    RunHead,
    SignalReceipt,
    Status,
    encode,
    path_of,
    read_answers,
    read_head,
    read_receipt,
    read_signals,
)

__all__ = [
    "POLL_S",
    "RUN_CHANGED",
    "RUN_READY",
    "TIMER_SET",
    "Runs",
    "Start",
    "in_time",
    "lenders_here",
    "may_take",
]

T = TypeVar("T")

RUN_READY = "ready"
"""The hint that `<ready queue>/<workflow>` has a run. Its text is the id of the node that goes first."""
TIMER_SET = "timer"
"""The hint that a timer is due before the next poll. Its text is the id of a timekeeper."""
RUN_CHANGED = "changed"
"""The hint that another party has changed the head of a running run. Its text is the id of the owner."""

POLL_S = 5.0
"""The interval at which a node polls for work if it receives no hint."""
_EXPIRED = "has expired before any node began it"
_ENDING_POLLS = 15
"""How many times a start checks whether an earlier run has released its id: about five seconds in all."""
_OUTBOX_TIMEOUT_S = 60.0
_MIN_AWAITED_KEEP_S = 60.0
"""The minimum retention of a run whose starter waits for it, so that the starter can read the result."""
_MAX_WATCHES = 20
"""How many callers may wait for runs with a Store watch. Any further callers poll."""
_MAX_POLLS_PER_S = 1000
_MAILBOX_BYTES = 512 * 1024
_ENVELOPE_BYTES = 16 * 1024
"""Space reserved in a mailbox for the name of the last signal."""
_MAX_SIGNALS = 100
"""How many signals with the same name may be pending for one run."""


class Start(msgspec.Struct, frozen=True):
    """A request to start a run."""

    workflow: WorkflowDefinition[..., Any]
    id: str
    arguments: bytes
    digest: bytes
    """The digest of the arguments."""
    options: RunOptions
    message: SignalMessage | None = None
    """A signal to send to the run, whether the run is new or already exists."""
    awaited: bool = False
    """Whether the caller will wait for the run's result."""
    is_unique: bool = False
    """Whether no earlier run can have had this id."""
    parent: Parent | None = None
    chunk: Chunk | None = None


class StartOutbox(Protocol):
    """A SQL table of starts that have committed in the database, but that no node has applied yet."""

    async def has_pending(self, path: str) -> bool:
        """Return whether the outbox has a row for the run with this path."""
        ...

    async def apply_start(self, path: str) -> None:
        """Create the run with this path in the Store now, if the outbox has a row that starts it."""
        ...


class _StillEnding(Conflict):
    """A run cannot be started again yet, because its last owner is still stopping it or cleaning up."""


class Runs:
    """Starts an app's runs, waits for them, and changes their state. `Runner` also executes them."""

    def __init__(self, runtime: Runtime, workflows: Mapping[str, WorkflowDefinition[..., Any]]) -> None:
        ports = runtime.ports
        self.store: Store = ports.store
        self.clock: ClusterClock = runtime.bindings[ClusterClock]
        self.entropy: Entropy = ports.entropy
        self.keys: RunKeys = RunKeys(runtime.app.name)
        self.workflows: Mapping[str, WorkflowDefinition[..., Any]] = workflows
        self.queries: Collection[str] = runtime.app.declared(Query)
        self.outputs: Collection[str] = runtime.app.declared(Output)
        self.queues: Mapping[str, Queue] = run_queues_of(runtime.app)
        self.errors: ErrorRegistry = runtime.app.errors
        self.retention: Retention = Retention(ports.store, runtime.config.runs_s)
        self.operations: Operations = runtime.operations
        self.runtime: Runtime = runtime
        self.outboxes: list[StartOutbox] = []
        """One outbox for each of the application's SQL databases."""
        self._watches = 0
        """How many callers are using a Store watch to wait for a run to end."""
        self._pollers: dict[str, asyncio.Event] = {}
        """By run path, the event that wakes polling callers early if the run ends on this node."""
        self._retentions: dict[float, Retention] = {}
        self.timekeeping: MaintenanceJob = MaintenanceJob(runtime, lambda node: (node.workflows, node.queues))
        """Only the nodes that own this maintenance job wake up for timers and poll frequently."""
        self._membership = runtime.block(MembershipBlock)
        self.payload_hook: PayloadHook = runtime.app.payload_hook

    def payloads(self, path: str, owner: Owner | None = None) -> Payloads:
        """Return the object that stores and reads the values of the run `path`."""
        return Payloads(self.store, self.keys, path, self.payload_hook, owner)

    def retention_of(self, head: RunHead) -> Retention:
        """Return the retention leases for a finished run.

        A run that did not succeed is retained for at least `runs_s`, because a person may still need it.
        """
        keep_s = head.keep_s
        if keep_s is None or (head.status is not Status.DONE and keep_s <= self.runtime.config.runs_s):
            return self.retention
        if keep_s not in self._retentions:
            self._retentions[keep_s] = Retention(self.store, keep_s)
        return self._retentions[keep_s]

    # Starts and signals.

    async def start(self, start: Start, step: Step = PLAIN) -> str:
        """Start a run unless its id already exists, and return the id. The same commit records `step`."""
        path, is_small = path_of(start.workflow.name, start.id), len(start.arguments) <= INLINE_BYTES
        async for failed in Attempts(self.entropy):
            draft = Draft(self.store)
            if not failed and is_small and start.message is None and not start.options.debounce_s:
                # Most ids are new, so skip the read. If the id exists, the commit fails and is retried.
                draft.reads[self.keys.head(path)] = None
            head = await self._draft_start_when_free(draft, start)
            if await self._commit_start(draft, step, head):
                return head.id
        raise Conflict(f"the run {path} changed during each attempt to start it")

    async def _draft_start_when_free(self, draft: Draft, start: Start) -> RunHead:
        """Call `draft_start`, allowing a few seconds for an earlier run to release a unique id."""
        for polls in range(_ENDING_POLLS):
            with suppress(_StillEnding):
                return await self.draft_start(draft, start, claim=True)
            draft.reads.clear()
            await asyncio.sleep(backoff_s(polls, first_s=0.01, longest_s=0.5))
        return await self.draft_start(draft, start, claim=True)

    async def signal(self, path: str, message: SignalMessage, step: Step = PLAIN) -> None:
        """Send a run a signal. The same commit records `step`."""
        async for _ in Attempts(self.entropy):
            draft = Draft(self.store)
            await self.draft_signal(draft, path, message)
            if await self.commit(draft, step, message.id.encode()) is not None:
                return
        raise Conflict(f"the run {path} changed during each attempt to give it a signal")

    async def answer(self, path: str, update: str, id_: str, answer: bytes) -> None:
        """Store a run's answer to an update in the update's receipt, unless it already has an answer."""
        async for _ in Attempts(self.entropy):
            draft, key = Draft(self.store), self.keys.receipt(await self.read(path), update, id_)
            receipt = read_receipt(found) if (found := await draft.read(key)) else SignalReceipt(b"")
            if not receipt.answer:
                answered = SignalReceipt(receipt.digest, self.payload_hook.encode(answer))
                await draft.retain(key, encode(answered), self.retention)
            if await self.commit(draft, PLAIN) is not None:
                return
        raise Conflict(f"the update {id_!r} to {path} changed during each attempt to answer it")

    async def _commit_start(self, draft: Draft, step: Step, head: RunHead) -> bool:
        return await self.commit(draft, step, head.id.encode()) is not None

    async def commit(self, draft: Draft, step: Step, result: bytes = b"") -> int | None:
        """Commit a draft and return the revision, or None if the draft must be rebuilt and retried."""
        try:
            version = await draft.commit(step, result, always=step.keeps_answers)
        except (Conflict, LeaseLost) as error:
            if isinstance(error, Fenced):
                raise
            return None
        draft.notify()
        return version

    async def draft_start(self, draft: Draft, start: Start, *, claim: bool = False) -> RunHead:
        """Add a start to `draft`. Return the head of the new run, or of the existing run with this id.

        With `claim`, this node may name itself as the owner. Raises `KeyReused` if the id belongs to a run
        with other arguments, or to a run of another principal.
        """
        options = start.options
        if options.debounce_s:
            head = await self._draft_debounced(draft, start)
        else:
            if found := await self._drafted_head(draft, path_of(start.workflow.name, start.id)):
                self._check_same(found, start)
            if found and not (options.unique and found.is_over):
                head = found
            else:
                if found:  # The new run replaces the old one.
                    await self._check_replaceable(found)
                    draft.delete(self.keys.answers(found.path))
                    draft.delete(self.keys.output_state(found.path))
                    draft.delete(self.keys.mail(found.path))
                head = await self.new_head(start)
                head = self._claimed_at_start(head) if claim else head
                self._draft_head(draft, found, head)
        if start.message is not None:
            await self.draft_signal(draft, head.path, start.message)
        return head

    async def new_head(self, start: Start) -> RunHead:
        """Return the head of a run that starts now, and is not debounced."""
        now, options = await self.clock.now(), start.options
        due = options.due(await self.clock.after(0) if options.after_s else now)
        return await self._new(start, start.id, now, due)

    async def _new(self, start: Start, id_: str, now: float, due: float) -> RunHead:
        """Return the head of a run that has yet to begin."""
        workflow, options, arguments = start.workflow, start.options, start.arguments
        queue, timeout_s = "" if options.queue is None else options.queue.name, options.timeout_s or 0
        if self.payload_hook.is_active or len(arguments) > INLINE_BYTES:
            arguments = await self.payloads(path_of(workflow.name, id_)).keep(arguments)
        if (keep_s := workflow.keep_s) is not None and start.awaited:
            keep_s = max(keep_s, _MIN_AWAITED_KEEP_S)
        return RunHead(
            workflow=workflow.name,
            patches=workflow.patches,
            id=id_,
            status=Status.DUE,
            arguments=arguments,
            digest=start.digest,
            created=now,
            salt=0 if start.is_unique else now,
            parent=start.parent,
            chunk=start.chunk,
            due=max(due, now),
            timeout_s=timeout_s,
            deadline=timeout_s and await self.clock.after(max(0.0, due - now) + timeout_s),
            expires=0
            if options.expires is None
            else await self._expiry(options.expires, max(0.0, due - now)),
            keep_s=keep_s,
            unique=options.unique,
            pool=pool_for(workflow, queue),
            ready=due <= now,
            not_started=True,
            queue=queue,
            key=options.key,
            priority=options.priority,
            lenders=lenders_here() if start.awaited else {},
            attributes=options.attributes,
            context=context_of(starting(workflow.name, id_), _caller(), request_id()),
        )

    async def _expiry(self, expires: float | datetime, delay_s: float) -> float:
        if isinstance(expires, datetime):
            return max(1.0, expires.timestamp())
        return await self.clock.after(delay_s + expires)

    def _claimed_at_start(self, head: RunHead) -> RunHead:
        """Return the head of a new run, with this node as its owner if the run can begin here now."""
        return head

    async def _draft_debounced(self, draft: Draft, start: Start) -> RunHead:
        """Postpone the latest run for the id of `start` and replace its arguments, or start a new one."""
        workflow, options, now = start.workflow.name, start.options, await self.clock.after(0)
        key = self.keys.latest(path_of(workflow, start.id))
        latest = await draft.read(key)
        before = latest and await self._drafted_head(draft, path_of(workflow, latest.decode()))
        if before and before.is_untouched and _same_principal(principal_in(before.context), _caller()):
            id_, first = before.id, before.created
        else:
            before, id_, first = None, f"{start.id}/{self.entropy.identifier()}", now
            await draft.retain(key, id_.encode(), self.retention)
        head = await self._new(start, id_, now, min(now + options.debounce_s, first + options.longest_s))
        head = msgspec.structs.replace(head, created=first)
        self._draft_head(draft, before, head)
        return head

    def _check_same(self, head: RunHead, start: Start) -> None:
        """Raise `KeyReused` unless `start` has the same principal and arguments as the run `head`."""
        if (who := _caller()) is not None and not _same_principal(principal_in(head.context), who):
            raise KeyReused(f"the id of the run {head.path} is taken", hint="put the user into the id")
        if head.digest != start.digest and not (start.options.unique and head.is_over):
            raise KeyReused(
                f"the run {head.path} was started with other arguments",
                hint="use a new id for each piece of work",
            )

    async def draft_signal(self, draft: Draft, path: str, message: SignalMessage) -> None:
        """Add a signal to `draft`, and make the run ready if it is waiting for that signal."""
        name, mailbox = message.name, self.keys.mail(path)
        if (head := await self._drafted_head(draft, path)) is None:
            raise _run_not_found(path)
        if message.id and not await self._draft_receipt(draft, head, message):
            return
        if head.has_ended:
            raise Conflict(f"the run {path} has ended, so it takes no signals: it is {head.status}")
        mail, encoded = await draft.read(mailbox) or b"", self.payload_hook.encode(message.value)
        pending = read_signals(mail) if mail else []
        room = min(_MAILBOX_BYTES, self.store.guarantees.max_value_bytes - _ENVELOPE_BYTES)
        if sum(kind == name for kind, _ in pending) >= _MAX_SIGNALS or len(mail + encoded) > room:
            raise Overloaded(
                f"the run {path} has yet to take {len(pending)} signals", hint=f"send {name!r} again later"
            )
        draft.put(mailbox, encode([*pending, (name, encoded)]))
        if name in head.signals:
            self._draft_head(draft, head, head.released(self.clock.time()))

    async def _draft_receipt(self, draft: Draft, head: RunHead, message: SignalMessage) -> bool:
        """Add the receipt for a signal with an id to `draft`. Return False for a duplicate signal."""
        key = self.keys.receipt(head, message.name, message.id)
        if (receipt := await draft.read(key)) is None:
            await draft.retain(key, encode(SignalReceipt(message.digest)), self.retention)
        elif read_receipt(receipt).digest not in {b"", message.digest}:
            raise KeyReused(
                f"the run {head.path} was given the signal {message.id!r} before, with another value",
                hint="use a new id for each signal",
            )
        return receipt is None

    async def _drafted_head(self, draft: Draft, path: str) -> RunHead | None:
        """Return a run's head as it will be once `draft` commits, or None if there is no such run."""
        value = await draft.read(self.keys.head(path))
        return None if value is None else read_head(value)

    def _draft_head(self, draft: Draft, before: RunHead | None, after: RunHead) -> None:
        """Replace a head that `draft` has read, and update the run's index entries."""
        change, key = self.keys.change(before, ABSENT, after), self.keys.head(after.path)
        if before is None:
            draft.reads.setdefault(key, None)
        if before is None or before.has_ended:
            draft.callbacks.append(partial(self._started, after))
        for put in change.puts:
            draft.put(put.key, put.value)
        for index in change.deletes:
            draft.delete(index)
        draft.callbacks.append(partial(self.announce, after))

    def _started(self, head: RunHead) -> None:
        """A hook that is called after this process has started a run."""

    # Reading and waiting.

    @property
    def nodes(self) -> list[Member]:
        """The nodes of the cluster."""
        return list(self._membership.members)

    async def check_access(self, workflow: str, path: str, id_: str, draft: Draft | None = None) -> None:
        """Raise `NotFound`, as if the run did not exist, unless the caller may access the run."""
        if _caller() is not None:
            head = await (self.read(path) if draft is None else self._drafted_head(draft, path))
            if head is None or not self.may_access(workflow, id_, principal_in(head.context)):
                raise _run_not_found(path)

    def may_access(self, workflow: str, id_: str, owner: Principal | None) -> bool:
        """Return whether the caller owns a run, or may manage it."""
        if (who := _caller()) is None or _same_principal(owner, who):
            return True
        reason = self.runtime.app.authorizer.check(who, "manage", workflow, id_, dict)
        if reason and self.operations.is_restricted:
            self.runtime.audit.denial(str(who), "manage", workflow, reason)
        return not reason

    def error_of(self, cause: Cause) -> Exception:
        """Return the exception for the `cause` that a run ended with."""
        error = self.errors.from_failure(cause.failure)
        # Only a timeout ends a run with one of these errors.
        if isinstance(error, OUTAGES) and self.errors.find(error) is None:
            return self.errors.from_failure(msgspec.structs.replace(cause, code=TimedOut.code).failure)
        return error

    async def is_in_outbox(self, path: str) -> bool:
        """Return whether a run does not exist yet, because its start is still in an outbox."""
        if not self.outboxes:
            return False
        if (entry := await self.store.get(self.keys.head(path))) is not None:
            head = read_head(entry.value)
            # Otherwise a pending start may be about to replace the run.
            if not (head.unique and head.is_over):
                return False
        return any([await outbox.has_pending(path) for outbox in self.outboxes])

    async def fetch_from_outbox(self, path: str) -> None:
        """Apply a run's start if it is still in an outbox, so that cancelling works without a node."""
        if await self.is_in_outbox(path):
            for outbox in self.outboxes:
                await outbox.apply_start(path)

    async def arrival(self, path: str) -> None:
        """Wait while the start of a run is in an outbox. Raises `DeadlineExceeded` if it stays there."""

        async def poll() -> None:
            polls = 0
            while await self.is_in_outbox(path):  # noqa: ASYNC110
                await asyncio.sleep(backoff_s(polls := polls + 1, first_s=0.002, longest_s=0.5))

        until = min(current().deadline or math.inf, asyncio.get_running_loop().time() + _OUTBOX_TIMEOUT_S)
        hint = "is a node running? `coterie doctor` shows rows that cannot be applied"
        await within(
            poll(), until, partial(DeadlineExceeded, f"the run {path} is still in the outbox", hint=hint)
        )

    async def read(self, path: str) -> RunHead:
        """Return the head of a run; raise `NotFound` if there is none."""
        head, _ = await self.find(path)
        return head

    async def find(self, path: str) -> tuple[RunHead, int]:
        """Return the head of a run and its version; raise `NotFound` if there is none."""
        entry = await self.store.get(self.keys.head(path))
        if entry is None:
            raise _run_not_found(path)
        return read_head(entry.value), entry.version

    async def wait(self, path: str) -> RunHead:
        """Wait until a run has ended or is parked, within the deadline of the calling code."""
        settled = self._settled(path)
        if (deadline := current().deadline) is not None:
            settled = within(
                settled, deadline, partial(_deadline_error, f"the run {path} has not ended in time")
            )
        return await self._lending(settled)

    def _lending(self, waiting: Coro[T]) -> Coro[T]:
        """Let other runs use the caller's thread or slot while the caller waits for a run."""
        return waiting

    async def answer_to(self, path: str, update: str, id_: str) -> bytes:
        """Wait for a run's answer to an update, within the deadline of the calling code."""
        late = f"the run {path} has not answered in time"
        return await self._lending(in_time(self._poll_for_answer(path, update, id_), late))

    async def _poll_for_answer(self, path: str, update: str, id_: str) -> bytes:
        for polls in itertools.count():
            await asyncio.sleep(backoff_s(polls, first_s=0.005, longest_s=1.0))
            with suppress(Unavailable):
                head = await self.read(path)  # Read the head first, because a run answers before it ends.
                entry = await self.store.get(self.keys.receipt(head, update, id_))
                if entry is not None and (answer := read_receipt(entry.value).answer):
                    return self.payload_hook.decode_result(answer)
                if head.has_ended:
                    raise Conflict(
                        f"the run {path} has ended without answering {update!r}: it is {head.status}",
                        outcome=Outcome.UNKNOWN,
                    )
                if head.is_settled:
                    hint = f"resume it, and send the update again with id={id_!r} to get the answer"
                    raise Parked(f"the run {path} is parked: {head.error}", hint=hint)
        raise AssertionError("the count never ends")

    async def _settled(self, path: str) -> RunHead:
        """Return the head of a run once the run has ended or is parked."""
        while self._watches >= _MAX_WATCHES:  # Thousands of watches would overload any engine.
            news = self._pollers.setdefault(path, asyncio.Event())
            news.clear()
            try:
                with suppress(Unavailable):
                    head = await self.read(path)
                    if head.is_settled:
                        return head
                pause_s = max(1.0, len(self._pollers) / _MAX_POLLS_PER_S)
                await wait_at_most(news, pause_s * (0.5 + self.entropy.random()))
            finally:
                self._pollers.pop(path, None)
        self._watches += 1
        try:
            return await self._watch_end(path)
        finally:
            self._watches -= 1

    async def _watch_end(self, path: str) -> RunHead:
        async with aclosing(self.heads(path)) as heads:
            async for head in heads:
                if head.is_settled:
                    return head
        raise AssertionError("changes never end")

    async def changes(self, path: str) -> AsyncGenerator[Change, None]:
        """Yield a run's head and the entries under the same prefix, and then every change to them."""
        key, failures = self.keys.head(path), 0
        while True:
            with suppress(Unavailable):
                async with aclosing(self.store.watch(key)) as batches:
                    async for batch in batches:
                        failures = 0
                        if batch.snapshot and not any(change.key == key for change in batch.changes):
                            raise _run_not_found(path)
                        for change in sorted(batch.changes, key=lambda change: change.key, reverse=True):
                            if change.key == key and change.value is None:
                                raise _run_not_found(path)
                            yield change  # Reverse key order yields final answers and output before the head.
            failures += 1
            await asyncio.sleep(backoff_s(failures, first_s=0.05, longest_s=1.0))

    async def query(self, path: str, query: str) -> bytes | None:
        """Return a run's latest answer to a query, or None."""
        entry = await self.store.get(self.keys.answers(path))
        if entry is None:
            await self.read(path)
            return None
        return await self._answer(path, entry.value, query)

    async def _answer(self, path: str, value: bytes, query: str) -> bytes | None:
        answer = read_answers(value).get(query)
        return None if answer is None else await self.payloads(path).read(answer)

    async def follow(self, path: str, query: str) -> AsyncIterator[bytes]:
        """Yield a run's answers to a query, until it ends or is parked."""
        last = None
        async with aclosing(self.changes(path)) as changes:
            async for change in changes:
                if change.value is None:
                    continue
                if change.key == self.keys.answers(path):
                    answer = await self._answer(path, change.value, query)
                    if answer is not None and answer != last:
                        last = answer
                        yield answer
                elif change.key == self.keys.head(path) and read_head(change.value).is_settled:
                    return

    async def heads(self, path: str) -> AsyncGenerator[RunHead, None]:
        """Yield the head of a run, and again after each change, until the run ends or is parked."""
        async with aclosing(self.changes(path)) as changes:
            async for change in changes:
                if change.value is not None and change.key == self.keys.head(path):
                    yield (head := read_head(change.value))
                    if head.is_settled:
                        return

    # Changing the state of a run.

    async def cancel(self, path: str, step: Step = PLAIN) -> bool:
        """Cancel a run, so that its steps are undone.

        This changes the head's version, so writes that the owner has in flight can no longer be applied.
        Returns False if the run has ended or is already being undone. Raises `Conflict` once the run has
        reached its pivot.
        """

        cause = Cause.of(to_failure(Cancelled(f"the run {path} was cancelled")))

        def cancelled(head: RunHead) -> RunHead | None:
            if head.has_ended or head.cause is not None:
                return None
            if head.pivot:
                raise Conflict(
                    f"the run {path} cannot be cancelled after its pivot {head.pivot!r}",
                    hint="it can only go forward: if it is parked, fix the cause and resume it",
                )
            return msgspec.structs.replace(head, cause=cause, was_parked=head.status is Status.PARKED)

        return await self._change_head(path, cancelled, step)

    async def time_out(self, path: str) -> None:
        """Cancel a run if its deadline has passed."""
        now = await self.clock.now()

        def timed_out(head: RunHead) -> RunHead | None:
            if not head.can_time_out or now < head.ends_at:
                return None
            why = f"did not end within {head.timeout_s:g} s"
            error = DeadlineExceeded(f"the run {path} {why if head.ends_at == head.deadline else _EXPIRED}")
            cause = Cause.of(to_failure(error))
            return msgspec.structs.replace(head, cause=cause, was_parked=head.status is Status.PARKED)

        await self._change_head(path, timed_out)

    async def resume(self, path: str, step: Step = PLAIN) -> bool:
        """Continue a parked run, and return whether it was parked."""
        return await self._change_head(
            path, lambda head: head if head.status is Status.PARKED else None, step
        )

    async def retry(self, path: str, step: Step = PLAIN) -> bool:
        """Restart a failed or cancelled run with the same arguments. Return False for any other run."""
        before, payloads = await self.read(path), self.payloads(path)
        arguments = before.arguments
        # The pieces expire with the finished run, so store them again.
        if before.has_ended and pieces_of(arguments):
            arguments = await payloads.keep(await payloads.read(arguments))
        deadline = before.timeout_s and await self.clock.after(before.timeout_s)

        def again(head: RunHead) -> RunHead | None:
            if not head.has_ended or head.status is Status.DONE:
                return None
            if head.chunk is not None and head.began:
                raise Conflict(
                    f"the run {path} is a chunk of a batch, so a retry would repeat its effects",
                    hint="map the inputs that you still need, with a new id",
                )
            if head.error:
                raise Conflict(
                    f"the run {path} {head.error}, so a retry would repeat its effects",
                    hint="fork it at the step where it has stopped, or start a run with a new id",
                )
            # A new turn gives the steps new keys, because the work done under the old keys was undone.
            return msgspec.structs.replace(
                head,
                cause=None,
                began=0.0,
                ended=0.0,
                pivot="",
                not_started=True,
                recorded=0,
                journal=b"",
                attempts=1,
                unread={},
                deadline=deadline,
                expires=0,
                turn=head.turn + 1,
                retries=head.retries + 1,
                arguments=arguments,
            )

        return await self._change_head(path, again, step)

    async def _change_head(
        self, path: str, change: Callable[[RunHead], RunHead | None], step: Step = PLAIN
    ) -> bool:
        """Apply `change` to a run's head, unless it returns None. Return whether the head changed.

        A running run keeps its owner, which must finish the step in progress. Any other run becomes ready.
        """
        async for _ in Attempts(self.entropy):
            head, version = await self.find(path)
            changed = change(head)
            if changed is None:
                await step.record_read(b"")
                return False
            await self._check_cleaned_up(head)
            # Mark the index entry too, so that an owner that misses the hint notices when it polls.
            if head.status is Status.RUNNING:
                marked = Commit((Put(self.keys.index(head), b"changed"),))
                commit = joined(self.keys.change(head, version, changed), marked)
            else:
                commit = self.keys.change(head, version, changed := changed.released(self.clock.time()))
            with suppress(Conflict):
                await step.commit(commit, self.store.commit)
                self.notify_owner(changed)
                self.announce(changed)
                return True
        raise Conflict(f"the run {path} changed during each attempt to change its state")

    async def _check_replaceable(self, head: RunHead) -> None:
        """Raise `Conflict` if a run that is over still has something to stop, undo or delete."""
        if not head.has_ended and not (head.not_started and head.status is Status.DUE):
            raise _StillEnding(
                f"the run {head.path} is being cancelled, and still has its id",
                hint="wait for its result(), and then start the next one",
            )
        await self._check_cleaned_up(head)

    async def _check_cleaned_up(self, head: RunHead) -> None:
        """Raise `Conflict` if a run has ended, but its last owner is still deleting its pages."""
        if head.has_ended and head.owner:
            index = self.keys.index(msgspec.structs.replace(head, status=Status.RUNNING))
            if await self.store.get(index) is not None:
                raise _StillEnding(
                    f"the journal of {head.path} is still being deleted", hint="try again in a moment"
                )

    # Notifying nodes of work. These are hints: a lost message only delays the work until the next poll.

    def notify_owner(self, head: RunHead) -> None:
        """Notify the owner named in `head`, if there is one, that the run has changed."""
        if head.owner:
            self.runtime.inbox.send_hint(RUN_CHANGED, head.path, head.owner)

    def announce(self, head: RunHead) -> None:
        """Notify a node of a run that is ready, or whose timer is due before the next poll."""
        is_due = head.status is Status.DUE
        if is_due and head.ready:
            self._offer_run(head)
        timer = min(head.due if is_due and not head.ready else math.inf, head.ends_at or math.inf)
        if timer != math.inf and not head.has_ended and timer - self.clock.time() < POLL_S:
            self._wake_timekeeper()

    def share(self, ready_queue: str, workflow: str = "") -> None:
        """Offer a ready queue to all nodes, including this process if it is a node."""
        self.notify(ready_queue, workflow)

    def _offer_run(self, head: RunHead) -> None:
        self.notify(head.ready_queue, head.workflow)

    def _wake_timekeeper(self) -> None:
        keepers = [
            node.id for node in self.timekeeping.owners if node.workflows and node.id != self.runtime.id
        ]
        if keepers:
            self.runtime.inbox.send_hint(TIMER_SET, text=keepers[self.entropy.randbelow(len(keepers))])

    def notify(self, ready_queue: str, workflow: str = "") -> None:
        """Tell the other nodes that a ready queue has a run of `workflow`, or of any workflow."""
        others = [id_ for id_ in self.takers(ready_queue, workflow) if id_ != self.runtime.id]
        if others:
            self._send_ready_hint(ready_queue, workflow, others)

    def takers(self, ready_queue: str, workflow: str) -> list[str]:
        """Return the ids of the nodes that may claim a run of `workflow` from a ready queue."""
        return [node.id for node in self.nodes if may_take(node, ready_queue, workflow)]

    def _send_ready_hint(self, ready_queue: str, workflow: str, candidates: Sequence[str]) -> str:
        """Choose the candidate that should check a queue first, tell all nodes, and return its id."""
        first = candidates[self.entropy.randbelow(len(candidates))]
        self.runtime.inbox.send_hint(RUN_READY, f"{ready_queue}/{workflow}", first)
        return first


def may_take(node: Member, ready_queue: str, workflow: str) -> bool:
    """Return whether a node has the code for a run in a ready queue, and serves that queue."""
    if node.state is not MemberState.SERVING or not (
        workflow in node.workflows if workflow else node.workflows
    ):
        return False
    if not node.queues or ready_queue == CANCELLED or ready_queue.startswith(ASIDE):
        return True
    return served_as(ready_queue.partition("~")[0]) in node.queues


def lenders_here() -> Mapping[str, str]:
    """Return, by queue name, the runs whose slots sit idle while the calling step waits.

    The result is empty if the calling code is not a step.
    """
    if not isinstance(running := current().work, RunningStep):
        return {}
    head = running.run.head
    return {**head.lenders, head.queue: head.path} if head.slot else head.lenders


def _caller() -> Principal | None:
    call = CURRENT.get(None)
    return None if call is None else call.principal


def _same_principal(one: Principal | None, other: Principal | None) -> bool:
    return (one and one.identity) == (other and other.identity)


async def in_time(waiting: Coro[T], late: str) -> T:
    """Await `waiting` within the caller's deadline. `late` is the error message if that passes."""
    if (deadline := current().deadline) is None:
        return await waiting
    return await within(waiting, deadline, partial(_deadline_error, late))


def _deadline_error(message: str) -> DeadlineExceeded:
    return DeadlineExceeded(message, hint="it is still running")


def _run_not_found(path: str) -> NotFound:
    return NotFound(
        f"there is no run {path}",
        hint="it exists from the commit that starts it, until its retention ends, by default after a week",
    )
