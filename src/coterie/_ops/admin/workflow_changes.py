"""Admin actions on workflow runs, which are either named or selected by a filter."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Annotated, Any, TypeVar

import msgspec

from coterie._core.errors import Conflict, CoterieError, InvalidArgument, NotFound, Overloaded, most_similar
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.client import Runs
from coterie._core.runs.control import cancel, terminate
from coterie._core.runs.fork import fork
from coterie._core.runs.mailbox import send_signal
from coterie._core.runs.search import find_runs, runs_in_pages
from coterie._core.runs.state import PENDING, RunRecord, Status
from coterie._core.runs.storage import Filter
from coterie._core.tasks.recovery import retry
from coterie._core.tasks.signals import Signal
from coterie._core.tasks.updates import Update

from .registry import PROGRESS, Cli, action
from .text import counted
from .values import Json
from .workflows import Attributes, Paths, Statuses, WorkflowName, runs_of

__all__ = [
    "Changed",
    "cancel_runs",
    "fork_runs",
    "retry_runs",
    "signal_runs",
    "terminate_runs",
]

F = TypeVar("F", bound=Callable[..., Awaitable[Any]])
_All = Annotated[bool, Cli(help="All runs that the command applies to.")]

_CONCURRENCY = 50
_MAX_COUNTED = 1000
"""The most runs to count for a confirmation prompt."""
_OPEN = Filter().statuses
_REFUSALS = (Conflict, InvalidArgument, NotFound, Overloaded)
"""The errors that concern a single run, and so do not abort the whole action."""


@dataclass(frozen=True)
class RunChange:
    """The change that a command applies to each run."""

    verb: str
    """A description of the change, for the confirmation prompt."""
    statuses: tuple[Status, ...]
    """The statuses that a filter selects by default."""
    may: Callable[[RunRecord], bool]
    """Returns whether the change applies to a run that the filter has found."""
    act: Callable[[Runs, str], Awaitable[str]]
    """Changes a run; returns the name of the run to report, or an empty string if nothing has changed."""


class Refusal(msgspec.Struct, frozen=True):
    """The error that prevented a run from being changed."""

    code: str
    message: str
    hint: str | None
    outcome: str


class Changed(msgspec.Struct, frozen=True):
    """The runs that were changed, those that needed no change, and those that could not be changed."""

    changed: list[str]
    left: list[str]
    refused: dict[str, Refusal]

    def __str__(self) -> str:
        text = counted(len(self.changed), "run") + (f"; {len(self.left):,} unchanged" if self.left else "")
        if self.refused:
            text += f"; {len(self.refused):,} refused: {next(iter(self.refused.values())).message}"
        return text


def _path_if_changed(act: Callable[[Runs, str], Awaitable[bool]]) -> Callable[[Runs, str], Awaitable[str]]:
    async def acted(runs: Runs, path: str) -> str:
        return path if await act(runs, path) else ""

    return acted


_CANCEL = RunChange(
    "cancel them: what they have done is undone",
    _OPEN,
    lambda run: not run.has_ended and run.outcome.cause is None,
    _path_if_changed(cancel),
)
_TERMINATE = RunChange(
    "terminate them, and undo nothing",
    (Status.PARKED,),
    lambda run: not run.has_ended,
    _path_if_changed(terminate),
)


def _retrying(*, restart: bool, accept_changes: bool) -> RunChange:
    """Return the change that retries runs."""
    verb = "continue them where they stopped. Repeatable code and plain Celery tasks repeat their effects"
    if restart:
        verb = "restart their unfinished steps, which repeats the effects of those steps"
    statuses: tuple[Status, ...] = (Status.RETRYING, Status.PARKED, Status.FAILED)
    if accept_changes:  # A run that has a removed field waits for a node that knows it.
        statuses = (*PENDING, Status.PARKED, Status.FAILED)
    act = partial(retry, restart=restart, accept_changes=accept_changes)
    return RunChange(verb, statuses, lambda run: run.status is not Status.DONE, _path_if_changed(act))


def _forking(step: str, id_: str, paths: Paths) -> RunChange:
    """Return the change that forks runs at a step."""
    if id_ and len(paths) != 1:
        raise InvalidArgument("--id is for one run", hint="leave it out: each new run gets an id of its own")

    async def act(runs: Runs, path: str) -> str:
        run = await runs.read(path)
        return await fork(runs, path, step, id_ or f"{run.id}.{step or 'fork'}")

    verb = "start a new run for each, from the beginning, which repeats all effects"
    if step:
        verb = f"start a new run for each, which begins with what was done before {step!r}"
    return RunChange(
        verb,
        (Status.PARKED, Status.FAILED),
        lambda _run: True,
        act,
    )


def _signalling(app: Declarations, name: str, value: str) -> RunChange:
    """Return the change that sends a signal to runs. `value` is the signal's value in JSON."""
    signals = app.declared(Signal)
    declared = signals.get(name)
    if declared is None:
        near = most_similar(name, signals)
        there = f"did you mean {near}?" if near else f"there are: {', '.join(signals) or 'none'}"
        raise NotFound(f"the app {app.name!r} declares no signal {name!r}", hint=there)
    if isinstance(declared, Update):
        raise InvalidArgument(f"{name!r} has an answer", hint="send it from code: `await run.update(...)`")
    message = declared.message(declared.codec.decode_json(value))

    async def act(runs: Runs, path: str) -> str:
        await send_signal(runs, path, message)
        return path

    return RunChange(
        f"send them the signal {name!r}",
        (Status.WAITING,),
        lambda run: not run.has_ended and (run.status not in PENDING or name in run.wait.signals),
        act,
    )


def _selection(
    change: RunChange,
    paths: Sequence[str],
    statuses: Sequence[str],
    workflow: str,
    attributes: dict[str, str] | None,
    *,
    all_: bool,
) -> Filter:
    """Return the filter for a change.

    Raises `InvalidArgument` unless the caller gave either filter options or `paths`, but not both.
    """
    if bool(paths) == bool(statuses or workflow or attributes or all_):
        raise InvalidArgument(
            "name runs, or choose them by a filter, and not both" if paths else "which runs?",
            hint="for instance checkout/order-7, or --workflow checkout, or --all",
        )
    wanted = tuple(map(Status, statuses)) or change.statuses
    return Filter(statuses=wanted, workflow=workflow, attributes=attributes or {})


async def _change_runs(runs: Runs, change: RunChange, paths: Paths, wanted: Filter) -> Changed:
    """Change the runs in `paths`, or else all runs that match `wanted`, each independently."""
    outcome = Changed([], [], {})
    try:
        async with aclosing(_in_pages(runs, change, wanted, paths)) as pages:
            async for page in pages:
                for first in range(0, len(page), _CONCURRENCY):
                    await _change(runs, change, page[first : first + _CONCURRENCY], outcome)
                    PROGRESS.get()(f"{len(outcome.changed):,} runs so far")
    except CoterieError as error:
        if outcome.changed:
            error.add_note(
                f"{len(outcome.changed):,} runs were changed before: the same command does the rest"
            )
        raise
    return outcome


async def _in_pages(
    runs: Runs, change: RunChange, wanted: Filter, paths: Sequence[str]
) -> AsyncGenerator[Sequence[str], None]:
    if paths:
        yield list(dict.fromkeys(paths))
        return
    async with aclosing(runs_in_pages(runs, wanted)) as pages:
        async for page in pages:
            yield [run.path for run in page if change.may(run)]


async def _change(runs: Runs, change: RunChange, paths: Sequence[str], outcome: Changed) -> None:
    acted = await asyncio.gather(*(change.act(runs, path) for path in paths), return_exceptions=True)
    for path, result in zip(paths, acted, strict=True):
        if isinstance(result, _REFUSALS):
            outcome.refused[path] = Refusal(result.code, result.message, result.hint, result.outcome.value)
        elif isinstance(result, BaseException):
            raise result
        else:
            (outcome.changed if result else outcome.left).append(result or path)


def _action(
    verb: str,
    change_of: Callable[[Runtime, SimpleNamespace], RunChange],
    *,
    title: str,
    consequence: str,
    done: str,
) -> Callable[[F], F]:
    """Declare `coterie workflows VERB`, which asks for confirmation if a filter selects the runs."""

    async def question(runtime: Runtime, given: SimpleNamespace) -> str:
        if given.paths:
            return ""
        change = change_of(runtime, given)
        wanted = _selection(change, (), given.statuses, given.workflow, given.attributes, all_=given.all_)
        if not (found := await find_runs(runs_of(runtime), wanted, may=change.may, limit=_MAX_COUNTED)):
            return ""
        count = counted(len(found), "run") + " or more" * (len(found) == _MAX_COUNTED)
        named = ", ".join(run.path for run in found[:3]) + " and others" * (len(found) > 3)
        return f"this finds {count}: {named}. It will {change.verb}"

    return action(
        f"workflows {verb} --yes",
        title=title,
        consequence=consequence,
        done=f"{done} {{result}}.",
        question=question,
        json=verb,
        failed=lambda outcome: outcome.refused,
    )


def _declare(
    verb: str, change: RunChange, done: str, consequence: str, doc: str
) -> Callable[..., Awaitable[Changed]]:
    """Declare and return the action `VERB_runs`, whose only parameters select the runs."""

    async def act(
        runtime: Runtime,
        paths: Paths = (),
        *,
        statuses: Statuses = (),
        workflow: WorkflowName = "",
        attributes: Attributes = None,
        all_: _All = False,
    ) -> Changed:
        wanted = _selection(change, paths, statuses, workflow, attributes, all_=all_)
        return await _change_runs(runs_of(runtime), change, paths, wanted)

    act.__name__, act.__doc__ = f"{verb}_runs", doc
    title = f"{verb.title()} {{paths}}?"
    return _action(verb, lambda *_: change, title=title, consequence=consequence, done=done)(act)


cancel_runs: Callable[..., Awaitable[Changed]] = _declare(
    "cancel",
    _CANCEL,
    "Cancelled",
    "Each run stops. Its steps that have an undo are undone, the newest one first.",
    """Cancel runs: a node undoes their completed steps. Finished runs are left unchanged.

    Examples:
        coterie workflows cancel shop:app checkout/order-7
        coterie workflows cancel shop:app --with customer=ada
    """,
)
terminate_runs: Callable[..., Awaitable[Changed]] = _declare(
    "terminate",
    _TERMINATE,
    "Terminated",
    "Each run ends at once. Nothing that it has done is undone.",
    """End runs without undoing anything: the last resort for runs that can neither finish nor be cancelled.

    Needs no node. By default, a filter selects parked runs.

    Examples:
        coterie workflows terminate shop:app checkout/order-7
        coterie workflows terminate shop:app --workflow checkout@1 --status queued   # its code is gone
    """,
)


@_action(
    "retry",
    lambda _, given: _retrying(restart=given.restart, accept_changes=given.accept_changes),
    title="Retry {paths}?",
    consequence="Each run continues where it stopped. Only a restart, repeatable code and plain Celery tasks "
    "repeat their effects. Fix the cause first.",
    done="Retried",
)
async def retry_runs(
    runtime: Runtime,
    paths: Paths = (),
    *,
    restart: bool = False,
    accept_changes: bool = False,
    statuses: Statuses = (),
    workflow: WorkflowName = "",
    attributes: Attributes = None,
    all_: _All = False,
) -> Changed:
    """Continue failed, parked or retrying runs now. Fix the cause first.

    No finished step, committed transaction or sent message is repeated, except by code with repeatable=True
    and by plain Celery tasks. A run that was cancelled or has undone steps is refused: fork it instead.

    Options:
        --restart: Start the task or the unfinished steps over, which repeats their effects so far.
        --accept-changes: Accept new arguments of recorded steps, and removed fields.

    Examples:
        coterie workflows retry shop:app checkout/order-7
        coterie workflows retry shop:app --status failed --workflow checkout --yes
        coterie workflows retry shop:app --workflow checkout --accept-changes   # after fixing a typo
    """
    change = _retrying(restart=restart, accept_changes=accept_changes)
    wanted = _selection(change, paths, statuses, workflow, attributes, all_=all_)
    return await _change_runs(runs_of(runtime), change, paths, wanted)


@_action(
    "fork",
    lambda _, given: _forking(given.from_step, given.id_, given.paths),
    title="Fork {paths}?",
    consequence="A new run executes the steps again, from the chosen step or else from the beginning. "
    "The original stays as it is.",
    done="Started",
)
async def fork_runs(
    runtime: Runtime,
    paths: Paths = (),
    *,
    from_step: str = "",
    id_: str = "",
    statuses: Statuses = (),
    workflow: WorkflowName = "",
    attributes: Attributes = None,
    all_: _All = False,
) -> Changed:
    """Start new runs that reuse the results of other runs up to a step. The originals are unchanged.

    A new run never undoes the steps that it reused. A filter selects parked and failed runs by default.

    Options:
        --from-step STEP: The name or number of the step at which the new run begins; by default the first.
        --id: The id of the new run; by default the old id followed by the step.

    Examples:
        coterie workflows fork shop:app checkout/order-7
        coterie workflows fork shop:app checkout/order-7 --from-step charge
        coterie workflows fork shop:app checkout/order-7 --from-step 3 --id order-7-again
        coterie workflows fork shop:app --workflow checkout --status done --from-step mail
    """
    change = _forking(from_step, id_, paths)
    wanted = _selection(change, paths, statuses, workflow, attributes, all_=all_)
    return await _change_runs(runs_of(runtime), change, paths, wanted)


@_action(
    "signal",
    lambda runtime, given: _signalling(runtime.app, given.name, given.value),
    title="Send the signal {name} to {paths}?",
    consequence="A run that waits for this signal continues. A signal cannot be taken back.",
    done="Signalled",
)
async def signal_runs(
    runtime: Runtime,
    name: str,
    value: Json,
    paths: Paths = (),
    *,
    statuses: Statuses = (),
    workflow: WorkflowName = "",
    attributes: Attributes = None,
    all_: _All = False,
) -> Changed:
    """Send the signal NAME to runs. VALUE is JSON; `-` reads it from standard input.

    A filter selects the runs that are currently waiting for the signal.

    Examples:
        coterie workflows signal shop:app approved true expense/trip-to-rome
        coterie workflows signal shop:app approved true --with customer=ada   # those that wait for it
    """
    change = _signalling(runtime.app, name, value)
    wanted = _selection(change, paths, statuses, workflow, attributes, all_=all_)
    return await _change_runs(runs_of(runtime), change, paths, wanted)
