"""`EventHandler`: decodes events, calls a subscription's handler, and publishes dead letters.

Reading events and tracking which ones are done is the job of the `Consumer`.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec

from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.codec.hooks import UNREADABLE
from coterie._core.concurrency.synchronous.plain import as_async, runs_on_a_thread, with_hooks
from coterie._core.concurrency.thread_slots import SlotQueue
from coterie._core.effects.supervisor import Again
from coterie._core.kernel.operations import Operation
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import CURRENT, Call, Metadata
from coterie._core.ports.log import Stored
from coterie._core.ports.store import Put
from coterie._core.telemetry.logs import unexpected
from coterie._core.telemetry.metrics import Counter
from coterie._core.telemetry.red import Meter
from coterie._core.telemetry.tracing import Span, is_tracing
from coterie.errors import InvalidArgument, Outcome, Unavailable

from ..events import JOURNAL, event_of, offset_of, time_of
from ..storage.dead_letter_format import Origin, build_dead_letter
from ..topic import Subscription
from ..tracing import processing
from .checkpoints import EventExecution

_log = logging.getLogger("coterie.topics")

_MAX_LOGGED_TYPES = 100
_SHARE_OF_THREADS = 0.5
"""How much of a node's pool of threads one plain handler may use, in all partitions together."""


class Undecodable(Exception):
    """The event is not of the topic's type, so another attempt cannot succeed."""


class EventRange(msgspec.Struct, frozen=True):
    """Consecutive events of one partition, and their decoded values."""

    partition: int
    events: Sequence[Stored]
    values: Sequence[Any]


class SplitBatch(Exception):
    """The handler of an `EventRange` asks for a batch of at most `events` events.

    This does not count as a failed attempt.
    """

    def __init__(self, events: int, *, is_usual: bool = False) -> None:
        super().__init__(f"the handler takes the first {events} events, and then the others")
        self.events: int = events
        self.is_usual: bool = is_usual
        """Whether later batches are likely to need the same reduced size."""


class Delivery(msgspec.Struct, frozen=True):
    """The events of one handler call, as reported to observers of `handle` and `dead_letter` operations."""

    subscription: Subscription[Any]
    partition: int
    events: Sequence[Stored]
    attempt: int
    node: str
    """The id of the node that runs the handler."""


class EventHandler:
    """Runs the handler of `subscription` on this node. `counter` counts events by outcome."""

    def __init__(self, runtime: Runtime, subscription: Subscription[Any], counter: Counter) -> None:
        self.subscription: Subscription[Any] = subscription
        self.title: str = f"the handler {subscription.name!r}"
        """See `AttemptName.function`."""
        self.observed: bool = runtime.operations.observed("handle")
        self.meter: Meter = runtime.bindings[Meter, subscription]
        self.threads: SlotQueue | None = None
        """Where the calls of a plain handler wait for a thread. None for an `async` handler."""
        if runs_on_a_thread(subscription._declared):
            self.threads = SlotQueue(runtime.thread_slots, _SHARE_OF_THREADS)
        self._runtime = runtime
        self._counter = counter
        self._logged_types: set[str] = set()
        self._function = self._with_hooks(subscription._transaction or subscription._declared)
        self.in_shared_commit: Callable[..., Awaitable[None]] = self._with_hooks(subscription._declared)
        """The handler as a function of the event and a transaction."""

    def _with_hooks(self, function: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
        """Apply `App.around_attempt`, if the app has hooks. The handler of a view is Coterie's own."""
        if self._runtime.app._presence.hooks.around and self.subscription._gives != "range":
            return with_hooks(function)
        return as_async(function)

    def count(self, what: str, events: int = 1) -> None:
        """Count events as `handled`, `failed`, `dead`, `skipped` or `lost`."""
        self._counter.add((self.subscription.name, what), events)
        if what in {"handled", "failed"}:
            self.meter.count += events
        if what == "failed":
            self.meter.errors += events

    def skipped(self, event_type: str) -> None:
        """Count an event whose type the topic does not list. Log each type once, since it may be a typo."""
        self.count("skipped")
        if event_type not in self._logged_types and len(self._logged_types) < _MAX_LOGGED_TYPES:
            self._logged_types.add(event_type)
            text = "%s skips events of the type %.200r until a release lists it in the topic's format"
            _log.warning(text, self.subscription.name, event_type)

    def call(self, partition: int, execution: EventExecution, attempt: int) -> Awaitable[None]:
        """Call the handler once, and commit its transaction if it takes one. Raises what the handler does."""
        span = self.start_span(partition, execution.events, attempt)
        if self.observed or is_tracing():
            return self._call_observed(partition, execution, attempt, span)
        return self._function(self.enter(partition, execution, attempt, span))

    async def _call_observed(
        self, partition: int, execution: EventExecution, attempt: int, span: Span
    ) -> None:
        with self.operation(partition, execution.events, attempt), span:
            await self._function(self.enter(partition, execution, attempt, span))

    def start_span(
        self, partition: int, events: Sequence[Stored], attempt: int, *expected: type[Exception]
    ) -> Span:
        """Start the span for one call of the handler. The `expected` exceptions are not failures."""
        group = self.subscription.group
        topic = self.subscription.topic
        return processing(group, topic.name, partition, events, attempt=attempt, expected=expected)

    def operation(self, partition: int, events: Sequence[Stored], attempt: int) -> Operation:
        """Return the operation that observers see for one call of the handler."""
        delivery = Delivery(self.subscription, partition, events, attempt, self._runtime.id)
        return self._runtime.operations.begin("handle", self.subscription.name, delivery)

    def enter(self, partition: int, execution: EventExecution, attempt: int, span: Span) -> object:
        """Set the current task's call context for the handler, and return the handler's decoded argument."""
        runtime = self._runtime
        topic = self.subscription.topic
        gives = self.subscription._gives
        CURRENT.set(Call(runtime.name, runtime.bindings, execution=execution))
        events = execution.events
        if span.carrier:
            CURRENT.get().metadata = Metadata(span.carrier)
        try:
            if gives == "batch":
                return [topic._decode(each.record) for each in execution.batch or events]
            if gives == "event batch":
                return [
                    event_of(
                        topic._decode(each.record),
                        topic.name,
                        partition,
                        each,
                        attempt,
                        hook=topic._payload_hook,
                    )
                    for each in execution.batch or events
                ]
            if gives == "range":
                decoded = events if self.subscription._decodes else ()
                return EventRange(partition, events, [topic._decode(each.record) for each in decoded])
            value = topic._decode(events[0].record)
        except (InvalidArgument, *UNREADABLE) as error:
            raise self._undecodable(error) from error
        if gives == "value":
            return value
        return event_of(value, topic.name, partition, events[0], attempt, hook=topic._payload_hook)

    def _undecodable(self, error: Exception) -> Exception:
        """Return the error for an event that this node cannot decode. During an upgrade, the event waits."""
        topic = self.subscription.topic
        part = f"the topic {topic.name}"
        ours = self._runtime.versions[part]
        reason = f"the event does not match the type of {topic!r}: {error}"
        for member in self._runtime.block(MembershipBlock).members:
            if dict(member.versions).get(part, ours) != ours:
                waits = f"{member.name} declares another type, so it waits until the upgrade is complete"
                return Unavailable(f"{reason}; {waits}", outcome=Outcome.NOT_APPLIED)
        return Undecodable(reason)

    def failed(self, partition: int, event: Stored, verdict: Again) -> None:
        """Count and log a failed attempt that will be retried."""
        self.count("failed")
        _log.warning(
            "%s: attempt %d at offset %d of partition %d failed; retrying in %.2f s: %r",
            self.subscription.name, verdict.tries.failures, offset_of(event), partition, verdict.pause_s,
            verdict.error, exc_info=verdict.error and unexpected(verdict.error),
        )  # fmt: skip

    async def give_up(
        self,
        partition: int,
        event: Stored,
        attempt: int,
        error: BaseException,
        commit: Callable[[Put], Awaitable[object]],
        *,
        journal: int | None,
    ) -> None:
        """Publish an event as a dead letter. `commit` must write it together with the consumer's progress."""
        subscription = self.subscription
        assert subscription.dead_letter is not None  # noqa: S101 - the consumer has checked this
        origin = Origin(subscription.topic.name, subscription.group, partition, offset_of(event))
        further = {} if journal is None else {JOURNAL: str(journal)}
        publisher = subscription.dead_letter._binding()
        store = self._runtime.ports.store
        letter = build_dead_letter(
            event.record,
            time_of(event),
            origin,
            attempt,
            error,
            store=store,
            hook=subscription.dead_letter._payload_hook,
            **further,
        )
        put, target = await publisher.stage(letter)
        delivery = Delivery(subscription, partition, (event,), attempt, self._runtime.id)
        with self._runtime.operations.begin("dead_letter", subscription.name, delivery):
            await commit(put)
        publisher.wake(target)
        self.count("dead")
        _log.error(
            "%s: the event at offset %d of partition %d went to %r after attempt %d: %r",
            subscription.name, offset_of(event), partition, subscription.dead_letter, attempt, error,
            exc_info=unexpected(error),
        )  # fmt: skip
