"""Admin queries on one run: its story, its steps and its values."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, tzinfo
from typing import Any, NamedTuple

import msgspec

from coterie._core.codec import text_digest
from coterie._core.effects import StepRecord
from coterie._core.errors import InvalidArgument, NotFound
from coterie._core.kernel.runtime import Runtime
from coterie._core.replay.commands import Recorded, StepCall
from coterie._core.replay.compatibility import replay
from coterie._core.replay.definition import WorkflowDefinition
from coterie._core.runs.answers import read_answers
from coterie._core.runs.client import Runs
from coterie._core.runs.columns import visible_arguments
from coterie._core.runs.history import read_history
from coterie._core.runs.journal import TASK_STEP, UNDO, OnRetry, read_detail
from coterie._core.runs.output_log import last_items
from coterie._core.runs.state import RunRecord, Status, path_of
from coterie._core.tasks.block import definitions_of
from coterie._core.tasks.outputs import Output
from coterie._core.tasks.queries import Query
from coterie._core.tasks.signals import Signal
from coterie._core.tasks.steps import named_arguments
from coterie._core.telemetry.links import link_to_logs, link_to_trace
from coterie._core.telemetry.logs import redact
from coterie._core.telemetry.secrets import MASK, Secrets
from coterie._core.telemetry.tracing import ids_in

from .masking import masked
from .registry import query
from .run_advice import RunAction, actions_for, open_calls, undone_by_cancel
from .runs import RunSummary, backoff_note, notes_of, runs_of, summarize
from .text import moment_in, span
from .timeline import Inspection, TimelineStep, find_stopped_step, inspect_run, read_attempts
from .values import masked_json, plain_stored, shown

_MAX_OUTPUT = 8000
"""How many characters of an output are shown."""
_MAX_ITEMS = 2 * _MAX_OUTPUT
"""How many of the latest items are read to show what a run has written to its outputs."""
_MAX_STEP_VALUES = 2 * 1024 * 1024
"""How many characters the values of all steps may have in the answer of a node."""
_TOO_LARGE = '"(too large to show)"'


class RunDetail(RunSummary, frozen=True, kw_only=True):
    """A run with its steps."""

    story: str
    """The run's state, as a sentence whose subject is the run's name, such as "waits for a node." """
    choices: list[RunAction]
    retry_refusal: str | None
    """Why `retry` would refuse the run, and what to do instead."""
    see_run: str | None
    """The parent or the parked child on which the operator has to act instead, if any."""
    problem: str | None
    """Why this version of the application cannot continue the run."""
    traceback: str | None
    """The end of the traceback of the error that has stopped the run, or else of the last failed attempt."""
    would_undo: list[str]
    steps: list[TimelineStep]
    stopped_at: str | None
    """The position of the step at which the run has failed, is parked or is retrying."""
    logs_url: str | None
    """The link to the run's log lines, if the setting of that name is given."""
    trace_id: str | None
    trace_url: str | None
    """The link to the run's trace, if it has one and the setting of that name is given."""


class StepValues(msgspec.Struct, frozen=True):
    """The values of a step as JSON, or None if it has none. The result of a signal is its value."""

    arguments: str | None
    """By parameter name. They are not stored, so they are known only as far as the code still matches."""
    result: str | None


class RunValues(msgspec.Struct, frozen=True):
    """The values of a run as JSON. A value that is too large to show is None: see `values.shown`."""

    arguments: str | None
    result: str | None
    queries: str | None
    steps: dict[str, StepValues]
    """By `TimelineStep.position`."""


@query("runs show")
async def show_run(runtime: Runtime, run: str) -> RunDetail:
    """Return a run with its steps. This replays the body to find the next steps, but executes no step."""
    return await describe_run(runtime, run, UTC)


async def describe_run(runtime: Runtime, run: str, zone: tzinfo) -> RunDetail:
    """Like `show_run`, with the times of the story in `zone`."""
    runs = runs_of(runtime)
    try:
        inspected = await inspect_run(runs, run)
    except NotFound as error:
        if meant := await _path_meant(runs, run):
            error.hint = f"did you mean {meant}?"
        raise
    record = inspected.run
    await read_attempts(runs, inspected)
    summary = await summarize(runs, record, (await notes_of(runs, [record]))[record.path])
    advice = await actions_for(runs, inspected)
    stopped = find_stopped_step(inspected)
    trace_id = ids_in(record.request.context).trace_id or None
    return RunDetail(
        **msgspec.structs.asdict(summary),
        story=_story(inspected, summary, runs.clock.time(), zone),
        choices=advice.actions,
        retry_refusal=advice.retry_refusal,
        see_run=advice.see_run,
        problem=redact(inspected.replayed.problem) or None,
        traceback=_traceback(inspected),
        would_undo=undone_by_cancel(inspected),
        steps=inspected.steps,
        stopped_at=None if stopped is None else stopped.position,
        logs_url=_logs_url(runtime.config.logs_url, record, runs.clock.time()),
        trace_id=trace_id,
        trace_url=(trace_id and link_to_trace(runtime.config.trace_url, trace_id)) or None,
    )


@query("runs show")
async def run_revision(runtime: Runtime, run: str) -> str:
    """Return a revision string that changes whenever the run's record or the set of nodes changes.

    This is one read. The console repeats it, and replays the run only when it has changed.
    """
    runs = runs_of(runtime)
    stored = await runs.get(run)
    nodes = text_digest(" ".join(sorted(node.id for node in runs.nodes)))
    return f"{0 if stored is None else stored.version}-{nodes}"


async def _path_meant(runs: Runs, given: str) -> str | None:
    """Return an existing run whose id was given without its task, or with unquoted slashes."""
    for task in sorted({each.base for each in definitions_of(runs.runtime.app).values()}):
        with suppress(InvalidArgument):  # No run can have this id.
            path = path_of(task, given.removeprefix(f"{task}/"))
            if await runs.get(path) is not None:
                return path
    return None


def _logs_url(template: str, run: RunRecord, now: float) -> str | None:
    if not template:
        return None
    return link_to_logs(template, run.path, run.request.created, run.outcome.ended if run.has_ended else now)


def _traceback(inspected: Inspection) -> str | None:
    outcome = inspected.run.outcome
    candidates = [outcome.traceback, outcome.cause.traceback if outcome.cause else ""]
    candidates += [step.traceback or "" for step in inspected.steps if step.position in outcome.failed_calls]
    candidates += [attempt.traceback for each in inspected.delayed[:1] for attempt in each.failed_attempts]
    for step in reversed(inspected.steps):
        candidates.append(step.traceback or "")
        candidates += [attempt.traceback for attempt in step.failed_attempts]
    return next((redact(each) for each in candidates if each), None)


def _whereabouts(run: RunRecord, wakes: str) -> str:
    if run.status is Status.RUNNING:
        return f"is running on {run.ownership.node}"
    return f"sleeps until {wakes}"


def _story(inspected: Inspection, summary: RunSummary, now: float, zone: tzinfo) -> str:
    """Return a sentence about a run's state."""
    run, _, replayed, steps, _ = inspected
    delay = inspected.delay
    note = summary.note or ""
    caveat = f". {summary.caveat}" if summary.caveat else ""
    wakes = moment_in(zone, run.wait.wake_at)
    if summary.wait is not None:
        return note
    if run.status is Status.PARKED:
        return f"is parked, and needs an operator: {note}"
    if run.status is Status.DONE:
        return f"succeeded after {span(run.outcome.ended - run.request.created)}."
    if run.status is Status.RETRYING:
        return f"is retrying, with attempt {run.progress.attempts} at {wakes}: {note}"
    if run.has_ended and not run.outcome.error:
        ended = "has failed" if run.status is Status.FAILED else "was cancelled"
        undone = ", and its steps were undone" if any(each.state == "undone" for each in steps) else ""
        return f"{ended}{undone}: {note}{caveat}"
    if delay is not None:
        backoff = backoff_note(delay)
        state = note if note not in {"", backoff} else _whereabouts(run, wakes)
        return f"{state}. It {backoff}"
    if note:
        return note + caveat
    remote_run = next((step.remote_run for step in steps if step.state == "waits" and step.remote_run), None)
    if remote_run is not None:
        return f"waits for {remote_run}."
    if run.status is Status.SCHEDULED:
        return f"is scheduled for {wakes}, in {span(run.wait.wake_at - now)}."
    if run.status is Status.RUNNING:
        return f"is running on {run.ownership.node}: {open_calls(replayed)}"
    if run.status is Status.QUEUED:
        return "waits for a node."
    return f"sleeps until {wakes}, for another {span(run.wait.wake_at - now)}."


class _Values(NamedTuple):
    """The values of a run as plain data, and the secrets in all of them. Those of steps are by position."""

    arguments: object
    result: object
    step_arguments: dict[str, object]
    step_results: dict[str, object]
    secrets: Secrets


async def _read_values(runtime: Runtime, path: str) -> _Values:
    run, records = await read_history(runs_of(runtime), path)
    definitions = definitions_of(runtime.app)
    secrets = Secrets()
    # If the run's version is gone, another one may still tell which fields are secret.
    versions: list[WorkflowDefinition[..., Any]]
    versions = [each for each in definitions.values() if each.base == run.name]
    if run.workflow in definitions:
        versions = [definitions[run.workflow].of(run)]
    for each in versions:
        secrets.collect_stored(each.arguments, run.request.arguments)
        if run.status is Status.DONE:
            secrets.collect_stored(each.result, run.outcome.result)
    calls: dict[str, Recorded] = {}
    if replay(definitions, runtime.app._errors, run, records, calls=calls).problem:
        for codec in _known_codecs(versions, calls):
            secrets.collect_fields(codec)
    steps = {position: call for position, call in calls.items() if isinstance(call, StepCall)}
    return _Values(
        arguments=secrets.collect(visible_arguments(run.request.arguments)),
        result=plain_stored(run.outcome.result, None, secrets) if run.status is Status.DONE else None,
        step_arguments=_step_arguments(steps, records, secrets),
        step_results=_step_results(runtime, steps, records, secrets),
        secrets=secrets,
    )


async def shows_secrets(runtime: Runtime, path: str, plain: object) -> bool:
    """Return whether plain data about a run contains something that the run's page would mask."""
    secrets = (await _read_values(runtime, path)).secrets
    return repr(masked(plain, secrets)).count(MASK) > repr(plain).count(MASK)


def _known_codecs(versions: list[WorkflowDefinition[..., Any]], calls: Mapping[str, Recorded]) -> set[object]:
    codecs: set[object] = {call.result for call in calls.values() if isinstance(call, StepCall)}
    return codecs | {each.arguments for each in versions} | {each.result for each in versions}


@query("runs show", data=True)
async def run_values(runtime: Runtime, run: str) -> RunValues:
    """Return the arguments of a run, its result, its answers to queries, and the values of its steps."""
    values = await _read_values(runtime, run)
    codecs = {name: each._codec for name, each in runtime.app.declared(Query).items()}
    stored = await read_answers(runs_of(runtime), run)
    answers = {name: plain_stored(each, codecs.get(name), values.secrets) for name, each in stored.items()}
    return RunValues(
        arguments=shown(runtime, masked_json(values.arguments, values.secrets)),
        result=shown(runtime, masked_json(values.result, values.secrets)),
        queries=shown(runtime, masked_json(answers, values.secrets)),
        steps=_step_values(runtime, values),
    )


def _step_values(runtime: Runtime, values: _Values) -> dict[str, StepValues]:
    _, _, arguments, results, secrets = values
    room = _MAX_STEP_VALUES

    def text_of(by_position: Mapping[str, object], position: str) -> str | None:
        nonlocal room
        if position not in by_position:
            return None
        text = shown(runtime, masked_json(by_position[position], secrets))
        if text is None or (runtime.node and len(text) > room):
            return _TOO_LARGE
        room -= len(text)
        return text

    latest_first = reversed(list(results | arguments))
    return {each: StepValues(text_of(arguments, each), text_of(results, each)) for each in latest_first}


def _step_arguments(
    steps: Mapping[str, StepCall], records: Mapping[str, StepRecord], secrets: Secrets
) -> dict[str, object]:
    arguments = {}
    for position, call in steps.items():
        arguments[position] = secrets.collect(named_arguments(call.function, call.arguments.read()))
        if call.undo is not None and position + UNDO in records:
            arguments[position + UNDO] = secrets.collect(
                named_arguments(call.undo, call.undo_arguments.read())
            )
    return arguments


def _step_results(
    runtime: Runtime, steps: Mapping[str, StepCall], records: Mapping[str, StepRecord], secrets: Secrets
) -> dict[str, object]:
    # If the code has changed, a step of the same name may still tell the type of a result.
    codecs: dict[str, object] = {call.name: call.result for call in steps.values()}
    codecs |= {f"signal {name}": signal._codec for name, signal in runtime.app.declared(Signal).items()}
    results = {}
    for position, record in records.items():
        detail = read_detail(record.detail)
        # A call that has failed holds an archive in place of its result, and a task's result is the run's.
        if not record.result or detail.cause or detail.on_retry is OnRetry.EXECUTE or position == TASK_STEP:
            continue
        codec = steps[position].result if position in steps else codecs.get(record.name)
        results[position] = plain_stored(record.result, codec, secrets)
    return results


@query("runs show", data=True)
async def run_output(runtime: Runtime, run: str) -> dict[str, str]:
    """Return the tail of each output of a run, without retracted items. Non-strings are shown as JSON."""
    outputs: dict[str, list[tuple[str, bytes]]] = {}
    for item in await last_items(runs_of(runtime), run, _MAX_ITEMS):
        kept = outputs.setdefault(item.output, [])
        if item.value is None:
            kept[:] = [each for each in kept if each[0] != item.step]
        else:
            kept.append((item.step, item.value))
    codecs = {name: output._codec for name, output in runtime.app.declared(Output).items()}
    return {
        name: _output_text([each for _, each in kept], codecs.get(name)) for name, kept in outputs.items()
    }


def _output_text(encoded: list[bytes], codec: object) -> str:
    parts = []
    for item in encoded[-_MAX_OUTPUT:]:
        secrets = Secrets()
        value = plain_stored(item, codec, secrets)
        if isinstance(value, str):
            parts.append(str(masked(value, secrets)))
        else:
            parts.append(masked_json(value, secrets) + "\n")
    text = "".join(parts)
    if max(len(text), len(encoded)) > _MAX_OUTPUT:
        return "…" + text[-_MAX_OUTPUT:]
    return text
