"""`topic.subscribe`: a handler of events, for one group."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Generic, Literal, Protocol, TypeAlias, TypedDict, TypeVar, overload

from ..calls.resilience import Retry
from ..errors import InvalidConfiguration
from ..kernel import checked_function, checked_name
from ..state.strong import Transaction, Transactional
from .positions import Start, checked_start
from .progress import Order

if TYPE_CHECKING:
    from .topic import Topic

__all__ = ["Options", "Start", "Subscribing", "Subscription"]

E = TypeVar("E")
E_co = TypeVar("E_co", covariant=True)

Gives: TypeAlias = Literal["value", "event", "batch", "events"]
"""What a handler gets: a value, an `Event`, a list of values, or `Event`s in the order of their partition."""

_MAX_AT_ONCE = 1000
_RETRY = Retry(attempts=5, base_s=0.1, longest_s=30.0)


class Options(TypedDict, Generic[E], total=False):
    """The options that `subscribe`, `subscribe_events` and `subscribe_many` have in common."""

    start: Start
    """Where a new group begins; `"earliest"` by default. A group that exists continues where it was."""
    retry: Retry
    """How often a failing event is tried, and the pauses between. Five attempts by default."""
    dead_letter: Topic[E] | bool
    """Where an event goes after its last attempt. `True`, the default, is the topic's own `dead_letters`.
    With `False` it is never given up, and the later events of its key wait for it."""
    timeout_s: float
    """A handler that takes longer is cancelled, which is a failed attempt. 300 by default; may be `inf`."""
    handover_s: float
    """How long a running handler may take when its partition moves to another node. 1 by default."""
    native: bool
    """Whether to join Kafka's own consumer group of this name, and share the events with other programs."""


class Subscribing(Protocol[E_co]):
    """Makes a handler a subscriber. With a `txn`, what it writes and publishes is one commit."""

    @overload
    def __call__(self, handler: Callable[[E_co], Awaitable[None]], /) -> Subscription[Any]: ...
    @overload
    def __call__(self, handler: Callable[[E_co, Transaction], Awaitable[None]], /) -> Subscription[Any]: ...


class Subscription(Generic[E]):
    """The handler of a group for a topic."""

    def __init__(
        self,
        topic: Topic[E],
        group: str,
        handler: Callable[..., Awaitable[None]],
        *,
        gives: Gives,
        start: Start = "earliest",
        retry: Retry = _RETRY,
        dead_letter: Topic[E] | bool = True,
        timeout_s: float = 300.0,
        handover_s: float = 1.0,
        native: bool = False,
        ordered: bool = True,
        concurrency: int = 1,
        most: int = 1,
        within_s: float = 0.0,
    ) -> None:
        checked_function(f"the handler of {topic!r}", handler, "event")
        self.topic: Topic[E] = topic
        self.group: str = checked_name("a group", group)
        self.name: str = f"{group}/{topic.name}"
        """The group and the topic: what plans and cursors call it."""
        if type(concurrency) is not int or not 1 <= concurrency <= _MAX_AT_ONCE:
            raise InvalidConfiguration(
                f"a node handles 1 to {_MAX_AT_ONCE} events of a partition at once, not {concurrency!r}"
            )
        if type(most) is not int or not 1 <= most <= _MAX_AT_ONCE or not 0 <= within_s <= 60:
            raise InvalidConfiguration(
                f"a handler gets 1 to {_MAX_AT_ONCE} events within up to 60 s: not {most!r}, {within_s!r}"
            )
        if not (timeout_s > 0 and 0 <= handover_s < float("inf")):
            raise InvalidConfiguration(
                f"timeout_s must be above 0, and handover_s 0 or more: not {timeout_s!r}, {handover_s!r}"
            )
        self.start: Start = checked_start(start, topic)
        self.gives: Gives = gives
        self.batches: bool = gives in {"batch", "events"}
        self.ordered: bool = ordered
        self.order: Order = "partition" if gives == "events" else "key" if ordered else "none"
        self.delegates: bool = not ordered
        """Whether nodes without a partition help the owners."""
        self.concurrency: int = 1 if self.batches else concurrency
        self.retry: Retry = _checked_retry(retry)
        self.dead_letter: Topic[E] | None = _dead_letter_topic(topic, dead_letter)
        self.timeout_s: float = timeout_s
        self.handover_s: float = handover_s
        self.native: bool = native
        self.most: int = most
        self.within_s: float = within_s
        self.handler: Callable[..., Awaitable[None]] = handler
        self.transaction: Transactional[[Any], None] | None = None
        """The handler as a transaction, if it takes one."""
        if _takes_transaction(handler):

            async def handle(txn: Transaction, event: Any) -> None:
                await handler(event, txn)

            handle.__qualname__ = getattr(handler, "__qualname__", self.name)
            self.transaction = Transactional(handle)

    def __repr__(self) -> str:
        return f"<subscription {self.name}>"

    async def __call__(self, event: E | Sequence[E]) -> None:
        """Call the handler, for tests: with a transaction, if it takes one."""
        await (self.handler if self.transaction is None else self.transaction)(event)

    async def lag(self) -> int:
        """Return how many events the group has yet to handle, about."""
        return await self.topic.binding().lag(self)


def _checked_retry(retry: object) -> Retry:
    if not isinstance(retry, Retry):
        raise InvalidConfiguration(f"retry= takes a Retry, not {retry!r}", hint="write Retry(attempts=5)")
    return retry


def _takes_transaction(handler: Callable[..., object]) -> bool:
    """Return whether a handler's second parameter is for a transaction. Others must have defaults."""
    signature = inspect.signature(handler)
    parameters = signature.parameters.values()
    second = [each for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD][1:2]
    takes = any(each.default is each.empty or "Transaction" in str(each.annotation) for each in second)
    try:
        signature.bind(*range(1 + takes))
    except TypeError as error:  # Otherwise every event would go to the dead letters.
        raise InvalidConfiguration(
            f"a handler takes an event and perhaps a transaction, but {handler!r} is {error}"
        ) from None
    return takes


def _dead_letter_topic(topic: Topic[E], given: Topic[E] | bool) -> Topic[E] | None:
    if isinstance(given, bool):
        return topic.dead_letters if given and not topic.holds_dead_letters else None
    if given is topic or not topic.is_like(given):
        raise InvalidConfiguration(
            f"the dead letters of {topic!r} cannot go to {given!r}",
            hint="dead_letter= takes True, False, or another topic of the app with the same type and format"
            " and per_tenant; an encrypted topic can only use its own",
        )
    return given
