"""Admin queries on workflow runs: counts, what each run is waiting for, and an operator's options."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from coterie._core.effects import TRIES, read_tries
from coterie._core.errors import Conflict, CoterieError, NotFound
from coterie._core.kernel.runtime import Runtime
from coterie._core.replay.compatibility import Replayed, replay
from coterie._core.runs.answers import read_answers
from coterie._core.runs.client import Runs, StillEnding
from coterie._core.runs.columns import visible_arguments
from coterie._core.runs.delays import Delay, read_delay
from coterie._core.runs.history import last_step_at, read_history
from coterie._core.runs.journal import read_detail, read_journal
from coterie._core.runs.output_log import last_items
from coterie._core.runs.payloads import blob_prefix
from coterie._core.runs.queues import Queue
from coterie._core.runs.search import find_runs, waiting_since
from coterie._core.runs.state import FOREVER_S, RunRecord, Status
from coterie._core.runs.storage import Filter
from coterie._core.tasks.batch import progress_of, read_batch
from coterie._core.tasks.block import definitions_of
from coterie._core.tasks.recovery import check_retry
from coterie._core.tasks.signals import Signal
from coterie._core.tasks.task import Task
from coterie._core.telemetry.logs import redact

from .registry import Cli, Columns, query
from .text import moment, span
from .timeline import TimelineStep, steps_of
from .values import CliLimit, Limit, shown

__all__ = [
    "Attributes",
    "Paths",
    "RunDetail",
    "RunList",
    "RunSummary",
    "RunValues",
    "Statuses",
    "WithArguments",
    "WorkflowName",
    "list_runs",
    "notes_of",
    "run_counts",
    "run_output",
    "run_values",
    "runs_of",
    "show_run",
]

_SLOW_S = 60.0
"""A running run gets a note if none of its steps has finished for this long."""
_CONCURRENCY = 50
_BAR_WIDTH = 20
_MAX_COUNTED = 1000
_MAX_WAITING = 10_000
_MAX_OUTPUT = 8000
"""How many characters of an output are shown."""
_MAX_ITEMS = 2 * _MAX_OUTPUT
"""How many of the latest items are read for that, from all outputs of the run together."""
_MAX_ENTRIES = 50
"""The most journal entries to read for one row of a run list."""
_MAX_ARGUMENTS = 200
"""How many characters of a run's arguments a row shows."""


Paths = Annotated[tuple[str, ...], Cli(metavar="RUN")]
Statuses = Annotated[tuple[Status, ...], Cli("--status", help="Only runs with this status; can be repeated.")]
WorkflowName = Annotated[
    str, Cli(metavar="NAME", help="Only runs of this task or workflow, or of a version: checkout@1.")
]
Attributes = Annotated[
    dict[str, str] | None,
    Cli("--with", help="Only runs that were started with this attribute; can be repeated."),
]
WithArguments = Annotated[bool, Cli("--arguments", help="Show what each run was started with.")]


class RunCounts(msgspec.Struct, frozen=True):
    """How many runs have each status, up to `limit`, and the workflows and signals that the app declares."""

    counts: dict[Status, int]
    limit: int
    workflows: dict[str, dict[Status, int]]
    """The breakdown of `counts` by workflow."""
    signals: list[str]


class RunSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A run such as `checkout/order-7`. Times are in seconds since 1970."""

    run: str
    workflow: str
    version: int
    status: Status
    node: str | None
    started: float
    due: float | None
    """When a scheduled, retrying or waiting run is queued."""
    ended: float | None
    took_s: float | None
    """The time from when a node picked up the run until the run finished, or until now."""
    attempts: int | None
    """The most attempts of any step. None if the run has not started, is parked, or has a long journal."""
    turn: int
    attributes: dict[str, str]
    queue: str | None
    signals: tuple[str, ...]
    note: str | None
    """What the run is waiting for, or why it stopped."""
    arguments: str | None = None
    """The start of the run's arguments, if they were requested and are not withheld."""


class RunList(msgspec.Struct, frozen=True):
    """The first runs that match a filter."""

    runs: list[RunSummary]
    more: bool


class QueueSummary(msgspec.Struct):
    """A queue's limits, and the numbers of runs that wait for a slot or hold one."""

    queue: str
    waiting: int
    more: bool
    """Whether `waiting` and `oldest_s` may be higher, because the queue is too long to be read."""
    oldest_s: float | None
    running: int | None = None
    concurrency: int | None = None
    per_key: int | None = None
    per_node: int | None = None
    starts_per_s: float | None = None


class BatchSummary(msgspec.Struct, frozen=True):
    """How many inputs of a `map` have a result, and how many have failed."""

    batch: str
    started: float
    state: str
    """`being stored`, `running`, `done` or `cancelled`."""
    done: int
    failed: int
    inputs: int
    progress: str
    """A progress bar to print in a terminal."""


class RunAction(msgspec.Struct, frozen=True):
    """An action that an operator can take on a run: `retry`, `fork`, `cancel`, `terminate` or `signal`."""

    action: str
    effect: str
    signal: str = ""


class RunDetail(RunSummary, frozen=True, kw_only=True):
    """A run with its steps."""

    story: str
    """The run's state, as a sentence whose subject is the run's name, such as "waits for a node." """
    choices: list[RunAction]
    retry_refusal: str | None
    """Why `retry` would refuse the run, and what to do instead."""
    problem: str | None
    """Why this version of the application cannot continue the run."""
    traceback: str | None
    """The end of the traceback of the error that failed the run, or else of the last failed step."""
    would_undo: list[str]
    steps: list[TimelineStep]


class RunValues(msgspec.Struct, frozen=True):
    """The values of a run as JSON. A value that is too large to show is None: see `values.shown`."""

    arguments: str | None
    result: str | None
    queries: str | None


def runs_of(runtime: Runtime) -> Runs:
    """Return the runs of the app, or raise `NotFound` if it has no workflows."""
    if not definitions_of(runtime.app):
        raise NotFound(
            f"the app {runtime.app.name!r} declares no tasks or workflows",
            hint="@app.task or @app.workflow declares one",
        )
    return runtime.bindings[Runs]


@query("workflows list")
async def run_counts(runtime: Runtime) -> RunCounts:
    """Count the runs by status. Counting stops at 1,000 runs for each status."""
    names = sorted({each.base for each in definitions_of(runtime.app).values()})
    found = {each: await runs_of(runtime).storage.count(each, limit=_MAX_COUNTED) for each in Status if names}
    counts = {each: found[each].total() if names else 0 for each in Status}
    shares = {name: {each: found[each][name] for each in Status} for name in names}
    return RunCounts(counts, _MAX_COUNTED, shares, sorted(runtime.app.declared(Signal)))


@query("workflows list", data_if="with_arguments")
async def list_runs(
    runtime: Runtime,
    *,
    statuses: Statuses = (),
    workflow: WorkflowName = "",
    attributes: Attributes = None,
    search: str = "",
    queue: str = "",
    with_arguments: WithArguments = False,
    limit: Limit = 100,
) -> RunList:
    """Return the matching runs. Without `statuses`, return unfinished runs, parked runs first."""
    if not definitions_of(runtime.app):
        return RunList([], more=False)
    runs, statuses = runs_of(runtime), statuses or Filter().statuses
    wanted = Filter(
        statuses=statuses, workflow=workflow, attributes=attributes or {}, search=search, queue=queue
    )
    records = await find_runs(runs, wanted, limit=limit + 1)
    notes, rows = await notes_of(runs, records[:limit]), list[RunSummary]()
    for first in range(0, len(notes), _CONCURRENCY):
        part = records[first : min(first + _CONCURRENCY, limit)]
        rows += await asyncio.gather(
            *(_summary(runs, each, notes[each.path], with_arguments) for each in part)
        )
    return RunList(rows, len(records) > limit)


@query(
    "workflows queues",
    table=Columns(
        "queue waiting more oldest_s running concurrency per_key per_node starts_per_s",
        "The app declares no tasks or workflows.",
    ),
    json="queues",
)
async def queues(runtime: Runtime) -> list[QueueSummary]:
    """Show the queues: how many runs wait in each, how long the oldest has waited, and how many are running.

    `(none)` stands for the runs that wait only for a node. At most 10,000 runs of each queue are read.

    Examples:
        coterie workflows queues shop:app
    """
    found, declared = [], definitions_of(runtime.app).values()
    for queue in runtime.app.declared(Queue).values():
        runs = runs_of(runtime)
        summary = await _backlog(runs, queue.name)
        summary.running = len(await runs.storage.slots(queue.name))
        summary.concurrency = queue.concurrency
        summary.per_key = queue.per_key
        summary.per_node = queue.per_node
        summary.starts_per_s = None if queue.rate is None else queue.rate.rate
        found.append(summary)
    if any(each.queue is None for each in declared):
        found.append(await _backlog(runs_of(runtime), ""))
    return found


@query(
    "workflows batches",
    table=Columns("batch started state done failed inputs progress", "No task was mapped over inputs."),
    json="batches",
)
async def batches(runtime: Runtime, *, limit: CliLimit = 20) -> list[BatchSummary]:
    """Show the progress of `task.map` batches, the latest first. At most 10,000 batches are read.

    Examples:
        coterie workflows batches shop:app
    """
    if not definitions_of(runtime.app):
        return []
    runs, found = runs_of(runtime), list[BatchSummary]()
    entries = (await runs.store.scan(runs.keys.batches, limit=_MAX_WAITING)).entries
    records = {each.key.removeprefix(runs.keys.batches): read_batch(each.value) for each in entries}
    for path, record in sorted(records.items(), key=lambda each: -each[1].created)[:limit]:
        done, failed, total = msgspec.structs.astuple(await progress_of(runs, path, record))
        state = "done" if done + failed == total else "running" if record.is_whole else "being stored"
        state = "cancelled" if record.is_cancelled else state
        bar = ("█" * (_BAR_WIDTH * (done + failed) // max(1, record.inputs))).ljust(_BAR_WIDTH, "░")
        found.append(BatchSummary(path, record.created, state, done, failed, record.inputs, bar))
    return found


async def _backlog(runs: Runs, queue: str) -> QueueSummary:
    since = await waiting_since(runs, queue, _MAX_WAITING)
    oldest_s = max(0.0, runs.clock.time() - min(since)) if since else None
    return QueueSummary(queue or "(none)", len(since), len(since) >= _MAX_WAITING, oldest_s)


@query("workflows show")
async def show_run(runtime: Runtime, run: str) -> RunDetail:
    """Return a run with its steps. This replays the body to find the next steps, but executes no step."""
    runs, app = runs_of(runtime), runtime.app
    record, records = await read_history(runs, run)
    now = runs.clock.time()
    replayed = replay(definitions_of(app), app.errors, record, records)
    note = (await notes_of(runs, [record]))[record.path]
    steps = steps_of(record, records, replayed, now)
    delay = await read_delay(runs, record)
    refusal = await _retry_refusal(runs, record)
    causes = [record.outcome.cause, *(read_detail(each.detail).cause for each in reversed(records.values()))]
    return RunDetail(
        **msgspec.structs.asdict(await _summary(runs, record, note)),
        story=_story(record, note, replayed, steps, delay=delay, now=now),
        choices=_choices(runs, record, replayed, delay, can_retry=refusal is None),
        retry_refusal=refusal,
        problem=redact(replayed.problem) or None,
        traceback=next((redact(each.traceback) for each in causes if each and each.traceback), None),
        would_undo=list(replayed.undo),
        steps=steps,
    )


@query("workflows show", data=True)
async def run_values(runtime: Runtime, run: str) -> RunValues:
    """Return the arguments of a run, its result, and its answers to queries."""
    runs = runs_of(runtime)
    record, _ = await read_history(runs, run)
    queries = {name: _plain(value) for name, value in (await read_answers(runs, run)).items()}
    values = (
        _plain_arguments(record.request.arguments),
        _plain(record.outcome.result) if record.status is Status.DONE else None,
        queries,
    )
    return RunValues(*(shown(runs.runtime, _json(each)) for each in values))


@query("workflows show", data=True)
async def run_output(runtime: Runtime, run: str) -> dict[str, str]:
    """Return the tail of each output of a run, without retracted items. Non-strings are shown as JSON."""
    outputs: dict[str, list[tuple[str, bytes]]] = {}
    for item in await last_items(runs_of(runtime), run, _MAX_ITEMS):
        kept = outputs.setdefault(item.output, [])
        if item.value is None:
            kept[:] = [each for each in kept if each[0] != item.step]
        else:
            kept.append((item.step, item.value))
    return {name: _output_text([value for _, value in kept]) for name, kept in outputs.items()}


def _output_text(encoded: list[bytes]) -> str:
    values = map(_plain, encoded[-_MAX_OUTPUT:])
    text = "".join(each if isinstance(each, str) else _json(each) + "\n" for each in values)
    return "…" * (max(len(text), len(encoded)) > _MAX_OUTPUT) + text[-_MAX_OUTPUT:]


def _arguments(runs: Runs, run: RunRecord) -> str | None:
    """Return the arguments of a run as they are written in a call, unless they are large or withheld."""
    if (given := _try_decode(runs, run.request.arguments)) is None:
        return None
    text = redact(", ".join(f"{name}={_json(value)}" for name, value in _plain_arguments(given).items()))
    return shown(runs.runtime, text[:_MAX_ARGUMENTS] + "…" * (len(text) > _MAX_ARGUMENTS))


async def _attempts(runs: Runs, run: RunRecord) -> int | None:
    # A step's attempt count is reset when the step gives up.
    if not run.progress.began or run.status is Status.PARKED:
        return None
    most, kept = run.progress.attempts, [run.progress.journal] if run.progress.journal else []
    if not run.has_ended:
        prefix = runs.keys.journal(run.path, run.progress.generation)
        if (page := await runs.store.scan(prefix, limit=_MAX_ENTRIES)).more:
            return None
        for entry in page.entries:
            _, slash, within = entry.key[len(prefix) :].partition("/")
            if not slash:
                kept.append(entry.value)
            elif within == TRIES:
                most = max(most, read_tries(entry.value).failures + 1)
    for each in kept:
        if (records := _try_decode(runs, each)) is None:
            return None
        most = max(
            [most, *(read_detail(record.detail).attempts for record in read_journal(records).values())]
        )
    return most


def _try_decode(runs: Runs, kept: bytes) -> bytes | None:
    """Decode a stored value of a run, or return None if it is large or its encryption key is missing.

    A list of runs must not fail because of one such value.
    """
    with suppress(CoterieError):
        return None if blob_prefix(kept) else runs.payload_hook.decode(kept)
    return None


def _wake_time(run: RunRecord) -> float | None:
    has_no_timeout = run.wait.wake_at > run.request.created + FOREVER_S / 2
    if not run.wait.wake_at or has_no_timeout:
        return None
    return run.wait.wake_at


async def _summary(runs: Runs, run: RunRecord, note: str, with_arguments: bool = False) -> RunSummary:
    return RunSummary(
        run=run.path,
        workflow=run.workflow.partition("@")[0],
        version=run.version,
        status=run.status,
        node=run.ownership.node or None,
        started=run.request.created,
        due=_wake_time(run),
        ended=run.outcome.ended or None,
        took_s=max(0.0, (run.outcome.ended or runs.clock.time()) - run.progress.began)
        if run.progress.began
        else None,
        attempts=await _attempts(runs, run),
        turn=run.progress.generation,
        attributes=dict(run.request.attributes),
        queue=run.routing.queue or None,
        signals=run.wait.signals,
        note=note or None,
        arguments=_arguments(runs, run) if with_arguments else None,
    )


async def notes_of(runs: Runs, records: list[RunRecord]) -> dict[str, str]:
    """Return a note for each run that says what the run is waiting for, or why it stopped."""
    notes = {run.path: _note(runs, run) for run in records}
    now = runs.clock.time()
    slow = [run for run in records if run.status is Status.RUNNING and now - run.progress.began > _SLOW_S]
    for first in range(0, len(slow), _CONCURRENCY):
        part = slow[first : first + _CONCURRENCY]
        ended = await asyncio.gather(*(last_step_at(runs, run) for run in part))
        for run, at in zip(part, ended, strict=True):
            if now - at > _SLOW_S and not notes[run.path]:
                notes[run.path] = f"no step has ended for {span(now - at)}"
    return notes


def _note(runs: Runs, run: RunRecord) -> str:
    if run.outcome.error:
        return redact(run.outcome.error)
    if not run.has_ended and runs.nodes and all(run.workflow not in node.workflows for node in runs.nodes):
        return f"waits for a node with {run.title}: deploy that version, or terminate the run"
    if run.status is Status.QUEUED and run.needs_slot and run.routing.queue not in runs.queues:
        return (
            f"waits in the queue {run.routing.queue!r}, which is not declared: declare it, or cancel the run"
        )
    if run.outcome.cause is not None:
        told = redact(str(run.outcome.cause))
        return told if run.has_ended else f"is being undone: {told}"
    if run.has_ended:
        return run.outcome.describe_unread()
    if run.status is Status.RUNNING:
        is_gone = all(node.id != run.ownership.owner for node in runs.nodes)
        return f"its node {run.ownership.node} is gone: another will take over" if is_gone else ""
    if run.status is Status.QUEUED and run.needs_slot:
        return f"waits for a slot in the queue {run.routing.queue!r}"
    if run.wait.signals:
        return f"waits for the signal {' or '.join(map(repr, run.wait.signals))}"
    return ""


def _story(
    run: RunRecord,
    note: str,
    replayed: Replayed,
    steps: list[TimelineStep],
    *,
    delay: Delay | None,
    now: float,
) -> str:
    """Return a sentence about a run's state."""
    if run.status is Status.PARKED:
        return f"is parked, and waits for you: {note}"
    if run.status is Status.DONE:
        return f"succeeded after {span(run.outcome.ended - run.request.created)}."
    if run.status is Status.RETRYING:
        return f"is retrying, with attempt {run.progress.attempts} at {moment(run.wait.wake_at)}: {note}"
    if run.has_ended and not run.outcome.error:
        ended = "has failed" if run.status is Status.FAILED else "was cancelled"
        undone = ", and its steps were undone" if any(each.state == "undone" for each in steps) else ""
        return f"{ended}{undone}: {note}"
    if delay is not None:
        state = note or f"is running on {run.ownership.node}"
        return f"{state}. It waits at attempt {delay.attempt}, because {redact(delay.reason)}"
    if note:
        return note
    if run.status is Status.SCHEDULED:
        return f"is scheduled for {moment(run.wait.wake_at)}, in {span(run.wait.wake_at - now)}."
    if run.status is Status.RUNNING:
        return f"is running on {run.ownership.node}: {_open_calls(replayed)}"
    if run.status is Status.QUEUED:
        return "waits for a node."
    return f"sleeps until {moment(run.wait.wake_at)}, for another {span(run.wait.wake_at - now)}."


def _open_calls(replayed: Replayed) -> str:
    return ", ".join(name for _, name in replayed.open)


async def _retry_refusal(runs: Runs, run: RunRecord) -> str | None:
    """Return why `retry` would refuse a run that has ended, or None if it would not."""
    if run.status not in {Status.FAILED, Status.CANCELLED}:
        return None
    try:
        await check_retry(runs, run.path)
    except StillEnding:  # This passes in a moment, so it is no reason to fork.
        return None
    except Conflict as error:
        return redact(f"{error.message}; {error.hint}")
    return None


def _choices(
    runs: Runs, run: RunRecord, replayed: Replayed, delay: Delay | None, *, can_retry: bool
) -> list[RunAction]:
    """Return the actions that an operator can take, the recommended one first."""
    if not can_retry:
        if run.request.chunk is not None:  # A chunk of a batch cannot be forked either.
            return []
        return [RunAction("fork", "start a new run from the beginning, which repeats all effects")]
    if run.status is Status.FAILED:
        return [_retry_action(runs, run, "fix the cause, then retry it")]
    if run.status is Status.PARKED:
        return _choices_if_parked(runs, run, replayed)
    choices = []
    if run.status is Status.RETRYING or (delay is not None and delay.is_backoff):
        choices.append(_retry_action(runs, run, "make the next attempt now"))
    is_listening = run.wait.signals or run.status in {Status.RUNNING, Status.QUEUED}
    if is_listening and run.outcome.cause is None and not run.outcome.error:
        signals = [name.removeprefix("signal ") for _, name in replayed.open if name.startswith("signal ")]
        choices += [RunAction("signal", f"send it the signal {name!r}, in JSON", name) for name in signals]
    return choices


def _choices_if_parked(runs: Runs, run: RunRecord, replayed: Replayed) -> list[RunAction]:
    effect = "fix the cause, then retry it"
    if run.outcome.cause and replayed.undo:
        effect += f" at undo {replayed.undo[0]}"
    elif replayed.open:
        effect += f" at {_open_calls(replayed)}"
    retry = _retry_action(runs, run, effect)
    if run.outcome.cause or run.progress.pivot:
        return [retry, RunAction("terminate", "give up, and undo nothing more")]
    if replayed.undo:
        return [retry, RunAction("cancel", f"undo {', '.join(replayed.undo)}")]
    return [retry, RunAction("cancel", "end it; there is nothing to undo")]


def _retry_action(runs: Runs, run: RunRecord, effect: str) -> RunAction:
    """Return the action `retry`, with a warning if the run may be a task without a journal."""
    definition = definitions_of(runs.runtime.app).get(run.workflow)
    # A web process need not have imported every task.
    if definition is None or (isinstance(definition, Task) and definition.repeatable):
        effect += "; a repeatable or plain Celery task repeats its effects"
    return RunAction("retry", effect)


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()


def _plain_arguments(encoded: bytes) -> Any:
    return msgspec.to_builtins(visible_arguments(encoded), str_keys=True)


def _plain(encoded: bytes) -> Any:
    return msgspec.to_builtins(msgspec.msgpack.decode(encoded), str_keys=True)
