"""The commands that change runs of workflows: those that are named, or all that a filter selects."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

import click

from ..app import App
from ..errors import Conflict, CoterieError, InvalidArgument, NotFound, Overloaded, most_similar
from ..node import NodeConfig
from ..workflows import Head, Runs, Status
from ..workflows.history import Filter, find_runs, fork, runs_in_pages, terminate
from .options import Command, as_json, engine_options, epilog, load, read_json, target
from .output import echo, error_facts, print_json, visible
from .workflow_options import filter_of, filter_options, with_runs

__all__ = ["commands"]

_AT_ONCE = 50
_LOOK_AHEAD = 1000
"""How many runs are counted before somebody is asked."""
_NAMED = 20
"""How many runs are named in text. JSON has all."""
_TELL_S = 5.0
_OPEN = Filter().statuses
_REFUSALS = (Conflict, InvalidArgument, NotFound, Overloaded)
"""The errors that are about one run, and not about all."""


@dataclass(frozen=True)
class _Change:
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


@dataclass
class _Outcome:
    changed: list[str] = field(default_factory=list)
    left: list[str] = field(default_factory=list)
    refused: dict[str, CoterieError] = field(default_factory=dict)


def _if_done(act: Callable[[Runs, str], Awaitable[bool]]) -> Callable[[Runs, str], Awaitable[str]]:
    async def acted(runs: Runs, path: str) -> str:
        return path if await act(runs, path) else ""

    return acted


_CANCEL = _Change(
    "cancel them: what they have done is undone",
    "is being undone",
    _OPEN,
    lambda head: not head.has_ended and head.cause is None,
    _if_done(Runs.cancel),
)
_TERMINATE = _Change(
    "terminate them, and undo nothing",
    "was terminated",
    (Status.PARKED,),
    lambda head: not head.has_ended,
    _if_done(terminate),
)
_RESUME = _Change(
    "resume them at the step where they stopped",
    "was resumed",
    (Status.PARKED,),
    lambda head: head.status is Status.PARKED,
    _if_done(Runs.resume),
)
_RETRY = _Change(
    "start them again, from the beginning",
    "runs again",
    (Status.FAILED,),
    lambda head: head.status in {Status.FAILED, Status.CANCELLED},
    _if_done(Runs.retry),
)


def _fork(step: str, id_: str) -> _Change:
    async def act(runs: Runs, path: str) -> str:
        head = await runs.read(path)
        return await fork(runs, path, step, id_ or f"{head.id}.{step}")

    return _Change(
        f"start a new run for each, which begins with what was done before {step!r}",
        "has started",
        (Status.PARKED, Status.FAILED),
        lambda _head: True,
        act,
    )


def _signal(app: App, name: str, value: str) -> _Change:
    declared = app.signals.get(name)
    if declared is None:
        near = most_similar(name, app.signals)
        there = f"did you mean {near}?" if near else f"there are: {', '.join(app.signals) or 'none'}"
        raise NotFound(f"the app {app.name!r} declares no signal {name!r}", hint=there)
    text = read_json(value, "the value of the signal", "text needs quotes: '\"yes\"'")
    encoded = declared.encode(declared.codec.decode_json(text))

    async def act(runs: Runs, path: str) -> str:
        await runs.signal(path, name, encoded)
        return path

    return _Change(
        f"give them the signal {name!r}",
        f"has the signal {name!r}",
        (Status.DUE,),
        lambda head: not head.has_ended and (head.status is not Status.DUE or name in head.signals),
        act,
    )


def _options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add what all commands take that change runs."""
    for option in (
        as_json,
        engine_options,
        click.option("--yes", is_flag=True, help="Do not ask before many runs are changed."),
        click.option("--all", "all_", is_flag=True, help="All runs that the command applies to."),
        filter_options,
        click.argument("paths", nargs=-1, metavar="[RUN]..."),
    ):
        function = option(function)
    return function


def _apply(
    change: _Change,
    name: str,
    *,
    target: str,
    paths: tuple[str, ...],
    statuses: tuple[str, ...],
    workflow: str,
    attributes: dict[str, str],
    all_: bool,
    yes: bool,
    json_: bool,
    loaded: tuple[App, NodeConfig],
) -> None:
    """Change the runs that are named, or those that the filter selects once somebody has agreed."""
    filtered = bool(statuses or workflow or attributes or all_)
    if bool(paths) == filtered:
        raise InvalidArgument(
            "name runs, or choose them by a filter, and not both" if paths else "which runs?",
            hint=f"coterie workflows {name} {target} checkout/order-7, or --workflow checkout, or --all",
        )
    wanted = filter_of(statuses, workflow, attributes, change.statuses)
    if filtered and not _agreed(change, wanted, loaded, ask=not yes, json_=json_):
        return
    outcome = _Outcome()

    async def body(runs: Runs) -> None:
        told_s = time.monotonic()
        async with aclosing(_in_pages(runs, change, wanted, paths)) as pages:
            async for page in pages:
                for first in range(0, len(page), _AT_ONCE):
                    await _change(runs, change, page[first : first + _AT_ONCE], outcome)
                    if time.monotonic() > told_s + _TELL_S:
                        told_s = time.monotonic()
                        echo(f"{len(outcome.changed):,} runs so far", err=True)

    try:
        with_runs(*loaded, body)
    except CoterieError as error:
        if outcome.changed:
            done = f"{len(outcome.changed):,} runs were changed before"
            error.add_note(f"{done}: the same command does the rest")
        raise
    _tell(change, name, outcome, json_=json_)
    if outcome.refused:
        sys.exit(1)


def _agreed(
    change: _Change, wanted: Filter, loaded: tuple[App, NodeConfig], *, ask: bool, json_: bool
) -> bool:
    """Say what is about to happen, and return whether it is to. Nothing is held while a person thinks."""
    found = with_runs(*loaded, lambda runs: find_runs(runs, wanted, may=change.may, limit=_LOOK_AHEAD))
    if found and ask:
        if json_ or not sys.stdin.isatty():
            raise InvalidArgument("changing many runs needs a confirmation", hint="add --yes")
        count = f"{_LOOK_AHEAD:,} runs or more" if len(found) == _LOOK_AHEAD else _count(len(found))
        named = ", ".join(visible(head.path) for head in found[:3])
        others = " and others" if len(found) > 3 else ""
        echo(f"This finds {count}: {named}{others}. It will {change.verb}.")
        click.confirm("Continue?", abort=True)
    if not found and not json_:
        echo("There are no such runs.")
    return bool(found) or json_


async def _in_pages(
    runs: Runs, change: _Change, wanted: Filter, paths: Sequence[str]
) -> AsyncGenerator[Sequence[str], None]:
    if paths:
        yield paths
        return
    async with aclosing(runs_in_pages(runs, wanted)) as pages:
        async for page in pages:
            yield [head.path for head in page if change.may(head)]


async def _change(runs: Runs, change: _Change, paths: Sequence[str], outcome: _Outcome) -> None:
    acted = await asyncio.gather(*(change.act(runs, path) for path in paths), return_exceptions=True)
    for path, result in zip(paths, acted, strict=True):
        if isinstance(result, _REFUSALS):
            outcome.refused[path] = result
        elif isinstance(result, BaseException):
            raise result
        else:
            (outcome.changed if result else outcome.left).append(result or path)


def _tell(change: _Change, name: str, outcome: _Outcome, *, json_: bool) -> None:
    if json_:
        refused = {path: error_facts(error) for path, error in outcome.refused.items()}
        print_json({name: {"changed": outcome.changed, "left": outcome.left, "refused": refused}})
        return
    for paths, told in ((outcome.changed, change.done), (outcome.left, "was left as it is")):
        for path in paths[:_NAMED]:
            echo(f"{visible(path)} {told}")
        if len(paths) > _NAMED:
            echo(f"... and {len(paths) - _NAMED:,} more")
    for path, error in list(outcome.refused.items())[:_NAMED]:
        echo(click.style(f"{visible(path)} was refused: {visible(error.message)}", fg="red"), err=True)
        if error.hint:
            echo(click.style("try:   ", fg="cyan") + visible(error.hint), err=True)
    if len(outcome.refused) > _NAMED:
        echo(f"... and {len(outcome.refused) - _NAMED:,} more were refused", err=True)


def _count(number: int) -> str:
    return "1 run" if number == 1 else f"{number:,} runs"


def _command(name: str, change: _Change, text: str, *examples: str) -> click.Command:
    """Return the command `name`, which does `change` to runs."""

    @click.command(name, cls=Command, help=text, epilog=epilog(*examples))
    @target
    @_options
    def changing(target: str, **given: Any) -> None:
        _apply(change, name, target=target, **_loaded(target, given))

    return changing


_CHOICES = ("paths", "statuses", "workflow", "attributes", "all_", "yes", "json_")


def _loaded(target: str, given: dict[str, Any]) -> dict[str, Any]:
    """Return what `_apply` takes: the options that choose runs, and the app with its configuration."""
    chosen = {name: given.pop(name) for name in _CHOICES}
    app, config, _ = load(target, given)
    return chosen | {"loaded": (app, config)}


@click.command(
    "fork",
    cls=Command,
    epilog=epilog(
        "coterie workflows fork shop:app checkout/order-7 --from-step charge",
        "coterie workflows fork shop:app checkout/order-7 --from-step 3 --id order-7-again",
        "coterie workflows fork shop:app --workflow checkout --status done --from-step mail",
    ),
)
@target
@click.option(
    "--from-step",
    "step",
    required=True,
    metavar="STEP",
    help="Where the new run begins: a name, or a number.",
)
@click.option("--id", "id_", default="", help="The id of the new run; by default the old one and the step.")
@_options
def _fork_command(target: str, step: str, id_: str, **given: Any) -> None:
    """Start new runs that reuse what other runs did before a step. The originals stay as they are.

    The new run never undoes what it has not done itself. A filter selects parked and failed runs by default.
    """
    if id_ and len(given["paths"]) != 1:
        raise InvalidArgument(
            "--id is for one run", hint="leave it out: each new run then has an id of its own"
        )
    _apply(_fork(step, id_), "fork", target=target, **_loaded(target, given))


@click.command(
    "signal",
    cls=Command,
    epilog=epilog(
        "coterie workflows signal shop:app approved true expense/trip-to-rome",
        "coterie workflows signal shop:app approved true --with customer=ada   # those that wait for it",
    ),
)
@target
@click.argument("name")
@click.argument("value")
@_options
def _signal_command(target: str, name: str, value: str, **given: Any) -> None:
    """Give runs the signal NAME. VALUE is JSON; `-` reads it from standard input.

    A filter selects the runs that wait for it now.
    """
    loaded = _loaded(target, given)
    _apply(_signal(loaded["loaded"][0], name, value), "signal", target=target, **loaded)


commands: tuple[click.Command, ...] = (
    _command(
        "cancel",
        _CANCEL,
        "Cancel runs: a node undoes what they have done. Those that have ended are left as they are.",
        "coterie workflows cancel shop:app checkout/order-7",
        "coterie workflows cancel shop:app --with customer=ada",
    ),
    _command(
        "resume",
        _RESUME,
        "Resume parked runs at the step where they stopped. Fix the cause first.",
        "coterie workflows resume shop:app checkout/order-7",
        "coterie workflows resume shop:app --workflow checkout --yes",
    ),
    _command(
        "retry",
        _RETRY,
        "Restart failed or cancelled runs from the beginning. "
        "A filter selects those that have failed by default.",
        "coterie workflows retry shop:app checkout/order-7",
        "coterie workflows retry shop:app --status failed --status cancelled --workflow checkout",
    ),
    _command(
        "terminate",
        _TERMINATE,
        "End runs without undoing anything: the last resort for runs that can neither finish nor be "
        "cancelled. Needs no node. By default, a filter selects parked runs.",
        "coterie workflows terminate shop:app checkout/order-7",
        "coterie workflows terminate shop:app --workflow checkout@1 --status due   # its code is gone",
    ),
    _fork_command,
    _signal_command,
)
