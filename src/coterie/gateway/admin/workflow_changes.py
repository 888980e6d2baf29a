"""Actions on the runs of workflows: on those that are named, or on all that a filter selects."""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Sequence,
)
from contextlib import aclosing
from dataclasses import dataclass

import msgspec

from ...errors import Conflict, CoterieError, InvalidArgument, NotFound, Overloaded, most_similar
from ...kernel import Declarations, Runtime
from ...work.workflows import Head, Runs, Signal, Status
from ...work.workflows.history import (
    Filter,
    fork,
    runs_in_pages,
    terminate,
)
from .registry import action
from .text import counted
from .workflows import runs_of

__all__ = [
    "CANCEL",
    "RESUME",
    "RETRY",
    "TERMINATE",
    "Change",
    "Changed",
    "Refusal",
    "change_runs",
    "fork_runs",
    "forking",
    "selection",
    "signal_runs",
    "signalling",
]

_AT_ONCE = 50
_OPEN = Filter().statuses
_REFUSALS = (Conflict, InvalidArgument, NotFound, Overloaded)
"""The errors that are about one run, and not about all."""


@dataclass(frozen=True)
class Change:
    """What a command does to each run."""

    verb: str
    """What it does, for the question before it."""
    done: str
    """What is said of a run after it."""
    statuses: tuple[Status, ...]
    """Where a filter looks by default."""
    may: Callable[[Head], bool]
    """Whether a run that a filter finds is one to change."""
    act: Callable[[Runs, str], Awaitable[str]]
    """Changes a run; returns the name of the run to tell of, or nothing if that was left as it is."""


class Refusal(msgspec.Struct, frozen=True):
    """The error that kept a run from being changed."""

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


def _if_done(act: Callable[[Runs, str], Awaitable[bool]]) -> Callable[[Runs, str], Awaitable[str]]:
    async def acted(runs: Runs, path: str) -> str:
        return path if await act(runs, path) else ""

    return acted


CANCEL: Change = Change(
    "cancel them: what they have done is undone",
    "is being undone",
    _OPEN,
    lambda head: not head.has_ended and head.cause is None,
    _if_done(Runs.cancel),
)
TERMINATE: Change = Change(
    "terminate them, and undo nothing",
    "was terminated",
    (Status.PARKED,),
    lambda head: not head.has_ended,
    _if_done(terminate),
)
RESUME: Change = Change(
    "resume them at the step where they stopped",
    "was resumed",
    (Status.PARKED,),
    lambda head: head.status is Status.PARKED,
    _if_done(Runs.resume),
)
RETRY: Change = Change(
    "start them again, from the beginning",
    "runs again",
    (Status.FAILED,),
    lambda head: head.status in {Status.FAILED, Status.CANCELLED},
    _if_done(Runs.retry),
)


def forking(step: str, id_: str) -> Change:
    """Return the change that forks runs at a step."""

    async def act(runs: Runs, path: str) -> str:
        head = await runs.read(path)
        return await fork(runs, path, step, id_ or f"{head.id}.{step}")

    return Change(
        f"start a new run for each, which begins with what was done before {step!r}",
        "has started",
        (Status.PARKED, Status.FAILED),
        lambda _head: True,
        act,
    )


def signalling(app: Declarations, name: str, value: str) -> Change:
    """Return the change that gives runs a signal, whose `value` is JSON."""
    signals = app.declared(Signal)
    declared = signals.get(name)
    if declared is None:
        near = most_similar(name, signals)
        there = f"did you mean {near}?" if near else f"there are: {', '.join(signals) or 'none'}"
        raise NotFound(f"the app {app.name!r} declares no signal {name!r}", hint=there)
    encoded = declared.encode(declared.codec.decode_json(value))

    async def act(runs: Runs, path: str) -> str:
        await runs.signal(path, name, encoded)
        return path

    return Change(
        f"give them the signal {name!r}",
        f"has the signal {name!r}",
        (Status.DUE,),
        lambda head: not head.has_ended and (head.status is not Status.DUE or name in head.signals),
        act,
    )


def selection(
    change: Change,
    paths: Sequence[str],
    statuses: Sequence[str],
    workflow: str,
    attributes: dict[str, str] | None,
    *,
    all_: bool,
) -> Filter:
    """Return the filter for a change. Raises `InvalidArgument` unless there is either that or `paths`."""
    if bool(paths) == bool(statuses or workflow or attributes or all_):
        raise InvalidArgument(
            "name runs, or choose them by a filter, and not both" if paths else "which runs?",
            hint="for instance checkout/order-7, or --workflow checkout, or --all",
        )
    wanted = tuple(map(Status, statuses)) or change.statuses
    return Filter(statuses=wanted, workflow=workflow, attributes=attributes or {})


async def change_runs(
    runs: Runs,
    change: Change,
    paths: Sequence[str],
    wanted: Filter,
    progress: Callable[[Changed], None] = lambda _: None,
) -> Changed:
    """Change the runs in `paths`, or else all that are `wanted`. Each run is changed on its own."""
    outcome = Changed([], [], {})
    try:
        async with aclosing(_in_pages(runs, change, wanted, paths)) as pages:
            async for page in pages:
                for first in range(0, len(page), _AT_ONCE):
                    await _change(runs, change, page[first : first + _AT_ONCE], outcome)
                    progress(outcome)
    except CoterieError as error:
        if outcome.changed:
            error.add_note(
                f"{len(outcome.changed):,} runs were changed before: the same command does the rest"
            )
        raise
    return outcome


async def _in_pages(
    runs: Runs, change: Change, wanted: Filter, paths: Sequence[str]
) -> AsyncGenerator[Sequence[str], None]:
    if paths:
        yield paths
        return
    async with aclosing(runs_in_pages(runs, wanted)) as pages:
        async for page in pages:
            yield [head.path for head in page if change.may(head)]


async def _change(runs: Runs, change: Change, paths: Sequence[str], outcome: Changed) -> None:
    acted = await asyncio.gather(*(change.act(runs, path) for path in paths), return_exceptions=True)
    for path, result in zip(paths, acted, strict=True):
        if isinstance(result, _REFUSALS):
            outcome.refused[path] = Refusal(result.code, result.message, result.hint, result.outcome.value)
        elif isinstance(result, BaseException):
            raise result
        else:
            (outcome.changed if result else outcome.left).append(result or path)


_FLAGS = {"statuses": "--status", "attributes": "--with"}


def _declare(verb: str, change: Change, done: str, consequence: str) -> None:
    """Declare the action `VERB_runs`."""

    async def act(
        runtime: Runtime,
        paths: tuple[str, ...] = (),
        *,
        statuses: tuple[Status, ...] = (),
        workflow: str = "",
        attributes: dict[str, str] | None = None,
        all_: bool = False,
    ) -> Changed:
        wanted = selection(change, paths, statuses, workflow, attributes, all_=all_)
        return await change_runs(runs_of(runtime), change, paths, wanted)

    act.__name__, act.__doc__ = f"{verb}_runs", consequence
    title, done = f"{verb.title()} {{paths}}?", f"{done} {{result}}."
    action(f"workflows {verb} --yes", title=title, consequence=consequence, done=done, **_FLAGS)(act)


_declare("cancel", CANCEL, "Cancelled", "Each run undoes what it has done, the newest step first.")
_declare("resume", RESUME, "Resumed", "Each run continues at the step where it stopped. Fix the cause first.")
_declare("retry", RETRY, "Restarted", "Each run starts from the beginning, and executes all its steps again.")
_declare("terminate", TERMINATE, "Terminated", "Each run ends at once. Nothing that it has done is undone.")


@action(
    "workflows fork --yes",
    title="Fork {paths}?",
    consequence="A new run reuses the results before step {from_step}, and executes the rest again. "
    "The original stays as it is.",
    done="Started {result}.",
    **_FLAGS,
)
async def fork_runs(
    runtime: Runtime,
    paths: tuple[str, ...] = (),
    *,
    from_step: str,
    statuses: tuple[Status, ...] = (),
    workflow: str = "",
    attributes: dict[str, str] | None = None,
    all_: bool = False,
) -> Changed:
    """Fork runs at a step, given by its name or number. The result names the new runs."""
    change = forking(from_step, "")
    wanted = selection(change, paths, statuses, workflow, attributes, all_=all_)
    return await change_runs(runs_of(runtime), change, paths, wanted)


@action(
    "workflows signal --yes",
    title="Send the signal {name} to {paths}?",
    consequence="A run that waits for this signal continues. A signal cannot be taken back.",
    done="Signalled {result}.",
    **_FLAGS,
)
async def signal_runs(
    runtime: Runtime,
    name: str,
    value: str,
    paths: tuple[str, ...] = (),
    *,
    statuses: tuple[Status, ...] = (),
    workflow: str = "",
    attributes: dict[str, str] | None = None,
    all_: bool = False,
) -> Changed:
    """Give runs a signal, whose `value` is JSON."""
    change = signalling(runtime.app, name, value)
    wanted = selection(change, paths, statuses, workflow, attributes, all_=all_)
    return await change_runs(runs_of(runtime), change, paths, wanted)
