"""`coterie log-level`: shows and changes what running nodes log."""

from __future__ import annotations

from typing import Any

import click
import msgspec

from ..errors import InvalidArgument
from ..gateway.admin.cluster import members_of
from ..gateway.admin.logs import Levels, log_levels, set_log_level
from ..kernel import Runtime
from .options import Command, as_json, engine_options, epilog, load, no_node, seconds, target, with_runtime
from .output import moment, print_json, print_table

__all__ = ["command"]


@click.command(
    "log-level",
    cls=Command,
    epilog=epilog(
        "coterie log-level shop:app",
        "coterie log-level shop:app info",
        "coterie log-level shop:app coterie.topics=debug,shop=info --node shop-2 --for 5m",
        "coterie log-level shop:app reset",
    ),
)
@target
@click.argument("levels", default="")
@click.option(
    "--for", "for_s", default="15m", show_default=True, callback=seconds, metavar="TIME", help="For how long."
)
@click.option("--node", default="", metavar="NAME", help="Change only this node.")
@engine_options
@as_json
def command(target: str, levels: str, for_s: float, node: str, json_: bool, **options: Any) -> None:
    """Show the log levels of the running nodes of TARGET, or change them to LEVELS for a while.

    The configured levels return when the time is up, when a node restarts, or with the LEVELS `reset`.
    """
    app, config, _ = load(target, options)
    if node and not levels:
        raise InvalidArgument(
            "--node needs the levels to set", hint=f"coterie log-level {target} debug --node {node}"
        )

    async def ask(runtime: Runtime) -> Levels:
        if not members_of(runtime):
            raise no_node(app, config, target)
        return await (
            set_log_level(runtime, levels, for_s=for_s, node=node) if levels else log_levels(runtime)
        )

    found = with_runtime(app, config, ask)
    if json_:
        print_json(msgspec.to_builtins(found))
        return
    rows = [(each.node, each.levels, moment(each.until) if each.until else "") for each in found.nodes]
    print_table(
        ("node", "levels", "until (UTC)"), [*rows, *((name, "no answer", "") for name in found.silent)]
    )
