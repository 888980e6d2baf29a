"""Counts the messages of actors, and lets their reminders fire on time when time jumps."""

from collections.abc import Iterable, Mapping

from coterie._core.kernel.operations import Observer, Operation
from coterie.actors.records import read_reminder

from ..stage import Plugin, Stage


class _MessageCounter(Observer):
    kinds: frozenset[str] = frozenset({"message"})
    count = 0

    def ended(self, operation: Operation) -> None:
        if operation.subject.read is not None:  # Otherwise it was refused, or answered from its record.
            self.count += 1


class _Actors(Plugin):
    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        self._messages = _MessageCounter()

    def observers(self, host: str) -> Iterable[Observer]:
        return [self._messages]

    def timers(self) -> Iterable[tuple[float, float | None]]:
        stored = self.stage.engine.memory.store.snapshot(f"{self.stage.app.name}/actor/reminder/")
        reminders = (read_reminder(change.value or b"") for change in stored.changes)
        return [(each.next_attempt, each.every_s) for each in reminders if not each.parked]

    def statistics(self) -> Mapping[str, object]:
        return {"messages": self._messages.count}


PLUGIN = _Actors
