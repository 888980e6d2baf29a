"""The commands that change runs of workflows: those that are named, or all that a filter selects."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

import click

from ..errors import InvalidArgument
from ..gateway.admin.text import counted
from ..gateway.admin.workflow_changes import (
    CANCEL,
    RESUME,
    RETRY,
    TERMINATE,
    Change,
    Changed,
    change_runs,
    forking,
    selection,
    signalling,
)
from ..node import App, NodeConfig
from ..work.workflows.history import Filter, find_runs
from .options import Command, as_json, engine_options, epilog, load, read_json, target
from .output import echo, print_json, visible
from .workflow_options import filter_options, with_runs

__all__ = ["commands"]

_LOOK_AHEAD = 1000
"""How many runs are counted before somebody is asked."""
_NAMED = 20
"""How many runs are named in text. JSON has all."""
_TELL_S = 5.0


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
    change: Change,
    name: str,
    *,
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
    wanted = selection(change, paths, statuses, workflow, attributes, all_=all_)
    if not paths and not _agreed(change, wanted, loaded, ask=not yes, json_=json_):
        return
    told_s = time.monotonic()

    def progress(outcome: Changed) -> None:
        nonlocal told_s
        if time.monotonic() > told_s + _TELL_S:
            told_s = time.monotonic()
            echo(f"{len(outcome.changed):,} runs so far", err=True)

    outcome = with_runs(*loaded, lambda runs: change_runs(runs, change, paths, wanted, progress))
    _tell(change, name, outcome, json_=json_)
    if outcome.refused:
        sys.exit(1)


def _agreed(
    change: Change, wanted: Filter, loaded: tuple[App, NodeConfig], *, ask: bool, json_: bool
) -> bool:
    """Say what is about to happen, and return whether it is to. Nothing is held while a person thinks."""
    found = with_runs(*loaded, lambda runs: find_runs(runs, wanted, may=change.may, limit=_LOOK_AHEAD))
    if found and ask:
        if json_ or not sys.stdin.isatty():
            raise InvalidArgument("changing many runs needs a confirmation", hint="add --yes")
        count = f"{_LOOK_AHEAD:,} runs or more" if len(found) == _LOOK_AHEAD else counted(len(found), "run")
        named = ", ".join(visible(head.path) for head in found[:3])
        others = " and others" if len(found) > 3 else ""
        echo(f"This finds {count}: {named}{others}. It will {change.verb}.")
        click.confirm("Continue?", abort=True)
    if not found and not json_:
        echo("There are no such runs.")
    return bool(found) or json_


def _tell(change: Change, name: str, outcome: Changed, *, json_: bool) -> None:
    if json_:
        print_json({name: outcome})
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


def _command(name: str, change: Change, text: str, *examples: str) -> click.Command:
    """Return the command `name`, which does `change` to runs."""

    @click.command(name, cls=Command, help=text, epilog=epilog(*examples))
    @target
    @_options
    def changing(target: str, **given: Any) -> None:
        _apply(change, name, **_loaded(target, given))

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
    _apply(forking(step, id_), "fork", **_loaded(target, given))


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
    text = read_json(value, "the value of the signal", "text needs quotes: '\"yes\"'")
    _apply(signalling(loaded["loaded"][0], name, text), "signal", **loaded)


commands: tuple[click.Command, ...] = (
    _command(
        "cancel",
        CANCEL,
        "Cancel runs: a node undoes what they have done. Those that have ended are left as they are.",
        "coterie workflows cancel shop:app checkout/order-7",
        "coterie workflows cancel shop:app --with customer=ada",
    ),
    _command(
        "resume",
        RESUME,
        "Resume parked runs at the step where they stopped. Fix the cause first.",
        "coterie workflows resume shop:app checkout/order-7",
        "coterie workflows resume shop:app --workflow checkout --yes",
    ),
    _command(
        "retry",
        RETRY,
        "Restart failed or cancelled runs from the beginning. "
        "A filter selects those that have failed by default.",
        "coterie workflows retry shop:app checkout/order-7",
        "coterie workflows retry shop:app --status failed --status cancelled --workflow checkout",
    ),
    _command(
        "terminate",
        TERMINATE,
        "End runs without undoing anything: the last resort for runs that can neither finish nor be "
        "cancelled. Needs no node. By default, a filter selects parked runs.",
        "coterie workflows terminate shop:app checkout/order-7",
        "coterie workflows terminate shop:app --workflow checkout@1 --status due   # its code is gone",
    ),
    _fork_command,
    _signal_command,
)
