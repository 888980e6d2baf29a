"""`coterie edges`: the edge nodes of a centre."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import click

from ..edge.registry import EdgeRecord
from ..gateway.admin.edges import edges
from ..gateway.admin.text import span
from .options import Command, as_json, engine_options, epilog, load, target, with_runtime
from .output import echo, moment, print_json, print_table

__all__ = ["command", "show_edges"]


@click.command("edges", cls=Command, epilog=epilog("coterie edges plant.py", "coterie edges plant.py --json"))
@target
@engine_options
@as_json
def command(target: str, json_: bool, **options: Any) -> None:
    """List the edge nodes that were seen in the last 90 days. Run it in the centre.

    Bytes are those of each edge's latest connection, after compression.
    """
    app, config, _ = load(target, options)
    found = with_runtime(app, config, edges)
    if json_:
        print_json(found)
    elif found:
        show_edges(found)
    else:
        echo("No edge node has connected.")


def show_edges(found: Sequence[EdgeRecord]) -> None:
    """Print a table of edges, and what the centre has refused them."""
    rows = [
        (
            each.name,
            (f"on {each.node}", "green")
            if each.connected
            else (f"away {span(max(0, time.time() - each.seen_at))}", "yellow"),
            each.principal,
            moment(each.expires) if each.expires else "",
            ", ".join(each.sync),
            f"{each.bytes_sent:,}",
            f"{each.bytes_received:,}",
        )
        for each in found
    ]
    print_table(("edge", "state", "principal", "expires", "syncs", "bytes up", "bytes down"), rows)
    for each in found:
        if each.problem:
            echo(f"warning: {each.name}: {each.problem}")
