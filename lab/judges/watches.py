"""Watches of the simulated Store that record repeated steps and finished ticks, for the checkers."""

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
from coterie._core.runs.remote_waits import REMOTE_SUFFIX
from coterie._core.schedules import TickStatus
from coterie._core.schedules.policy import read_record
from coterie._core.storage.names import unquoted
from coterie.events.consuming.parked import BATCH, PARKED
from coterie.testing.simulation.program.recording.history import SimulationHistory

_RUN_RECORD_KEY = re.compile(r"/run/[^~][^/]*/[^/]+/$")


def _is_rewritten(key: str) -> bool:
    """Return whether a key in a journal holds some state of the execution, and not a step."""
    name = key.rpartition("/")[2]
    is_a_wait = "/delays/" in key or "/stalls/" in key or key.endswith(REMOTE_SUFFIX)
    return is_a_wait or name.startswith((TRIES, PARKED, BATCH))


class Journal(MemoryWatch):
    """Watches a journal's keys in the Store, and records each step that is committed a second time."""

    __slots__ = ("_committed", "_history")

    def __init__(self, store: MemoryStore, prefix: str, history: SimulationHistory) -> None:
        super().__init__(store, prefix)
        self._history = history
        self._committed: set[str] = set()

    def offer(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            if change.value is None:
                self._committed.discard(change.key)
            elif _is_rewritten(change.key):
                continue
            elif change.key in self._committed:
                execution, _, step = change.key[len(self.prefix) :].rpartition("/")
                self._history.repeated_steps.append(f"step {step.lstrip('0')} of {execution}")
            else:
                self._committed.add(change.key)


class RunRecords(MemoryWatch):
    """Watches the journals of runs, inline or in pages, and records each step whose result is replaced."""

    __slots__ = ("_history", "_journals", "_keys")

    def __init__(self, store: MemoryStore, app: str, history: SimulationHistory) -> None:
        self._keys = RunKeys(app)
        self._history = history
        super().__init__(store, self._keys.all)
        self._journals: dict[str, tuple[str, dict[str, StepDetail]]] = {}
        """For the journal prefix of each unfinished run: the run's key, and its steps by position."""

    def offer(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            if change.value is None:
                continue
            if _RUN_RECORD_KEY.search(change.key):
                run = decode_run(change.value)
                prefix = self._keys.journal(run.path, run.progress.generation)
                self._journals.setdefault(prefix, (run.path, {}))
                self._check_steps(prefix, run.progress.journal)
                if run.has_ended:
                    del self._journals[prefix]
            else:
                prefix = change.key.rpartition("/")[0] + "/"
                if prefix in self._journals:
                    self._check_steps(prefix, change.value)

    def _check_steps(self, prefix: str, journal: bytes) -> None:
        path, details = self._journals[prefix]
        if not journal or not is_verbatim(journal):
            return
        for position, record in read_journal(journal).items():
            # The end of a failed run marks some records for a retry, which is no second commit of the step.
            detail = replace(read_detail(record.detail), on_retry=None)
            if not position.endswith(START_SUFFIX) and details.setdefault(position, detail) != detail:
                self._history.repeated_steps.append(f"step {record.name} of {path}")


class Schedules(MemoryWatch):
    """Watches the records of schedules in the Store, and records which ticks have finished."""

    __slots__ = ("_history",)

    def __init__(self, store: MemoryStore, app: str, history: SimulationHistory) -> None:
        super().__init__(store, f"{app}/schedule/")
        self._history = history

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
                    self._history.record_tick_finished(unquoted(name), run.tick, change.version)
