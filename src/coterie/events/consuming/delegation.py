"""Lets a partition's owner run the handlers of an unordered group on nodes that own no partition.

The owner still reads the partition, retries, and keeps the cursor. It sends each event with its fencing
token, which the remote worker checks in each commit. So effects happen once, just as on the owner.
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Sequence
from functools import partial

import msgspec

from coterie._core.cluster.members import members_of
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.effects.execution import Execution
from coterie._core.effects.outages import is_cancelled, is_outage
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Stored
from coterie._core.ports.store import Check, Fence
from coterie._core.ports.wire import Channel
from coterie._core.telemetry.logs import mark_logged, redact, unexpected
from coterie.errors import CoterieError, Diverged, Outcome, Unavailable

from ..partitions.groups import Ownership
from .checkpoints import EventExecution, ProgressCheckpoint, open_journal
from .handling import EventHandler, Undecodable

__all__ = ["AssistantDied", "delegate", "is_on_a_thread", "serve_as_remote_worker"]

_log = logging.getLogger("coterie.topics")
_MAX_TIMEOUT_S = 86400.0
_POLLS = 20
_RESPONSE_S = 1.0


class AssistantError(Exception):
    """A handler has failed on another node."""


class AssistantDied(Unavailable):
    """The node that ran a handler has left the cluster, perhaps because of the handler."""


class _Assignment(msgspec.Struct, frozen=True):
    """A request to a remote worker: the events to handle, and the fencing checks for its commits."""

    partition: int
    events: Sequence[Stored]
    attempt: int
    new: bool
    """Whether this is known to be the first attempt, so that there is no journal to load."""
    checks: tuple[Check, ...]
    fences: tuple[Fence, ...] = ()


class _Result(msgspec.Struct, frozen=True):
    records: set[str]
    """The keys that the handler may have added to the journal."""
    outcome: str = "handled"
    """`handled`, or the kind of error that the handler raised (a key of `_ERRORS`)."""
    error: str = ""
    trace: str = ""
    in_doubt: bool = False
    """Whether one of the handler's commits has an unknown outcome."""


_HANDLE = NodeRequest[_Assignment, _Result]("handle")
_HAS_THREADS = NodeRequest[tuple[int, int], bool]("has threads")
"""The request that asks a node whether a handler thread still runs for a given (partition, offset)."""
_ERRORS = {"outage": Unavailable, "diverged": Diverged, "undecodable": Undecodable, "failed": AssistantError}


def serve_as_remote_worker(runtime: Runtime, handler: EventHandler) -> None:
    """Run the handler on this node whenever the owner of a partition asks for it."""
    subscription = handler.subscription
    running: dict[Execution, tuple[int, int]] = {}

    def has_threads(event: tuple[int, int]) -> bool:
        return any(each.threads.are_running for each, handled in running.items() if handled == event)

    async def handle(assignment: _Assignment) -> _Result:
        doubt = asyncio.Event()
        journal = open_journal(runtime, subscription, assignment.partition, assignment, doubt.set)
        scope = EventExecution(
            journal, assignment.events, subscription.transaction is not None, subscription.repeatable
        )
        execution = scope.open(new=assignment.new)
        running[execution] = assignment.partition, assignment.events[-1].offset
        try:
            await execution.run(partial(handler.call, assignment.partition, scope, assignment.attempt))
        except BaseException as raised:  # The owner decides what becomes of the event.
            error = execution.cause_of(raised)
            if is_cancelled():
                raise
            await execution.trim()
            kinds = (name for name, kind in _ERRORS.items() if isinstance(error, kind))
            outcome = "outage" if is_outage(error) else next(kinds, "failed")
            text = f"{type(error).__name__}: {error}"
            if outcome == "failed" and unexpected(error) is not None:
                _log.warning("%s failed: %s", subscription.name, text, exc_info=error)
            trace = redact(traceback.format_exc())
            return _Result(journal.keys, outcome, redact(text), trace, doubt.is_set())
        finally:
            del running[execution]
        return _Result(journal.keys)

    _HANDLE.about(subscription.name).answer(runtime, handle)
    _HAS_THREADS.about(subscription.name).answer(runtime, has_threads)


async def is_on_a_thread(channel: Channel, owner: Ownership, events: Sequence[Stored]) -> bool:
    """Ask a remote worker whether a handler thread is still running for `events`. False if unreachable."""
    try:
        event = owner.partition, events[-1].offset
        return await _HAS_THREADS.about(owner.unit).ask(channel, event, timeout_s=_RESPONSE_S)
    except CoterieError:
        return False


async def delegate(
    channel: Channel,
    owner: Ownership,
    checkpoint: ProgressCheckpoint,
    events: Sequence[Stored],
    attempt: int,
    *,
    new: bool,
) -> None:
    """Run the handler for `events` on a remote worker. If it fails there, raise a corresponding error."""
    assignment = _Assignment(owner.partition, events, attempt, new, owner.checks)
    runtime = owner.groups.runtime
    asked = {each.id for each in members_of(runtime) if each.address == channel.address}
    try:  # The consumer cancels this if the handler times out, or the remote worker leaves the cluster.
        result = await _HANDLE.about(owner.unit).ask(channel, assignment, timeout_s=_MAX_TIMEOUT_S)
    except BaseException as error:
        if getattr(error, "outcome", None) is not Outcome.NOT_APPLIED:
            checkpoint.expect(events)
            owner.doubt()
            if isinstance(error, Unavailable) and await _have_died(runtime, asked):
                raise AssistantDied(f"the node at {channel.address} has left the cluster") from error
        raise
    checkpoint.journal.keys.update(result.records)
    if result.in_doubt:
        owner.doubt()
    if result.outcome != "handled":
        failure = _ERRORS[result.outcome](result.error)
        failure.add_note(result.trace)
        mark_logged(failure)  # The remote worker has logged it.
        raise failure


async def _have_died(runtime: Runtime, ids: set[str]) -> bool:
    """Wait up to two lease periods, and return whether the unresponsive nodes `ids` have left the cluster."""
    for _ in range(_POLLS):
        await asyncio.sleep(2 * runtime.lease_s / _POLLS)
        if ids.isdisjoint(each.id for each in members_of(runtime)):
            return True
    return False
