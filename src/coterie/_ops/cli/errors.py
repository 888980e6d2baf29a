"""`coterie logs errors` and `coterie logs level`: show the nodes' errors, and change their log levels."""

import time
from functools import partial
from typing import Annotated

import click
import msgspec

from coterie._core.errors import InvalidArgument, NotFound
from coterie._core.telemetry.logs import ErrorGroup

from ..admin.logs import LevelDuration, errors, log_levels, set_log_level
from ..admin.registry import Cli
from .generator import CliProgram, command
from .output import OutputRow, echo, moment, note, pick, print_json, print_rows, span, suggested, visible

__all__ = ["log_level", "recent_errors"]


@command("logs errors")
def recent_errors(
    program: CliProgram,
    id_: str = "",
    *,
    since: Annotated[float, Cli(time=("1s", "366d"))] = 3600,
) -> None:
    """Show the errors and missed deadlines of all nodes, grouped by type and line of code.

    ID is the id of a group, or of a recent request or trace. Nodes keep their errors in memory, so a restart
    discards them.

    Options:
        --since: Only groups that occurred within this time.

    Examples:
        coterie logs errors examples/shop.py
        coterie logs errors shop:app 5d41402a        # one group, with its traceback and traces
        coterie logs errors shop:app --since 7d --json
    """
    found = program.ask(partial(errors, since_s=since))
    if found.silent:
        note(f"the errors of {', '.join(found.silent)} are missing, because there was no response")
    if found.dropped:
        note(f"{found.dropped:,} older error groups were dropped to make room")
    groups = [each for each in found.groups if id_ in {"", each.id, *each.requests, *each.traces}]
    if id_ and not groups:
        raise NotFound(
            f"no error with the id {id_!r} was logged in the last {span(since)}",
            hint="coterie logs errors TARGET",
        )
    if program.json:
        print_json(msgspec.structs.replace(found, groups=groups))
    elif id_:
        for group in groups:
            _show(group)
    elif groups:
        print_rows(map(_row, groups))
        echo("For a traceback: " + suggested(f"coterie logs errors TARGET {groups[0].id}"))
    else:
        echo(f"No errors in the last {span(since)}.")


def _row(group: ErrorGroup) -> OutputRow:
    nodes = list(group.nodes) if len(group.nodes) < 3 else f"{len(group.nodes)} nodes"
    last = f"{span(time.time() - group.last)} ago"
    return {**pick(group, "id count"), "last": last, "nodes": nodes, **pick(group, "where message")}


def _show(group: ErrorGroup) -> None:
    echo(click.style(visible(group.message), bold=True))
    for name, value in (
        ("where", group.where),
        ("count", ", ".join(f"{count:,} on {node}" for node, count in group.nodes.items())),
        ("first", f"{moment(group.first)} UTC"),
        ("last", f"{moment(group.last)} UTC"),
        *(("request", each) for each in group.requests[:3]),
        *(("trace", each) for each in group.traces[:3]),
    ):
        echo(f"{name:9}{visible(value)}")
    for line in group.traceback.splitlines():
        echo(f"  | {visible(line)}")


@command("logs level")
def log_level(program: CliProgram, levels: str = "", *, for_s: LevelDuration = 900, node: str = "") -> None:
    """Show the log levels of the running nodes, or temporarily change them to LEVELS.

    The configured levels are restored when the time is up, when a node restarts, or when LEVELS is `reset`.
    Times are UTC.

    Options:
        --node NAME: Change only this node.

    Examples:
        coterie logs level shop:app
        coterie logs level shop:app info
        coterie logs level shop:app coterie.workflows=debug,shop=info --node shop-2 --for 5m
        coterie logs level shop:app reset
    """
    if node and not levels:
        hint = f"coterie logs level TARGET debug --node {node}"
        raise InvalidArgument("--node requires the argument LEVELS", hint=hint)
    found = program.ask(
        partial(set_log_level, levels=levels, for_s=for_s, node=node) if levels else log_levels
    )
    if program.json:
        print_json(found)
    else:
        silent = [{"node": name, "levels": "no answer"} for name in found.silent]
        print_rows([*(pick(each, "node levels until") for each in found.nodes), *silent])
