"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Self, Unpack

from coterie.events.events import Event
from coterie.events.storage.positions import Start
from coterie.events.topic import GivenHeaders, SubscribeDecorator, SubscriptionOptions

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingTopic[E](_Form):
    @property
    def name(self) -> str: ...
    @property
    def dead_letters(self) -> Self:
        """The topic of events that failed every attempt. Their `headers` say which group failed, and why."""
    def publish(
        self,
        event: E,
        *,
        id: str = "",
        after_s: float | timedelta = 0.0,
        key: str | bytes | None = None,
        headers: GivenHeaders = ...,
    ) -> None:
        """Publish `event`, and return once it is stored."""
    def publish_many(self, events: Iterable[E]) -> None:
        """Publish `events` as fast as the engine accepts them."""
    def read(self, *, start: Start = "latest") -> Iterator[Event[E]]:
        """Yield events as they are published, without a consumer group: every reader receives all events."""
    def subscribe_many_events(
        self,
        *,
        group: str,
        most: int = 100,
        within_s: float | timedelta = 0.05,
        **options: Unpack[SubscriptionOptions[E]],
    ) -> SubscribeDecorator[Sequence[Event[E]]]:
        """Like `subscribe_many`, for a handler that gets each whole `Event`, with its key and headers."""

class BlockingSubscription[E](_Form):
    def __call__(self, event: E | Sequence[E]) -> None:
        """Call the handler directly, in a transaction if it takes one. This is meant for tests."""
    def lag(self) -> int:
        """Return the approximate number of events that the group has not handled yet."""
