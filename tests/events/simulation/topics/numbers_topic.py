"""A topic of numbers, and what the tests of consumers do with it."""

import random
import time
from collections.abc import Callable, Sequence
from typing import Any

from virtual import Fault

from coterie import App
from coterie._core.system import SystemClock
from coterie.events import Event, Topic

DAY_S = 86400


def declare(key: Callable[[int], str] | None = str, **options: Any) -> tuple[App, Topic[int], list[int]]:
    """Return an app, its topic, and an empty list for notes."""
    app = App("post")
    return app, Topic(app, "numbers", int, key=key, **{"partitions": 1} | options), []


def collect(topic: Topic[Any], group: str = "collect", **options: Any) -> list[Event[Any]]:
    """Subscribe a group, and return the list to which it adds its events."""
    events: list[Event[Any]] = []

    @topic.subscribe_events(group=group, **options)
    async def note(event: Event[Any]) -> None:
        events.append(event)

    return events


def values(events: Sequence[Event[Any]]) -> list[Any]:
    return [event.value for event in events]


def by_chance(_write: object) -> Fault | None:
    """Let about every eighth write go wrong."""
    late = [("late", seconds) for seconds in (0.005, 0.05, 1.5, 3)]
    faults = [("lost", 0), ("lost", 0), ("killed", 0), ("frozen", 3), *late]
    return random.choice(faults) if random.random() < 0.12 else None


class WrongClock(SystemClock):
    """A clock that is `ahead_s` ahead of the engine's."""

    def __init__(self, ahead_s: float = 0.0) -> None:
        super().__init__()
        self.ahead_s = ahead_s

    def time(self) -> float:
        return time.time() + self.ahead_s
