"""The journal entry of a step that waits for a run of another app. An extension provides such steps."""

import re
from typing import NamedTuple
from urllib.parse import urlencode

from ..codec import record_decoder
from ..effects import StepRecord, read_record
from .client import Runs
from .state import RunRecord, encode
from .writer import RunWriter

REMOTE_SUFFIX = "-remote/"
"""The suffix of the entry's key. The slash excludes it from replay."""
_DESCRIPTION = re.compile(r"the run (?P<path>\S+) of the app '(?P<app>[^']+)'")


def describe_remote_run(app: str, path: str) -> str:
    """Name a run of another app. Journals have only this text, so `OtherApps` has to parse it."""
    return f"the run {path} of the app {app!r}"


class OtherApps(dict[str, str]):
    """The base URLs of the apps that this one calls, by name."""

    def link_to(self, description: str) -> str | None:
        """Return the page of a remote run in its app's console."""
        found = _DESCRIPTION.fullmatch(description)
        if found is None or found["app"] not in self:
            return None
        return f"{self[found['app']].rstrip('/')}/console/#runs?{urlencode({'run': found['path']})}"


class RemoteWait(NamedTuple):
    """Says that a step may have started a remote run. Times are in seconds since 1970."""

    run: str
    """Names the run and its app, for people."""
    began: float
    cancelled_at: float | None = None
    state: str = ""
    """Unused. Stored entries have a value at this place."""


_read = record_decoder(RemoteWait, "the wait for a remote run")


async def read_wait(writer: RunWriter, step_key: str) -> RemoteWait | None:
    """Return the entry of the step whose journal key is `step_key`, if it has one."""
    entry = await writer.get(step_key + REMOTE_SUFFIX)
    if entry is None:
        return None
    return _read(read_record(entry.value).detail)


async def store_wait(writer: RunWriter, step_key: str, wait: RemoteWait) -> None:
    """Store the entry of a step durably."""
    put = await writer.journal.put(step_key + REMOTE_SUFFIX, StepRecord("remote run", detail=encode(wait)))
    await writer.commit((put,))


async def delete_wait(writer: RunWriter, step_key: str) -> None:
    """Delete the entry of a step, because its run has certainly not started."""
    await writer.delete([step_key + REMOTE_SUFFIX])


async def describe_wait(runs: Runs, run: RunRecord, position: str) -> str | None:
    """Return the remote run that the step at `position` waits for, if there is one."""
    entry = await runs.store.get(
        runs.keys.journal(run.path, run.progress.generation) + position + REMOTE_SUFFIX
    )
    if entry is None:
        return None
    return _read(read_record(entry.value).detail).run
