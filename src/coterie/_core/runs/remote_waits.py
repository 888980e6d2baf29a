"""The journal entry of a step that waits for a run of another app. An extension provides such steps."""

import re
from typing import NamedTuple
from urllib.parse import urlencode

import msgspec

from ..codec import record_decoder
from ..effects import StepRecord, read_record
from ..ports.store import Entry
from .client import Runs
from .state import RunRecord, encode
from .writer import RunWriter

REMOTE_SUFFIX = "-remote/"
"""The suffix of the entry's key. The slash excludes it from replay."""
END_SUFFIX = f"{REMOTE_SUFFIX}end"
"""The suffix of the key of a `RemoteEnd`."""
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


class RemoteEnd(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """What a step must remember about the end of its remote run, for its undo or for a retry."""

    step_key: str = ""
    """The idempotency key that the run has used, if it is a task."""
    retries: int | None = None
    """If the run has not succeeded, how often it had been retried by then."""
    needs_restart: bool = False
    """Whether continuing the run would repeat effects."""
    may_restart: bool = False
    """Whether an operator has agreed to that."""
    is_retrying: bool = False
    """Whether the request to continue the run may be on its way."""

    def to_record(self) -> StepRecord:
        """Return the entry for the step's journal."""
        return StepRecord("end of a remote run", detail=encode(self))


_read = record_decoder(RemoteWait, "the wait for a remote run")
_read_end = record_decoder(RemoteEnd, "the end of a remote run")


def end_in(entry: Entry | None) -> RemoteEnd:
    """Decode the entry at `END_SUFFIX`."""
    return RemoteEnd() if entry is None else _read_end(read_record(entry.value).detail)


async def store_end(writer: RunWriter, step_key: str, end: RemoteEnd) -> None:
    """Store the end of the remote run of the step whose journal key is `step_key`."""
    await writer.commit((await writer.journal.put(step_key + END_SUFFIX, end.to_record()),))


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
