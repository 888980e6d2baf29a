"""The user's API for workflows: `Workflow` and `Starter` start runs, and `Handle` controls a run."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import aclosing
from datetime import datetime
from functools import cached_property, partial
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, TypeVar, TypeVarTuple, cast

from msgspec.structs import asdict, replace

from ..concurrency.synchronous import Presence, Synchronous, counts_as_async, sync_types
from ..effects import (
    Ask,
    Intent,
    NoEffects,
    RecordedStep,
    Step,
    begin_messages,
    begin_step,
    current_scope,
    recorded,
    recording,
)
from ..errors import DeadlineExceeded, InvalidArgument, NotFound, NotRunning, Parked, TooLarge
from ..kernel.authorization import Authorize
from ..maps.draft import DeferredWork, Draft
from ..ports import Entropy
from ..ports.context import CURRENT, acting, current, principal_in
from ..replay.body import body_here
from ..replay.commands import Coro
from ..replay.definition import WorkflowDefinition
from ..runs.client import Runs, Start
from ..runs.options import RunOptions, check_attributes
from ..runs.output_log import follow_output
from ..runs.payloads import is_verbatim
from ..runs.queues import Queue
from ..runs.search import Filter, find_runs, fork, terminate
from ..runs.state import RunHead, Status, checked_id, path_of
from ..telemetry.tracing import current_carrier, resumed
from .outputs import Output, OutputItem
from .queries import Query
from .signals import Signal, SignalMessage
from .status import RunStatus
from .steps import digest
from .updates import Update, message_of

__all__ = ["Handle", "Starter", "Workflow", "defer_as_caller", "in_several_commits"]

A = TypeVar("A")
B = TypeVar("B")
P = ParamSpec("P")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")

_MAX_CONCURRENT_STARTS = 100
"""How many runs `start_many` starts concurrently."""
_MAX_FOUND = 10_000
_MAX_ID_DIGITS = 12
_NOT_OUTAGES = (DeadlineExceeded,)
"""Errors that count as the outcome of a wait for a run, not as an outage. User code may catch them."""
_MAX_STAGED_BYTES = 32_000
"""The limit on the arguments of a start within a transaction.

Larger arguments may need commits of their own, which would be left behind if the transaction failed.
"""


class Handle(Synchronous, Generic[R]):
    """A reference to a run of a workflow. It works on any node, and in any connected process."""

    def __init__(self, workflow: Workflow[..., R], id_: str) -> None:
        self.id: str = id_
        self.workflow = workflow
        self.presence: Presence = workflow.presence
        self.path: str = path_of(workflow.name, id_)
        """The run's name on the command line: `checkout/order-7`."""

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingHandle[R]: ...

    def __repr__(self) -> str:
        return f"<run {self.path}>"

    async def _runs(self) -> Runs:
        runs = self.workflow.runs()
        if runs.outboxes:
            await runs.arrival(self.path)
        await runs.check_access(self.workflow.name, self.path, self.id)
        return runs

    async def result(self) -> R:
        """Wait for the run to end, and return its result.

        Raises the error that the run failed with, `Cancelled` if it was cancelled, `TimedOut` if it ran out
        of time, `Parked` if a person must intervene, or `NotFound`. If the caller is cancelled or the
        caller's deadline passes, the run continues.
        """
        if self.workflow.keep_s == 0:
            raise InvalidArgument(
                f"the task {self.workflow.name} keeps no results, because it has keep_s=0",
                hint=f"use {self.workflow.base}.run(...), which starts a run and waits for it",
            )
        return await self.result_for(b"")

    async def result_for(self, digest: bytes) -> R:
        """Like `result`, but given a `digest`, raise `NotFound` if a run with other arguments has the id."""
        name, settled = f"result of {self.path}", self._settled
        head = await recorded(name, settled, RunHead, answers=_NOT_OUTAGES, is_final=attrgetter("has_ended"))
        if digest and head.digest != digest:
            raise NotFound(f"the run {self.path} has ended, and a later one has replaced its result")
        return self.workflow.result_of(head)

    async def _settled(self) -> RunHead:
        runs = await self._runs()
        head = await runs.wait(self.path)
        result = head.result if is_verbatim(head.result) else await runs.payloads(self.path).read(head.result)
        return replace(head, arguments=b"", journal=b"", result=result)

    async def status(self) -> RunStatus:
        """Return the run's current status without waiting. Raises `NotFound` if there is no such run."""

        async def read() -> RunStatus:
            if await (runs := self.workflow.runs()).is_in_outbox(self.path):
                await runs.check_access(self.workflow.name, self.path, self.id)
                name, now = self.workflow.name, runs.clock.time()
                due = RunHead(
                    workflow=name, id=self.id, status=Status.DUE, arguments=b"", digest=b"", created=now
                )
                return RunStatus.of(due)
            return RunStatus.of(await (await self._runs()).read(self.path))

        return await recorded(f"status of {self.path}", read, RunStatus)

    async def cancel(self) -> None:
        """Cancel the run and undo its steps. Does nothing if it has ended or is already being undone.

        Returns before the undo has finished; `result()` waits for that and raises `Cancelled`. A task or an
        `interruptible` step in progress is interrupted, and its writes through handles are refused. Any other
        step in progress may finish first. Raises `Conflict` if the run has reached its pivot.
        """
        await self.workflow.runs().fetch_from_outbox(self.path)
        await self._change("cancel", Runs.cancel)

    async def terminate(self) -> None:
        """End the run without undoing anything: the last resort if it can neither finish nor be cancelled.

        Works after a pivot, and if no node knows the workflow. `result()` then raises `Cancelled`. Children
        of the run keep running.
        """
        await self.workflow.runs().fetch_from_outbox(self.path)
        runs = await self._runs()
        await in_several_commits(f"terminate {self.path}", lambda *_: terminate(runs, self.path))

    async def resume(self) -> None:
        """Continue a parked run from the step where it stopped. Does nothing if the run is not parked."""
        await self._change("resume", Runs.resume)

    async def signal(self, signal: Signal[A], value: A, *, id: str = "") -> None:  # noqa: A002
        """Send the run a value of up to 32 KiB, which it receives with `receive`, now or later.

        Raises `Conflict` if the run has ended, and `Overloaded` if too many signals are pending. If the run
        ends without receiving the signal, a warning is logged, and the run's `status()` reports it.

        A step, an idempotent call or an event handler sends a signal exactly once. Other code can give the
        signal an `id`. Sending the same `id` again then does nothing, for a week by default, even if the run
        has ended meanwhile. The same `id` with another value raises `KeyReused`.
        """
        runs, message = await self._runs(), message_of(signal, value, id)
        name = f"signal {signal.name} to {self.path}"
        async with begin_messages(name, [id or message.digest]) as step:
            if step.record is None:
                await acting(runs.signal(self.path, message, step))

    async def update(self, update: Update[A, B], value: A, *, id: str = "") -> B:  # noqa: A002
        """Send the run a value as `signal` does, and wait for the run's answer.

        Raises `Conflict` if the run ends without answering, and `Parked` if the run is parked first. If the
        caller stops waiting, the run still gets the value. Sending the update again with the same `id`
        returns the same answer.
        """
        if not isinstance(cast("object", update), Update):
            raise InvalidArgument(f"{update!r:.60} is no update", hint="pass what app.update() has returned")
        runs, id_ = await self._runs(), id
        name, request = f"update {update.name} to {self.path}", update.request(value, id)
        async with begin_step(name, request) as step:
            if isinstance(step, RecordedStep) and step.record is not None:
                id_ = step.answer.decode()
            else:
                id_ = id_ or runs.entropy.identifier()
                await acting(runs.signal(self.path, update.message(replace(request, id=id_), id_), step))
        wait = partial(runs.answer_to, self.path, update.name, id_)
        answer = await recorded(f"answer to {name}", wait, bytes, id_, answers=_NOT_OUTAGES, is_final=bool)
        return update.answers.decode(answer)

    def staged(self, draft: Draft, message: SignalMessage, /) -> None:
        """Implement `Transaction.signal`."""
        runs, path = self.workflow.runs(), self.path

        async def deliver(draft: Draft) -> None:
            await runs.check_access(self.workflow.name, path, self.id, draft)
            await runs.draft_signal(draft, path, message)

        draft.ask("signal", path, message.name, message.digest, message.id)
        defer_as_caller(draft, deliver)

    async def query(self, query: Query[A]) -> A | None:
        """Return the run's latest answer to `query`, or None. This also works after the run has ended."""
        read = partial((await self._runs()).query, self.path, query.name)
        shown = await recorded(f"query {query.name} of {self.path}", read, bytes | None)
        return None if shown is None else query.codec.decode(shown)

    async def follow(self, query: Query[A]) -> AsyncIterator[A]:
        """Yield the run's answer to `query` and each change, until the run ends or is parked.

        If changes follow each other quickly, you may see only the last one.
        """
        async for shown in (await self._runs()).follow(self.path, query.name):
            yield query.codec.decode(shown)

    async def read(
        self, output: Output[A], *, after: int | str | None = None
    ) -> AsyncIterator[OutputItem[A]]:
        """Yield the items of an output in order, as steps write them, until the run ends or is parked.

        Reading begins with the first item, or after the item whose id is `after`. The id may be a string,
        such as the header `Last-Event-ID`. Reading also works after the run has ended, for as long as the run
        is retained.
        """
        if not (text := str(after or 0)).isdecimal() or len(text) > _MAX_ID_DIGITS:
            raise InvalidArgument(f"after= takes the id of an item, not {after!r:.60}")
        async with aclosing(follow_output(await self._runs(), self.path, int(text))) as batches:
            async for items in batches:
                for item in items:
                    if item.output == output.name:
                        value = None if item.value is None else output.codec.decode(item.value)
                        yield OutputItem(item.id, item.step, value, retracts=item.value is None)

    async def retry(self) -> None:
        """Restart a failed or cancelled run from the beginning. Does nothing if it has another status.

        Raises `Conflict` if the run was terminated, because its steps were not undone.
        """
        await self._change("retry", Runs.retry)

    async def fork(self, step: str, *, id: str = "") -> Handle[R]:  # noqa: A002
        """Start a new run that reuses this run's results before `step`, which is a name or a number.

        The new run never undoes the steps that it reuses.
        """
        runs = await self._runs()

        async def copy(key: str, resent: bool) -> None:
            new = Handle(self.workflow, id or key)
            if not resent or await runs.store.get(runs.keys.head(new.path)) is None:
                await fork(runs, self.path, step, new.id)

        key = await in_several_commits(f"fork {self.path} at {step} as {id!r}", copy)
        return Handle(self.workflow, id or key)

    async def _change(self, verb: str, change: Callable[[Runs, str, Step], Coro[bool]]) -> None:
        runs = await self._runs()
        async with begin_step(f"{verb} {self.path}") as step:
            if step.record is None:
                await acting(change(runs, self.path, step))


class Starter(Synchronous, Generic[P, R]):
    """A workflow with options, as returned by `Workflow.options`. It can start any number of runs."""

    def __init__(
        self, workflow: Workflow[P, R], options: RunOptions, message: SignalMessage | None = None
    ) -> None:
        self.presence: Presence = workflow.presence
        self.workflow = workflow
        self.chosen = options
        self.message = message

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingStarter[P, R]: ...

    def with_signal(self, signal: Signal[A], value: A, *, id: str = "") -> Starter[P, R]:  # noqa: A002
        """Also send the run a signal, in the commit that starts it, or on its own if the run exists.

            await cart.options(id=user).with_signal(added, item).start(user)

        `id` and the errors are the same as for `Handle.signal`. A run that has ended does not start again.
        """
        if self.message is not None:
            raise InvalidArgument("a start takes one signal", hint="a transaction can send several")
        return Starter(self.workflow, self.chosen, message_of(signal, value, id))

    @property
    def name(self) -> str:
        """The name of the workflow or task."""
        return self.workflow.name

    @counts_as_async
    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> Coro[Handle[R]]:
        """Start a run, or find the existing run with this id, and return its handle."""
        return self._start_with(args, kwargs)

    async def _start_with(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Handle[R]:
        return await self._start(
            self.workflow.to_start(args, kwargs, self.chosen, self.message, self.chosen.id)
        )

    async def _start(self, start: Start) -> Handle[R]:
        workflow = self.workflow
        # A generator, because the identity is needed only inside an execution.
        identities = (self._ids() or self._identity(each) for each in (start,))
        async with begin_messages(f"start {workflow.base}", identities) as step:
            if isinstance(step, RecordedStep) and step.record is not None:
                id_ = step.answer.decode()
            else:
                id_ = await acting(workflow.runs().start(start, step))
        return Handle(workflow, id_)

    def _ids(self) -> tuple[str, ...]:
        """Return the user's ids that identify this start, if any.

        The run's id is not enough for a debounced start or a start with a signal, because those reuse it.
        """
        if not self.chosen.id or self.chosen.debounce_s:
            return ()
        if self.message is None:
            return (self.chosen.id,)
        return (self.chosen.id, self.message.name, self.message.id) if self.message.id else ()

    def _identity(self, start: Start) -> tuple[object, ...]:
        """Return the values by which a retried execution recognizes a start that it has already made."""
        queue, message = self.chosen.queue, self.message
        signal = message and (message.name, message.digest, message.id)
        options = asdict(self.chosen) | {"queue": queue and queue.name}
        return options, start.digest, signal

    async def run(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Start a run, or find the existing run with this id, and wait for its result."""
        start = self.workflow.to_start(args, kwargs, self.chosen, self.message, self.chosen.id, awaited=True)
        return await (await self._start(start)).result_for(start.digest if self.chosen.unique else b"")

    def staged(self, draft: Draft, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Implement `Transaction.start`."""
        workflow, options = self.workflow, self.chosen
        start = workflow.to_start(
            args, kwargs, options, self.message, options.id or draft.new_id(workflow.runs().entropy)
        )
        draft.ask("start", workflow.name, self._identity(start))
        self.check_staged()
        if len(start.arguments) > _MAX_STAGED_BYTES:
            raise TooLarge(
                f"the arguments of {self.workflow.name} are too large for a start in a transaction",
                hint=f"store what exceeds {_MAX_STAGED_BYTES:,} bytes elsewhere, and pass its key",
            )
        defer_as_caller(draft, partial(workflow.runs().draft_start, start=start))
        return Handle(workflow, start.id)

    def check_staged(self) -> None:
        """Raise `InvalidArgument` unless a transaction can start a run with these options."""
        if self.chosen.debounce_s:
            raise InvalidArgument(
                "a transaction cannot start a debounced run", hint="start it after the transaction"
            )


class Workflow(WorkflowDefinition[P, R], Synchronous):
    """A function whose runs continue until they end, on another node if necessary."""

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingWorkflow[P, R]: ...

    @counts_as_async
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coro[R]:
        """Start a run and wait for its result. When used as a step, the run is a child of the caller."""
        return self._starter.run(*args, **kwargs)

    @cached_property
    def _starter(self) -> Starter[P, R]:
        """The workflow with its default options."""
        return self.options()

    def options(
        self,
        *,
        id: str | None = None,  # noqa: A002
        after_s: float = 0.0,
        at: datetime | None = None,
        queue: Queue | None = None,
        key: str = "",
        priority: int = 0,
        attributes: Mapping[str, str] = {},
        debounce_s: float = 0.0,
        longest_s: float = math.inf,
        timeout_s: float | None = None,
        expires: float | datetime | None = None,
        unique: bool = False,
    ) -> Starter[P, R]:
        """Choose how to start a run: `await checkout.options(id=order.id).start(order)`.

        There is one run per `id`. If that run already exists, you get its handle, or `KeyReused` if its
        arguments differ. The id is free again once the run has been deleted, by default a week after it ends.
        With `unique=True`, the id is taken only while the run is waiting, running or parked. A start after
        the run has ended replaces it with a new run, and the old handle then refers to the new run.

        The run begins now, in `after_s` seconds, or `at` a given time. If the run has not ended `timeout_s`
        seconds after that, it is cancelled and undone, wherever it is waiting, and `result()` raises
        `TimedOut`. A run no longer times out after its pivot. A run that no node has begun by the time it
        `expires` ends in the same way. `expires` is a datetime, or a number of seconds after the run was due.

        With a `queue`, the run waits for a slot in that queue. A higher `priority` (-9 to 9, default 0) goes
        first. Runs with the same `key`, such as a customer's name, share the queue's `per_key` limit, and
        keys are served round-robin.

        `attributes`, such as `{"customer": "ada"}`, make the run searchable: see `find`.

        With `debounce_s`, the run begins once the same `id` has not been started for that long, or at the
        latest `longest_s` after the first start. The run gets the arguments of the last start. A start after
        the run has begun creates another run, so each run gets its own id, which is in the handle.
        """
        options = RunOptions(
            id="" if id is None else checked_id("a run", id),  # An empty id would start a new run every time.
            after_s=after_s,
            at=at,
            queue=self.queue if queue is None else queue,
            key=key,
            priority=priority,
            attributes=attributes,
            debounce_s=debounce_s,
            longest_s=longest_s,
            timeout_s=timeout_s,
            expires=self.expires if expires is None else expires,
            unique=unique,
        )
        return Starter(self, options)

    async def run(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Start a run, and wait for its result. `options` gives it an id, a delay or a queue."""
        return await self._starter.run(*args, **kwargs)

    @counts_as_async
    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> Coro[Handle[R]]:
        """Start a run, and return its handle. `options` gives it an id, a delay or a queue."""
        return self._starter.start(*args, **kwargs)

    def staged(self, draft: Draft, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Implement `Transaction.start`."""
        return self._starter.staged(draft, *args, **kwargs)

    async def start_many(
        self: Callable[[*Ts], Coro[A]],
        many: Iterable[tuple[*Ts]],
        *,
        id: Callable[[*Ts], str],  # noqa: A002
        after_s: float = 0.0,
        at: datetime | None = None,
        queue: Queue | None = None,
        key: Callable[[*Ts], str] | None = None,
        priority: int = 0,
    ) -> list[Handle[A]]:
        """Start a run for each tuple of arguments, and return the handles.

        `id` computes a run's id from its arguments, and `key` computes its key in the queue. If the call
        fails halfway, repeat it with the same arguments to start the missing runs.
        """
        options = partial(
            cast("Workflow[..., A]", self).options, after_s=after_s, at=at, queue=queue, priority=priority
        )

        async def start(arguments: tuple[*Ts]) -> Handle[A]:
            starter = options(id=checked_id("a run", id(*arguments)), key=key(*arguments) if key else "")
            return await starter.start(*arguments)

        handles: list[Handle[A]] = []
        each = iter(many)
        while part := list(islice(each, _MAX_CONCURRENT_STARTS)):
            handles += await asyncio.gather(*map(start, part))
        return handles

    def handle(self, id: str) -> Handle[R]:  # noqa: A002
        """Return the handle of an existing run."""
        return Handle(self, id)

    async def find(
        self, *statuses: Status | str, attributes: Mapping[str, str] = {}, limit: int = 100
    ) -> list[RunStatus]:
        """Return up to `limit` runs (1 to 10,000) of all versions: `await checkout.find("parked", "failed")`.

        A run matches if it has one of the `statuses` (by default any) and all of the `attributes`. Without
        attributes, the runs are grouped by status, and finished runs are listed most recent first. The caller
        sees only the runs whose handles it may use.
        """
        if unknown := [each for each in statuses if each not in tuple(Status)]:
            raise InvalidArgument(f"{unknown[0]!r} is no status", hint=f"there are: {', '.join(Status)}")
        if type(limit) is not int or not 1 <= limit <= _MAX_FOUND:
            raise InvalidArgument(f"limit must be between 1 and {_MAX_FOUND:,}, not {limit!r}")
        check_attributes(attributes)
        runs = self.runs()

        def may(head: RunHead) -> bool:
            return runs.may_access(self.name, head.id, principal_in(head.context))

        chosen = tuple(map(Status, statuses or Status))
        wanted = Filter(statuses=chosen, workflow=self.base, attributes=attributes)

        async def read() -> list[RunStatus]:
            heads = await find_runs(runs, wanted, limit=limit, may=may)
            return [RunStatus.of(head) for head in heads]

        return await recorded(f"find {self.base}", read, list[RunStatus], wanted, limit)

    def to_start(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        options: RunOptions,
        message: SignalMessage | None,
        id_: str,
        *,
        awaited: bool = False,
    ) -> Start:
        """Authorize and encode a start. If `id_` is empty, the run gets a random id."""
        runs = self.runs()
        if options.queue is not None and runs.queues.get(options.queue.name) is not options.queue:
            raise InvalidArgument(f"{options.queue!r} is not declared by the app that runs here")
        given = self.authorize_start(runs.operations.authorize, options.id, args, kwargs)
        changed = {name: value for name, value in given.items() if value != self._defaults[name]}
        arguments, recognized = self._encode(given), digest(f"the workflow {self.name}", changed)
        return Start(
            self,
            id_ or runs.entropy.identifier(),
            arguments,
            recognized,
            options,
            message,
            awaited,
            is_unique=not id_,
        )

    def authorize_start(
        self, authorize: Authorize, id_: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> dict[str, Any]:
        """Raise unless the caller may start a run with these arguments; return them by name."""
        given = self._bind(args, kwargs)
        authorize("start", self.name, id_, lambda: self._defaults | given)
        return given

    def result_of(self, head: RunHead) -> R:
        """Return the result in the head of a run that has ended or is parked, or raise its error."""
        if head.status is Status.DONE:
            # The run may belong to another version of the workflow.
            began: WorkflowDefinition[..., R] = self
            if head.workflow != self.name:
                began = self.runs().workflows.get(head.workflow, self)
            result: R = began.of(head).result.decode(head.result)
            return result
        if head.cause is not None and head.has_ended:
            raise self.runs().error_of(head.cause)
        raise Parked(f"the run {head.path} is parked: {head.error}", hint="fix the cause, then resume it")

    def continue_as_new(self, *args: P.args, **kwargs: P.kwargs) -> Coro[NoReturn]:
        """Restart the same run with new arguments and an empty journal. Use it for endless loops.

            return await watch.continue_as_new(day + 1)

        The body ends as if it had returned: `finally` blocks run, and other tasks are cancelled. The run then
        discards the records of its steps, so it can no longer undo them. A run can also switch to another
        version of the workflow: `watch_better.continue_as_new(...)`.
        """
        body = body_here(f"{self.name}.continue_as_new(...)")
        return body.expect_await(
            "continue_as_new", body.continue_as_new(self, self.encode_call(args, kwargs))
        )

    def runs(self) -> Runs:
        """Return the `Runs` of the current node. Raises `NotRunning` if its app lacks this workflow."""
        runs = current().bindings.get(Runs)
        if runs is None or runs.workflows.get(self.name) is not self:
            raise NotRunning(
                f"the {self.kind} {self.name!r} is not declared by the app that runs here",
                hint=f"declare it with @app.{self.kind} before the node starts, and use the same app",
            )
        return runs


def defer_as_caller(draft: Draft, chore: DeferredWork) -> None:
    """Run `chore` before `draft` commits, with the principal and the trace of the calling code."""
    here, trace = current(), current_carrier()

    async def as_caller(draft: Draft) -> None:
        token = CURRENT.set(here)
        try:
            with resumed(trace):
                await chore(draft)
        finally:
            CURRENT.reset(token)

    draft.defer(chore, as_caller)


async def in_several_commits(name: str, change: Callable[[str, bool], Coro[object]]) -> str:
    """Make a change that takes several commits, so that a retried execution does not repeat it.

    `change` is called with an idempotency key, and with whether an earlier attempt may already have called
    it. Returns the key.
    """
    if isinstance(scope := current_scope(), NoEffects):
        raise scope.refusal()
    if (execution := recording()) is None:
        await acting(change(key := current().bindings[Entropy].identifier(), False))
        return key
    async with Intent(execution, Ask(name), is_effect=True) as intent:
        if intent.record is None:
            await acting(change(intent.key, intent.resent))
            await intent.replied(b"")
    return intent.key
