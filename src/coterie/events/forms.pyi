"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Generic, Self, TypeVar

from coterie.events.events import Event
from coterie.events.positions import Start
from coterie.events.topic import GivenHeaders

_E = TypeVar("_E")

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingTopic(_Form, Generic[_E]):
    @property
    def name(self) -> str: ...
    @property
    def dead_letters(self) -> Self:
        """The events that no attempt could handle. Their `headers` say which group has failed, and why."""
    def publish(
        self,
        event: _E,
        *,
        id: str = "",
        after_s: float = 0.0,
        key: str | bytes | None = None,
        headers: GivenHeaders = ...,
    ) -> None:
        """Publish `event`. It is stored when this returns."""
    def publish_many(self, events: Iterable[_E]) -> None:
        """Publish `events`, as fast as the engine takes them. If this fails, some may be published."""
    def read(self, *, start: Start = "latest") -> Iterator[Event[_E]]:
        """Yield events as they are published, without a group: every reader gets all of them."""

class BlockingSubscription(_Form, Generic[_E]):
    def __call__(self, event: _E | Sequence[_E]) -> None:
        """Call the handler, for tests: with a transaction, if it takes one."""
    def lag(self) -> int:
        """Return how many events the group has yet to handle, about."""
