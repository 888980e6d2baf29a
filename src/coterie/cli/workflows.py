"""`coterie workflows`: the runs of workflows, what they have done, and what to do with stuck ones."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator, Mapping
from typing import Any

import click
import msgspec

from ..workflows import Head, Runs, Status
from ..workflows.history import Filter, find_runs, last_step_at, queries_of, read_run
from ..workflows.replay import Replayed, replay
from .options import Command, ListGroup, as_json, engine_options, epilog, load, note_if_empty, target
from .output import echo, json_line, moment, print_json, print_table, span, visible
from .workflow_changes import commands as changes
from .workflow_options import filter_of, filter_options, with_runs
from .workflow_replays import export, replay_command
from .workflow_timeline import lines, steps_of

__all__ = ["command", "notes_of"]

_COLOURS = {
    Status.DUE: "cyan",
    Status.RUNNING: "cyan",
    Status.PARKED: "yellow",
    Status.DONE: "green",
    Status.FAILED: "red",
    Status.CANCELLED: "red",
}
_SLOW_S = 60.0
"""A step that takes longer is worth a note."""
_AT_ONCE = 50
_MOST_SHOWN = 400
"""How many characters of a value a person reads."""


@click.group("workflows", cls=ListGroup, invoke_without_command=False)
def command() -> None:
    """Show the runs of workflows, and cancel, resume or retry them.

    `coterie workflows TARGET` lists them. The commands that change runs take names of runs, or a filter.
    """


for _each in (*changes, export, replay_command):
    command.add_command(_each)


@command.command(
    "list",
    cls=Command,
    epilog=epilog(
        "coterie workflows shop:app",
        "coterie workflows shop:app --status parked --json",
        "coterie workflows shop:app --with customer=ada --status done --status failed",
        "coterie workflows shop:app --workflow checkout@1   # what still needs the old version",
    ),
)
@target
@filter_options
@click.option(
    "--limit", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Show at most this many."
)
@engine_options
@as_json
def list_(
    target: str,
    statuses: tuple[str, ...],
    workflow: str,
    attributes: dict[str, str],
    limit: int,
    json_: bool,
    **options: Any,
) -> None:
    """List runs: where they are, and what they wait for. By default all that have not ended.

    Needs no running node. Times are UTC.
    """
    app, config, _ = load(target, options)
    if not app.workflows:
        echo(f"The app {app.name!r} declares no workflows.") if not json_ else print_json({"runs": []})
        return
    wanted = filter_of(statuses, workflow, attributes, Filter().statuses)

    async def body(runs: Runs) -> None:
        heads = await find_runs(runs, wanted, limit=limit + 1)
        more, heads = len(heads) > limit, heads[:limit]
        if not heads:
            await note_if_empty(runs.store, app, config)
        notes = await notes_of(runs, heads)
        if json_:
            print_json({"runs": [_facts(head) | {"note": notes[head.path] or None} for head in heads]})
            return
        if heads:
            columns = ("run", "status", "node", "started", "due", "note")
            print_table(columns, [_row(head, notes[head.path]) for head in heads])
        else:
            echo("There are no such runs.")
        if more:
            echo(f"There are more than {limit}: --limit shows them.")
        for line in _what_to_do(target, runs, heads):
            echo(line)

    with_runs(app, config, body)


async def notes_of(runs: Runs, heads: list[Head]) -> dict[str, str]:
    """Return for each run what keeps it, or why it has ended."""
    notes = {head.path: _note(runs, head) for head in heads}
    now = runs.clock.time()
    slow = [head for head in heads if head.status is Status.RUNNING and now - head.began > _SLOW_S]
    for first in range(0, len(slow), _AT_ONCE):
        part = slow[first : first + _AT_ONCE]
        ended = await asyncio.gather(*(last_step_at(runs, head) for head in part))
        for head, at in zip(part, ended, strict=True):
            if now - at > _SLOW_S and not notes[head.path]:
                notes[head.path] = f"no step has ended for {span(now - at)}"
    return notes


def _note(runs: Runs, head: Head) -> str:
    if head.error:
        return head.error
    if not head.has_ended and runs.nodes and all(head.workflow not in node.workflows for node in runs.nodes):
        return f"waits for a node with {head.title}: deploy that version, or terminate the run"
    if head.queued and head.queue not in runs.queues:
        return f"waits in the queue {head.queue!r}, which is not declared: declare it, or cancel the run"
    if head.cause is not None:
        told = f"{head.cause.code}: {head.cause.message}"
        return told if head.has_ended else f"is being undone: {told}"
    if head.has_ended:
        return ""
    if head.status is Status.RUNNING:
        is_gone = all(node.id != head.owner for node in runs.nodes)
        return f"its node {head.node} is gone: another will take over" if is_gone else ""
    if head.queued:
        return f"waits for a place in the queue {head.queue!r}"
    if head.signals:
        return f"waits for the signal {' or '.join(map(repr, head.signals))}"
    return ""


def _what_to_do(target: str, runs: Runs, heads: list[Head]) -> Iterator[str]:
    """Yield what a person has to do for these runs, with the commands."""
    parked = [head.path for head in heads if head.status is Status.PARKED]
    if parked:
        are = "is" if len(parked) == 1 else "are"
        yield f"{len(parked)} of them {are} parked, and waiting for you. See why, fix the cause, and resume:"
        yield click.style(f"  coterie workflows show {target} {parked[0]}", fg="cyan")
        yield click.style(f"  coterie workflows resume {target} {parked[0]}", fg="cyan")
    if not runs.nodes and any(not head.has_ended for head in heads):
        yield "No node is running, so no run makes progress:"
        yield click.style(f"  coterie run {target}", fg="cyan")


def _row(head: Head, note: str) -> tuple[tuple[str, str] | str, ...]:
    return (
        head.path,
        (head.status.value, _COLOURS[head.status]),
        head.node,
        moment(head.created),
        moment(head.due) if head.status is Status.DUE and not head.signals else "",
        note,
    )


def _facts(head: Head) -> dict[str, Any]:
    return {
        "run": head.path,
        "workflow": head.workflow.partition("@")[0],
        "version": head.version,
        "status": head.status.value,
        "node": head.node or None,
        "started": head.created,
        "due": head.due if head.status is Status.DUE else None,
        "ended": head.ended or None,
        "turn": head.turn,
        "attributes": dict(head.attributes),
        "queue": head.queue or None,
        "signals": head.signals,
    }


@command.command(
    "show",
    cls=Command,
    epilog=epilog(
        "coterie workflows show shop:app checkout/order-7",
        "coterie workflows show shop:app checkout/order-7 --json",
    ),
)
@target
@click.argument("run")
@engine_options
@as_json
def show(target: str, run: str, json_: bool, **options: Any) -> None:
    """Show a run: what it waits for, what to do, its values, and its steps as a timeline. Times are UTC.

    What comes next is found by the code of TARGET: it plays the body from the records, and does no step.
    """
    app, config, _ = load(target, options)

    async def body(runs: Runs) -> None:
        head, records = await read_run(runs, run)
        queries = {name: _plain(value) for name, value in (await queries_of(runs, run)).items()}
        now = runs.clock.time()
        replayed = await replay(app.workflows, app.errors, head, records, runs.payloads(run), now=now)
        steps = steps_of(head, records, replayed, now)
        values = {
            "arguments": _plain(head.arguments),
            "result": _plain(head.result) if head.status is Status.DONE else None,
            "queries": queries,
        }
        note = (await notes_of(runs, [head]))[head.path]
        if json_:
            facts = {"note": note or None, "problem": replayed.problem or None, "would_undo": replayed.undo}
            print_json(_facts(head) | values | facts | {"steps": msgspec.to_builtins(steps)})
            return
        for line in _story(target, head, note, replayed, now):
            echo(line)
        told = _told(head) | {name: json_line(value) for name, value in values.items() if value}
        for name, value in told.items():
            shown = visible(value)
            cut = "…" if len(shown) > _MOST_SHOWN else ""
            echo(click.style(f"{name:12}", dim=True) + shown[:_MOST_SHOWN] + cut)
        if steps:
            echo("")
            for line in lines(steps, shutil.get_terminal_size().columns):
                echo(line)

    with_runs(app, config, body)


def _story(target: str, head: Head, note: str, replayed: Replayed, now: float) -> Iterator[str]:
    """Yield where a run is, whether a person has to do something, and the commands for that."""
    about, choices = _state(head, note, replayed, now)
    yield click.style(visible(head.path), bold=True) + f" {visible(about)}"
    if replayed.problem and not head.has_ended:
        told = "it has not changed" if replayed.problem == head.error else visible(replayed.problem)
        yield click.style(f"The program here cannot continue it: {told}", fg="yellow")
    for what, words in choices.items():
        name, _, rest = words.partition(" ")
        shown = click.style(f"coterie workflows {name} {target} {rest}{visible(head.path)}", fg="cyan")
        yield f"  {what}:\n    {shown}"
    yield ""


def _state(head: Head, note: str, replayed: Replayed, now: float) -> tuple[str, Mapping[str, str]]:
    """Return where a run is, and what a person may do: the beginnings of the commands, by their effects."""
    following = ", ".join(name for _, name in replayed.open)
    undoes = f"undo {', '.join(replayed.undo)}" if replayed.undo else "end it; there is nothing to undo"
    if head.status is Status.PARKED:
        forward = f"undo {replayed.undo[0]}" if head.cause and replayed.undo else following
        choices = {f"fix the cause, then resume it{forward and f' with {forward}'}": "resume "}
        return f"is parked, and waits for you: {note}", choices | (
            {"give up, and undo nothing more": "terminate "}
            if head.cause or head.pivot
            else {undoes: "cancel "}
        )
    if head.status is Status.DONE:
        return f"succeeded after {span(head.ended - head.created)}.", {}
    if head.error:
        return note, {}
    if head.has_ended:
        ended = "has failed" if head.status is Status.FAILED else "was cancelled"
        return f"{ended}, and its steps were undone: {note}", {"start it again": "retry "}
    if head.cause is not None:
        return note, {}
    signals = [name.removeprefix("signal ") for _, name in replayed.open if name.startswith("signal ")]
    answers = {f"give it the signal {name!r}, in JSON": f"signal {name} VALUE " for name in signals}
    if head.status is Status.RUNNING:
        return note or f"is running on {head.node}: {following}", answers
    if head.signals or head.ready:
        return note or "waits for a node.", answers
    return note or f"sleeps until {moment(head.due)}, for another {span(head.due - now)}.", {}


def _told(head: Head) -> dict[str, str]:
    """Return what else a person may want to know of a run."""
    facts = {
        "workflow": head.title,
        "started": moment(head.created),
        "node": head.node,
        "queue": head.queue,
        "turn": str(head.turn + 1) if head.turn else "",
        "attributes": ", ".join(f"{name}={value}" for name, value in head.attributes.items()),
    }
    return {name: value for name, value in facts.items() if value}


def _plain(encoded: bytes) -> Any:
    return msgspec.to_builtins(msgspec.msgpack.decode(encoded), str_keys=True)
