"""`Runs`: what any program that is connected can do with the runs of workflows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping
from contextlib import aclosing, suppress
from typing import Any

import msgspec

from ...calls.resilience.stepping import within
from ...calls.services import ErrorRegistry, ServiceBlock
from ...errors import (
    Cancelled,
    Conflict,
    CoterieError,
    DeadlineExceeded,
    KeyReused,
    LeaseLost,
    NotFound,
    Overloaded,
    PermissionDenied,
    TooLarge,
    Unavailable,
)
from ...kernel import Attempts, Operations, Retention, Runtime, Step, ask
from ...kernel.clock import ClusterClock
from ...kernel.commits import joined
from ...kernel.membership import Member, MembershipBlock, MemberState
from ...ports import Entropy, Store
from ...ports.background import backoff_s, wait_at_most
from ...ports.codec import EncryptionKeys
from ...ports.context import CURRENT, Principal, current, save_session
from ...ports.store import ABSENT, Change, Check, Commit, Put, version_of
from ...ports.wire import to_failure
from .definition import WorkflowDefinition
from .keys import Keys
from .options import Options
from .payloads import INLINE_BYTES, Payloads, pieces_of
from .queries import Query
from .queues import Queue
from .records import (
    SEEN,
    Cause,
    Head,
    Status,
    encode,
    path_of,
    read_answers,
    read_head,
    read_signals,
)
from .signals import Signal
from .steps import StepExecution
from .tracing import starting

__all__ = ["POLL_S", "WAKE", "Runs"]

WAKE = "workflows"
"""The message that tells a node that a run is due."""
POLL_S = 5.0
"""How often a node looks for work, if nobody tells it of some."""
_MAX_WATCHES = 20
"""How many callers may wait for a run with a watch. Any others poll."""
_MAX_POLLS_PER_S = 1000
_MAILBOX_BYTES = 512 * 1024
_MAX_SIGNALS = 100
"""How many signals of one kind wait for a run."""


class Runs:
    """The runs of an app: to start them, to wait for them, and to change their state."""

    def __init__(self, runtime: Runtime, workflows: Mapping[str, WorkflowDefinition[..., Any]]) -> None:
        ports = runtime.ports
        self.store: Store = ports.store
        self.clock: ClusterClock = runtime.bindings[ClusterClock]
        self.entropy: Entropy = ports.entropy
        self.keys: Keys = Keys(runtime.app.name)
        self.workflows: Mapping[str, WorkflowDefinition[..., Any]] = workflows
        self.signals: Collection[str] = runtime.app.declared(Signal)
        """The names of the signals of the app."""
        self.queries: Collection[str] = runtime.app.declared(Query)
        self.queues: Mapping[str, Queue] = runtime.app.declared(Queue)
        self.errors: ErrorRegistry = runtime.block(ServiceBlock).app.errors
        self.retention: Retention = Retention(ports.store, runtime.config.runs_s)
        self.operations: Operations = runtime.operations
        self.runtime: Runtime = runtime
        self._watches = 0
        """How many callers wait for the end of a run by a watch."""
        self._looking: dict[str, asyncio.Event] = {}
        """Events that wake polling callers early if their run ends on this node, by path."""
        self._membership = runtime.block(MembershipBlock)
        self._encryption: dict[str, EncryptionKeys] = {
            workflow.base: workflow.encrypt for workflow in workflows.values() if workflow.encrypt is not None
        }

    def payloads(self, path: str) -> Payloads:
        """Return how the values of a run are kept."""
        encryption = self._encryption.get(path.partition("/")[0])
        return Payloads(self.store, self.entropy, self.keys, path, encryption)

    async def start(
        self,
        workflow: WorkflowDefinition[..., Any],
        id_: str,
        arguments: bytes,
        digest: bytes,
        options: Options,
    ) -> str:
        """Start a run unless there is one with this id, and return its id."""
        if options.debounce_s:
            return await self._start_last(workflow, id_, arguments, digest, options)
        path = path_of(workflow.name, id_)
        if len(arguments) > INLINE_BYTES and await self._is_there(path, digest):
            return id_  # Do not write its large values again.
        now = self.clock.time() if options.at is None else await self.clock.now()
        due = options.due(await self.clock.after(0) if options.after_s else now)
        head = await self._new(workflow, id_, arguments, digest, options, due=max(due, now))
        try:
            await self._create(head)
        except Conflict:
            if not await self._is_there(path, digest):
                raise
        return id_

    async def _new(
        self,
        workflow: WorkflowDefinition[..., Any],
        id_: str,
        arguments: bytes,
        digest: bytes,
        options: Options,
        *,
        due: float,
    ) -> Head:
        """Return the head of a run that has yet to begin."""
        payloads, now, queue = self.payloads(path_of(workflow.name, id_)), self.clock.time(), options.queue
        return Head(
            workflow=workflow.name,
            patches=workflow.patches,
            id=id_,
            status=Status.DUE,
            arguments=await payloads.keep(arguments),
            digest=payloads.mark(digest),
            created=now,
            due=due,
            ready=due <= now,
            idle=True,
            queue="" if queue is None else queue.name,
            key=options.key,
            priority=options.priority,
            queued=queue is not None and due <= now,
            attributes=options.attributes,
            principal=_caller(),
            seen=save_session(),
            trace=starting(self.operations.tracer, CURRENT.get(None), workflow.name, id_),
        )

    async def _start_last(
        self,
        workflow: WorkflowDefinition[..., Any],
        name: str,
        arguments: bytes,
        digest: bytes,
        options: Options,
    ) -> str:
        """Debounce: postpone the latest run for `name` and replace its arguments, or start a new one."""
        latest = self.keys.latest(path_of(workflow.name, name))
        async for _ in Attempts(self.entropy):
            entry, now = await self.store.get(latest), await self.clock.after(0)
            before, version = None, ABSENT
            if entry is not None:
                with suppress(NotFound):
                    before, version = await self.find(path_of(workflow.name, entry.value.decode()))
            if before is not None and not _same(before.principal, _caller()):
                before = None
            if before is None or before.began or before.status is not Status.DUE or before.cause is not None:
                before, version = None, ABSENT
            id_ = f"{name}/{self.entropy.identifier()}" if before is None else before.id
            first = now if before is None else before.created
            due = min(now + options.debounce_s, first + options.longest_s)
            head = await self._new(workflow, id_, arguments, digest, options, due=max(due, now))
            commit = self.keys.change(before, version, msgspec.structs.replace(head, created=first))
            if before is None:
                put = Put(latest, id_.encode(), await self.retention.lease())
                commit = joined(commit, Commit((put,), (), (Check(latest, version_of(entry)),)))
            try:
                await self.store.commit(commit)
            except LeaseLost:
                self.retention.forget()
            except Conflict:
                continue
            else:
                if head.due - now < POLL_S:
                    await self._wake_somebody(head)
                return id_
        raise Conflict(f"the run {latest} changed during each attempt to start it")

    async def _is_there(self, path: str, digest: bytes) -> bool:
        """Return whether there is a run; raise `KeyReused` if it has other arguments."""
        with suppress(NotFound):
            head, who = await self.read(path), _caller()
            if who is not None and not _same(head.principal, who):
                raise KeyReused(
                    f"the id of the run {path} is taken",
                    hint="put the user into the id, or use per_tenant=True",
                )
            if self.payloads(path).is_mark(head.digest, digest):
                return True
            raise KeyReused(
                f"the run {path} was started with other arguments",
                hint="use a new id for each piece of work",
            )
        return False

    async def _create(self, head: Head) -> None:
        await self.store.commit(self._creation(head))
        if head.due - head.created < POLL_S:
            await self._wake_somebody(head)

    def _creation(self, head: Head) -> Commit:
        """Return the commit that creates a run. A step may start one only while it owns its own run."""
        commit, execution = self.keys.change(None, ABSENT, head), current().execution
        return (
            joined(commit, Commit(checks=execution.owner.checks))
            if isinstance(execution, StepExecution)
            else commit
        )

    @property
    def nodes(self) -> list[Member]:
        """The nodes of the cluster, without those that only call."""
        return [each for each in self._membership.members if each.address]

    async def check_access(self, workflow: str, path: str, id_: str) -> None:
        """Raise `NotFound`, as for a run that does not exist, unless the caller owns it or may manage it."""
        if (who := _caller()) is None:
            return
        head = await self.read(path)
        if _same(head.principal, who):
            return
        tenant = "" if head.principal is None else head.principal.tenant
        if who.kind == "node" and tenant in {"", who.tenant}:  # The app itself, at work for a tenant.
            return
        if ("manage", workflow) in self.runtime.app.rules and tenant == who.tenant:
            with suppress(PermissionDenied):
                self.operations.authorize("manage", workflow, id_)
                return
        raise _no_run(path)

    async def read(self, path: str) -> Head:
        """Return the state of a run; raise `NotFound` if there is none."""
        head, _ = await self.find(path)
        return head

    async def find(self, path: str) -> tuple[Head, int]:
        """Return the state of a run, and its version."""
        entry = await self.store.get(self.keys.head(path))
        if entry is None:
            raise _no_run(path)
        return read_head(entry.value), entry.version

    async def wait(self, path: str) -> Head:
        """Wait until a run has ended or is parked, within the deadline of the calling code."""
        if (deadline := current().deadline) is None:
            return await self._settled(path)
        return await within(
            self._settled(path),
            deadline,
            lambda: DeadlineExceeded(f"the run {path} has not ended in time", hint="it is still running"),
        )

    async def _settled(self, path: str) -> Head:
        """Return the state of a run once it has ended or is parked."""
        while self._watches >= _MAX_WATCHES:  # Thousands of them would keep any engine busy.
            news = self._looking.setdefault(path, asyncio.Event())
            news.clear()
            try:
                with suppress(Unavailable):
                    head = await self.read(path)
                    if head.is_settled:
                        return head
                pause_s = max(1.0, len(self._looking) / _MAX_POLLS_PER_S)
                await wait_at_most(news, pause_s * (0.5 + self.entropy.random()))
            finally:
                self._looking.pop(path, None)
        self._watches += 1
        try:
            return await self._watch_end(path)
        finally:
            self._watches -= 1

    async def _watch_end(self, path: str) -> Head:
        async with aclosing(self._changes(path)) as changes:
            async for change in changes:
                if change.value is not None and change.key == self.keys.head(path):
                    head = read_head(change.value)
                    if head.is_settled:
                        return head
        raise AssertionError("changes never end")

    async def _changes(self, path: str) -> AsyncGenerator[Change, None]:
        """Yield the current head and answers of a run, and then every change to them."""
        key, failures = self.keys.head(path), 0
        while True:
            with suppress(Unavailable):
                async with aclosing(self.store.watch(key)) as batches:
                    async for batch in batches:
                        failures = 0
                        if batch.snapshot and not any(change.key == key for change in batch.changes):
                            raise _no_run(path)
                        for change in sorted(batch.changes, key=lambda change: change.key, reverse=True):
                            yield change  # The last answer comes before the end.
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
        async with aclosing(self._changes(path)) as changes:
            async for change in changes:
                if change.value is None:
                    continue
                if change.key == self.keys.answers(path):
                    answer = await self._answer(path, change.value, query)
                    if answer is not None and answer != last:
                        last = answer
                        yield answer
                elif read_head(change.value).is_settled:
                    return

    async def cancel(self, path: str) -> bool:
        """Let a run be undone by whichever node takes it. Its owner can write nothing more.

        Returns false if it has ended, or is being undone already. Raises `Conflict` after its pivot.
        """

        cause = Cause.of(to_failure(Cancelled(f"the run {path} was cancelled")))

        def cancelled(head: Head) -> Head | None:
            if head.has_ended or head.cause is not None:
                return None
            if head.pivot:
                raise Conflict(
                    f"the run {path} cannot be cancelled after its pivot {head.pivot!r}",
                    hint="it can only go forward: if it is parked, fix the cause and resume it",
                )
            return msgspec.structs.replace(head, cause=cause)

        return await self._hand_over(path, cancelled)

    async def resume(self, path: str) -> bool:
        """Continue a parked run, and return whether it was parked."""
        return await self._hand_over(path, lambda head: head if head.status is Status.PARKED else None)

    async def retry(self, path: str) -> bool:
        """Start a run again with its arguments, and return whether it had failed or was cancelled."""
        before, payloads = await self.read(path), self.payloads(path)
        arguments = before.arguments
        if before.has_ended and pieces_of(arguments):  # They would vanish a week after its end.
            arguments = await payloads.keep(await payloads.read(arguments))

        def again(head: Head) -> Head | None:
            if not head.has_ended or head.status is Status.DONE:
                return None
            # A new turn gives new keys to its steps: what was done under the old ones was undone.
            return msgspec.structs.replace(
                head,
                cause=None,
                began=0.0,
                ended=0.0,
                pivot="",
                idle=True,
                recorded=0,
                turn=head.turn + 1,
                arguments=arguments,
            )

        return await self._hand_over(path, again)

    async def signal(self, path: str, name: str, value: bytes, step: Step | None = None) -> None:
        """Send a run a signal, and wake it if it waits for that one. The same commit records `step`."""
        if len(value) > INLINE_BYTES:
            raise TooLarge(
                f"the signal {name!r} has {len(value)} bytes; the limit is {INLINE_BYTES}",
                hint="put it into a map, and send its key",
            )
        place, sealed = self.keys.mail(path), self.payloads(path).seal(value)
        async for _ in Attempts(self.entropy):
            head, version = await self.find(path)
            if head.has_ended:
                raise Conflict(f"the run {path} has ended, so it takes no signals: it is {head.status}")
            entry = await self.store.get(place)
            pending = [] if entry is None else read_signals(entry.value)
            size = len(sealed) + (0 if entry is None else len(entry.value))
            if sum(kind == name for kind, _ in pending) >= _MAX_SIGNALS or size > _MAILBOX_BYTES:
                raise Overloaded(
                    f"the run {path} has yet to take {len(pending)} signals",
                    hint=f"send {name!r} again later",
                )
            if (sessions := self.runtime.sessions) is not None:
                seen = sessions.start(save_session(), dict(pending).get(SEEN, b"").decode()).save()
                pending = [(SEEN, seen.encode()), *(each for each in pending if each[0] != SEEN)]
            put, unchanged = Put(place, encode([*pending, (name, sealed)])), Check(place, version_of(entry))
            waits = name in head.signals
            commit = Commit((put,), (), (unchanged, Check(self.keys.head(path), version)))
            if waits:
                commit = joined(commit, self.keys.change(head, version, head.released(self.clock.time())))
            if step is not None:
                commit = joined(
                    await step.add_to(commit), Commit((), (), step.owner.checks, step.owner.fences)
                )
            with suppress(Conflict):
                await self.store.commit(commit)
                if waits:
                    await self._wake_somebody(head)
                return
        raise Conflict(f"the run {path} changed during each attempt to give it a signal")

    async def _hand_over(self, path: str, change: Callable[[Head], Head | None]) -> bool:
        """Change a run and make it due now, unless `change` returns None; return whether it was changed."""
        async for _ in Attempts(self.entropy):
            head, version = await self.find(path)
            changed = change(head)
            if changed is None:
                return False
            commit = self.keys.change(head, version, changed.released(self.clock.time()))
            if head.has_ended:  # As long as its last owner deletes the journal, that one has the index.
                index = self.keys.index(msgspec.structs.replace(head, status=Status.RUNNING))
                if await self.store.get(index) is not None:
                    raise Conflict(
                        f"the journal of {path} is still being deleted", hint="try again in a moment"
                    )
            with suppress(Conflict):
                await self.store.commit(commit)
                # The owner goes first, so that it interrupts its step before the undo starts.
                if not await self._wake([node for node in self.nodes if node.id == head.owner]):
                    await self._wake_somebody(head)
                return True
        raise Conflict(f"the run {path} changed during each attempt to change its state")

    async def _wake_somebody(self, head: Head) -> None:
        """Tell a node that a run is due. If the message is lost, a node finds the run at its next poll."""
        await self._wake([node for node in self.nodes if head.workflow in node.workflows])

    async def _wake(self, nodes: list[Member]) -> bool:
        """Tell one of `nodes` to look for work, and return whether it answered."""
        if serving := [node for node in nodes if node.state is MemberState.SERVING]:
            node = serving[self.entropy.randbelow(len(serving))]
            with suppress(CoterieError):
                return await ask(self.runtime.channels[node.address], WAKE, bool, timeout_s=1.0)
        return False


def _caller() -> Principal | None:
    call = CURRENT.get(None)
    return None if call is None else call.principal


def _same(one: Principal | None, other: Principal | None) -> bool:
    return (one and one.identity) == (other and other.identity)


def _no_run(path: str) -> NotFound:
    return NotFound(f"there is no run {path}", hint="by default, a run is deleted a week after it ends")
