"""`topic.subscribe`: a handler of events, for one group."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, Literal, Protocol, TypeAlias, TypeVar, overload

from ..errors import InvalidConfiguration
from ..resilience import Retry
from ..runtime import checked_function, checked_name
from ..state import Transaction, Transactional

if TYPE_CHECKING:
    from .topic import Topic

__all__ = ["Start", "Subscribing", "Subscription"]

E = TypeVar("E")
E_co = TypeVar("E_co", covariant=True)

Start: TypeAlias = Literal["earliest", "latest"] | datetime
"""Where a new group begins: at the oldest event, behind the latest, or at a time."""

_MOST_AT_ONCE = 1000


class Subscribing(Protocol[E_co]):
    """Makes a handler a subscriber. With a `txn`, what it writes and publishes happens once an event."""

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
        start: Start,
        ordered: bool,
        concurrency: int,
        retry: Retry,
        gives: Literal["value", "event", "batch", "events"],
        most: int = 1,
        within_s: float = 0.0,
    ) -> None:
        checked_function(f"the handler of {topic!r}", handler, "event")
        self.topic: Topic[E] = topic
        self.group: str = checked_name("a group", group)
        self.name: str = f"{group}/{topic.name}"
        """The group and the topic: what plans and cursors call it."""
        if type(concurrency) is not int or not 1 <= concurrency <= _MOST_AT_ONCE:
            raise InvalidConfiguration(
                f"a node handles 1 to {_MOST_AT_ONCE} events of a partition at once, not {concurrency!r}"
            )
        if type(most) is not int or not 1 <= most <= _MOST_AT_ONCE or not 0 <= within_s <= 60:
            raise InvalidConfiguration(
                f"a handler gets 1 to {_MOST_AT_ONCE} events within up to 60 s: not {most!r}, {within_s!r}"
            )
        if isinstance(start, datetime) and start.tzinfo is None:
            raise InvalidConfiguration(f"the time {start} has no time zone", hint="datetime.now(UTC) has one")
        if start not in {"earliest", "latest"} and not isinstance(start, datetime):
            raise InvalidConfiguration(f'a group starts at "earliest", "latest" or a time, not at {start!r}')
        self.start: Start = start
        self.ordered: bool = ordered
        self.concurrency: int = 1 if gives == "batch" else concurrency
        self.retry: Retry = retry
        self.dead_letter: Topic[E] | None = topic.dead_letters
        self.timeout_s: float = 300.0
        self.gives: Literal["value", "event", "batch", "events"] = gives
        self.most: int = most
        self.within_s: float = within_s
        self.handler: Callable[..., Awaitable[None]] = handler
        self.transaction: Transactional[[Any], None] | None = None
        """The handler as a transaction, if it takes one."""
        if len(inspect.signature(handler).parameters) > 1:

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
