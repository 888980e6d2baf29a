"""Bounds the history of a workflow, which every replay reads in full, and finds the runs near that bound."""

from contextlib import suppress
from typing import NamedTuple

from ..codec import record_decoder
from ..errors import LeaseLost
from ..ports.store import Put
from .client import Runs
from .exceptions import MustPark
from .search import read_runs
from .state import encode
from .writer import RunWriter

_WARNING_SHARE = 0.5
_MAX_LISTED = 1000


class LongHistory(NamedTuple):
    """The note that a run has used much of its limit. It expires, like the record of a finished run."""

    path: str
    generation: int
    created: float


_read = record_decoder(LongHistory, "the note of a long history")


class HistoryLimit:
    """The limit for one generation of a run."""

    def __init__(self, writer: RunWriter) -> None:
        self._writer = writer
        self._config = writer.runs.runtime.config
        self._has_warned = False

    def share_of(self, calls: int, size: int) -> float:
        """Return how much of the limit that many calls take, with results of `size` bytes."""
        if not self._writer.run.request.has_history_limit:
            return 0.0
        return max(calls / self._config.history_records, size / (self._config.history_mb << 20))

    async def admit(self, calls: int, size: int) -> None:
        """Raise `MustPark` unless the history has room for that many calls, and results of `size` bytes."""
        config = self._config
        share = self.share_of(calls, size)
        if share > 1:
            setting, limit = "history_mb", f"{config.history_mb:,} MiB"
            if calls > config.history_records:
                setting, limit = "history_records", f"{config.history_records:,} records"
            raise MustPark(
                f"the history has reached its limit of {limit}. Raise the setting {setting} and retry the "
                "run, and let the workflow call continue_as_new earlier"
            )
        if share >= _WARNING_SHARE and not self._has_warned:
            await self._warn()

    async def _warn(self) -> None:
        writer = self._writer
        runs, run = writer.runs, writer.run
        note = encode(LongHistory(run.path, run.progress.generation, run.request.created))
        with suppress(LeaseLost):
            lease = await writer.retry_outages(runs.retention.lease)
            await writer.commit((Put(runs.keys.long_histories + run.path, note, lease),))
            self._has_warned = True
        if not self._has_warned:
            runs.retention.forget()


async def long_histories(runs: Runs) -> list[str]:
    """Return the paths of open runs that have used half of their limit."""
    page = await runs.store.scan(runs.keys.long_histories, limit=_MAX_LISTED)
    notes = {_read(entry.value) for entry in page.entries}
    found = await read_runs(runs, sorted(note.path for note in notes))
    return [
        path
        for path, run in found.items()
        if not run.is_settled and LongHistory(path, run.progress.generation, run.request.created) in notes
    ]
