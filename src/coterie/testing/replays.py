"""Exports workflow runs to a readable JSON file, and replays them against the current code.

`coterie runs export` writes these files, and tests replay them with `replay_workflows`.
"""

import base64
import json
from os import PathLike
from pathlib import Path
from typing import Any

import msgspec

from coterie._core.effects import StepRecord
from coterie._core.node import App
from coterie._core.replay.compatibility import replay
from coterie._core.runs.causes import Cause
from coterie._core.runs.client import Runs
from coterie._core.runs.history import read_history
from coterie._core.runs.journal import OnRetry, StepDetail, read_detail
from coterie._core.runs.state import RunOutcome, RunProgress, RunRecord, RunRequest, Status, encode
from coterie._core.tasks.workflow import declared_workflows
from coterie.errors import InvalidArgument, Outcome

_FORMAT = 2
"""The version of the file format."""
_PACKED = "$msgpack"
"""The only key of a JSON object that wraps a value that JSON cannot represent."""


class RecordedError(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The error with which a step or a run failed."""

    code: str
    message: str
    hint: str = ""
    outcome: Outcome
    detail: bytes = b""
    after_effect: bool = False
    preserved: bytes = b""
    """The type and the attributes with which the body receives the error."""


class ReplayedStep(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A recorded step, sleep, wait or undo."""

    position: str
    name: str
    at: float
    arguments: str = ""
    """The digest of a step's name, key and arguments, in hexadecimal digits."""
    result: Any = msgspec.UNSET
    error: RecordedError | None = None
    number: int = 0
    """The sequence number, which gives the order in which the workflow body received the records."""
    interrupted: bool = False
    until: float = 0.0
    """For a wait that is still pending, the time at which it times out."""
    delay_s: float = 0.0
    """For a timer, the delay that the workflow body requested."""
    on_retry: OnRetry | None = None
    """Whether a retry of the failed run executes the call again, or reuses its outcome."""
    is_skipped: bool = False
    """Whether a retry has taken the step back, so that it counts as never called."""


class RecordedRun(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A recorded run, with the arguments and step results that its body received."""

    run: str
    workflow: str
    status: Status
    began: float
    patches: tuple[str, ...] = ()
    arguments: Any
    steps: tuple[ReplayedStep, ...]
    error: RecordedError | None = None
    """The error that caused the run to be undone."""


class RecordedRuns(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a file of recorded runs."""

    coterie_runs: int = _FORMAT
    """The version of the format."""
    app: str
    runs: tuple[RecordedRun, ...]

    def to_json(self) -> str:
        """Return the file's content as JSON. The same runs always give the same output."""
        return msgspec.json.format(msgspec.json.encode(self), indent=2).decode()


async def record_run(runs: Runs, path: str) -> RecordedRun:
    """Return the data needed to replay a run; raise `NotFound` if the run does not exist."""
    run, records = await read_history(runs, path)
    return RecordedRun(
        run=path,
        workflow=run.workflow,
        status=run.status,
        began=run.progress.began,
        patches=run.request.patches,
        arguments=_readable(run.request.arguments),
        steps=tuple(_step(position, record) for position, record in records.items()),
        error=_error(run.outcome.cause),
    )


def _step(position: str, record: StepRecord) -> ReplayedStep:
    detail = read_detail(record.detail)
    result = msgspec.UNSET
    if record.result and detail.on_retry is not OnRetry.EXECUTE:  # That would be the step's archived journal.
        result = _readable(record.result)
    return ReplayedStep(
        position=position,
        name=record.name,
        at=detail.at,
        arguments=detail.arguments.hex(),
        result=result,
        error=_error(detail.cause),
        number=detail.number,
        interrupted=detail.interrupted,
        until=detail.until,
        delay_s=detail.delay_s,
        on_retry=detail.on_retry,
        is_skipped=detail.is_skipped,
    )


def _error(cause: Cause | None) -> RecordedError | None:
    if cause is None:
        return None
    # Omit the traceback: a replay does not need it, and it reveals file paths on the server.
    return RecordedError(**{name: getattr(cause, name) for name in RecordedError.__struct_fields__})


def _cause(error: RecordedError | None) -> Cause | None:
    return None if error is None else Cause(**msgspec.structs.asdict(error))


def _readable(encoded: bytes) -> Any:
    """Convert a MessagePack value to JSON data if it round-trips exactly, and otherwise wrap it in Base64."""
    try:
        value = msgspec.msgpack.decode(encoded)
        back = msgspec.json.decode(msgspec.json.encode(value))
        if encode(back) == encode(value) and not (isinstance(value, dict) and _PACKED in value):
            return value
    except msgspec.DecodeError, TypeError, ValueError, OverflowError, RecursionError:
        pass
    return {_PACKED: base64.b64encode(encoded).decode()}


def _encoded(value: object) -> bytes:
    """Reverse `_readable`: return the value as MessagePack."""
    if value is msgspec.UNSET:
        return b""
    if isinstance(value, dict) and _PACKED in value:
        return base64.b64decode(value[_PACKED])
    return encode(value)


def read_runs(app: App, file: str | PathLike[str]) -> tuple[RecordedRun, ...]:
    """Return the runs in a file; raise `InvalidArgument` if it has no runs or belongs to another app."""
    try:
        found = msgspec.convert(json.loads(Path(file).read_bytes()), RecordedRuns)
    except UnicodeDecodeError as error:
        raise InvalidArgument(f"{file} cannot be read: it is not UTF-8", hint="save it as UTF-8") from error
    except (ValueError, msgspec.DecodeError) as error:
        raise InvalidArgument(
            f"{file} does not contain recorded runs: {error}", hint="coterie runs export writes such files"
        ) from error
    if found.coterie_runs != _FORMAT:
        raise InvalidArgument(
            f"{file} was written by another version of Coterie", hint="export the runs again with this one"
        )
    if found.app != app.name:
        raise InvalidArgument(f"{file} has runs of the app {found.app!r}, not of {app.name!r}")
    if not found.runs:
        raise InvalidArgument(f"{file} has no runs to check", hint="export some that have ended")
    return found.runs


async def replay_run(app: App, run: RecordedRun) -> str:
    """Replay a run's body as far as it was recorded. Return why the code diverges, or "" if it does not."""
    id_ = run.run.partition("/")[2]
    records = {
        step.position: StepRecord(
            step.name,
            _encoded(step.result),
            encode(
                StepDetail(
                    step.at,
                    bytes.fromhex(step.arguments),
                    _cause(step.error),
                    number=step.number,
                    interrupted=step.interrupted,
                    until=step.until,
                    delay_s=step.delay_s,
                    on_retry=step.on_retry,
                    is_skipped=step.is_skipped,
                )
            ),
        )
        for step in run.steps
    }
    record = RunRecord(
        workflow=run.workflow,
        id=id_,
        status=run.status,
        request=RunRequest(
            arguments=_encoded(run.arguments), digest=b"", created=run.began, patches=run.patches
        ),
        progress=RunProgress(began=run.began),
        outcome=RunOutcome(cause=_cause(run.error)),
    )
    return replay(declared_workflows(app), app._errors, record, records).problem


async def replay_workflows(app: App, *files: str | PathLike[str]) -> None:
    """Replay recorded runs against the workflows of `app`, without executing any step.

        async def test_open_runs_survive_this_version() -> None:
            await replay_workflows(app, "tests/runs.json")

    `coterie runs export` writes the files. Each run is replayed as far as it was recorded. Raises
    `AssertionError`, which names each run that could not continue with this code, the step at which it
    diverged, and what was recorded there.
    """
    if not files:
        raise InvalidArgument("replay_workflows requires at least one file of recorded runs")
    problems = []
    for file in files:
        for run in read_runs(app, file):
            problem = await replay_run(app, run)
            if problem:
                problems.append(f"{run.run}: {problem}")
    if problems:
        raise AssertionError("these runs could not continue with this code:\n" + "\n".join(problems))
