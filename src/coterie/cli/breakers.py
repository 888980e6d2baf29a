"""`coterie breakers`: which nodes have stopped calling which others."""

from __future__ import annotations

from typing import Any

import click

from ..gateway.admin.services import breakers
from .options import Command, as_json, engine_options, epilog, load, target, with_runtime
from .output import echo, print_json, print_table

__all__ = ["command"]


@click.command("breakers", cls=Command, epilog=epilog("coterie breakers examples/shop.py"))
@target
@engine_options
@as_json
def command(target: str, json_: bool, **options: Any) -> None:
    """Show the circuit breakers of service clients that are open or half-open, on all nodes."""
    app, config, _ = load(target, options)
    found = with_runtime(app, config, breakers)
    if json_:
        print_json(found)
        return
    if rows := [(each.node, each.method, each.peer, each.state) for each in found.breakers]:
        print_table(("node", "method", "towards", "state"), rows)
    else:
        echo("No breaker is open.")
    if found.silent:
        echo(f"No answer from {', '.join(found.silent)}.")
