"""Watches of the simulated engine that note evidence which only the judges need."""

from __future__ import annotations

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.executions import TRIES
from coterie._core.kernel.names import unquoted
from coterie._core.ports.store import ChangeBatch
from coterie._core.work.schedules import TickStatus
from coterie._core.work.schedules.policy import read_record
from coterie.events.parked import BATCH, PARKED
from coterie.testing.simulation.program.notebook import Notebook

__all__ = ["Journal", "Schedules"]


class Journal(MemoryWatch):
    """Notes the steps of executions that were committed again, as the engine itself has them."""

    __slots__ = ("_committed", "_notebook")

    def __init__(self, store: MemoryStore, prefix: str, notebook: Notebook) -> None:
        super().__init__(store, prefix)
        self._notebook = notebook
        self._committed: set[str] = set()

    def offer(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            if change.value is None:
                self._committed.discard(change.key)
            elif change.key.rpartition("/")[2].startswith((TRIES, PARKED, BATCH)):
                continue  # These are no steps, and are rewritten.
            elif change.key in self._committed:
                execution, _, step = change.key[len(self.prefix) :].rpartition("/")
                self._notebook.repeated_steps.append(f"step {step.lstrip('0')} of {execution}")
            else:
                self._committed.add(change.key)


class Schedules(MemoryWatch):
    """Notes which ticks are over, as the engine itself has it."""

    __slots__ = ("_notebook",)

    def __init__(self, store: MemoryStore, app: str, notebook: Notebook) -> None:
        super().__init__(store, f"{app}/schedule/")
        self._notebook = notebook

    def offer(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            name, _, kind = change.key[len(self.prefix) :].partition("/")
            if kind != "record" or change.value is None:
                continue
            for run in read_record(change.value).runs:
                # One entry for missed ticks stands for many.
                if run.status not in {
                    TickStatus.RUNNING,
                    TickStatus.WAITING,
                    TickStatus.PARKED,
                    TickStatus.MISSED,
                }:
                    self._notebook.note_over(unquoted(name), run.tick, change.version)
