"""Watches of the simulated engine that note evidence which only the judges need."""

from __future__ import annotations

import re

from msgspec.structs import replace

from coterie._core.effects import TRIES
from coterie._core.engines.memory.store import MemoryStore
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.ports.store import ChangeBatch
from coterie._core.runs.encoding import decode_run
from coterie._core.runs.journal import START_SUFFIX, StepDetail, read_detail, read_journal
from coterie._core.runs.keys import RunKeys
from coterie._core.runs.payloads import is_verbatim
from coterie._core.schedules import TickStatus
from coterie._core.schedules.policy import read_record
from coterie._core.storage.names import unquoted
from coterie.events.parked import BATCH, PARKED
from coterie.testing.simulation.program.notebook import Notebook

__all__ = ["Journal", "RunRecords", "Schedules"]

_HEAD = re.compile(r"/run/[^~][^/]*/[^/]+/$")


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
            elif change.key.rpartition("/")[2].startswith((TRIES, PARKED, BATCH)) or "/delays/" in change.key:
                continue  # These are no steps, and are rewritten.
            elif change.key in self._committed:
                execution, _, step = change.key[len(self.prefix) :].rpartition("/")
                self._notebook.repeated_steps.append(f"step {step.lstrip('0')} of {execution}")
            else:
                self._committed.add(change.key)


class RunRecords(MemoryWatch):
    """Notes the steps of runs whose record was replaced by another. A record is in the run, or in a page."""

    __slots__ = ("_keys", "_notebook", "_turns")

    def __init__(self, store: MemoryStore, app: str, notebook: Notebook) -> None:
        self._keys, self._notebook = RunKeys(app), notebook
        super().__init__(store, self._keys.all)
        self._turns: dict[str, tuple[str, dict[str, StepDetail]]] = {}
        """By the prefix of the journal of an open turn: its run, and the details of its records."""

    def offer(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            if change.value is None:
                continue
            if _HEAD.search(change.key):
                run = decode_run(change.value)
                prefix = self._keys.journal(run.path, run.progress.generation)
                self._turns.setdefault(prefix, (run.path, {}))
                self._note(prefix, run.progress.journal)
                if run.has_ended:
                    del self._turns[prefix]
            elif (prefix := change.key.rpartition("/")[0] + "/") in self._turns:
                self._note(prefix, change.value)

    def _note(self, prefix: str, journal: bytes) -> None:
        path, details = self._turns[prefix]
        for position, record in read_journal(journal).items() if journal and is_verbatim(journal) else ():
            # The end of a failed run marks some records for a retry, which is no second commit of the step.
            detail = replace(read_detail(record.detail), on_retry=None)
            if not position.endswith(START_SUFFIX) and details.setdefault(position, detail) != detail:
                self._notebook.repeated_steps.append(f"step {record.name} of {path}")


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
