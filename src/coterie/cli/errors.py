"""`coterie errors`: the recent errors of all nodes, grouped."""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import click
import msgspec

from ..errors import NotFound
from ..gateway.admin.cluster import members_of
from ..gateway.admin.logs import Errors, errors
from ..kernel import Runtime
from ..kernel.telemetry.logs import ErrorGroup
from .options import Command, as_json, engine_options, epilog, load, no_node, seconds, target, with_runtime
from .output import echo, moment, print_json, print_table, span, visible

__all__ = ["command"]


@click.command(
    "errors",
    cls=Command,
    epilog=epilog(
        "coterie errors examples/shop.py",
        "coterie errors shop:app 5d41402a        # one group, with its traceback and traces",
        "coterie errors shop:app --since 7d --json",
    ),
)
@target
@click.argument("id_", metavar="[ID]", default="")
@click.option(
    "--since",
    default="1h",
    show_default=True,
    callback=partial(seconds, most="366d"),
    metavar="TIME",
    help="Only groups that occurred within this time.",
)
@engine_options
@as_json
def command(target: str, id_: str, since: float, json_: bool, **options: Any) -> None:
    """Show the errors that the nodes of TARGET have logged, grouped by type and line of code.

    ID is that of a group, or of a recent request or trace. Nodes keep errors in memory, until they restart.
    """
    app, config, _ = load(target, options)

    async def ask(runtime: Runtime) -> Errors:
        if not members_of(runtime):
            raise no_node(app, config, target)
        return await errors(runtime, since_s=since)

    found = with_runtime(app, config, ask)
    if found.silent:
        echo(f"note:  the errors of {', '.join(found.silent)} are missing: no answer", err=True)
    if found.dropped:
        echo(f"note:  {found.dropped:,} older groups had to make room for these", err=True)
    groups = [each for each in found.groups if id_ in {"", each.id, *each.requests, *each.traces}]
    if id_ and not groups:
        raise NotFound(
            f"no error of the last {span(since)} has the id {id_!r}", hint=f"coterie errors {target}"
        )
    if json_:
        print_json(msgspec.to_builtins(msgspec.structs.replace(found, groups=groups)))
    elif id_:
        for group in groups:
            _show(group, target)
    elif groups:
        print_table(("id", "count", "last", "nodes", "where", "message"), map(_row, groups))
        echo("For a traceback: " + click.style(f"coterie errors {target} {groups[0].id}", fg="cyan"))
    else:
        echo(f"No errors in the last {span(since)}.")


def _row(group: ErrorGroup) -> tuple[str, ...]:
    nodes = ", ".join(group.nodes) if len(group.nodes) < 3 else f"{len(group.nodes)} nodes"
    return (
        group.id,
        f"{group.count:,}",
        f"{span(time.time() - group.last)} ago",
        nodes,
        group.where,
        group.message,
    )


def _show(group: ErrorGroup, target: str) -> None:
    echo(click.style(visible(group.message), bold=True))
    for name, value in (
        ("where", group.where),
        ("count", ", ".join(f"{count:,} on {node}" for node, count in group.nodes.items())),
        ("first", f"{moment(group.first)} UTC"),
        ("last", f"{moment(group.last)} UTC"),
        *(("request", each) for each in group.requests[:3]),
        *(("trace", f"coterie trace {target} {each}") for each in group.traces[:3]),
    ):
        echo(f"{name:9}{visible(value)}")
    for line in group.traceback.splitlines():
        echo(f"  | {visible(line)}")
