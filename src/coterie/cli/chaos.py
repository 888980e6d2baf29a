"""`coterie chaos`: inject faults into the nodes of `coterie up --chaos`."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import click

from ..gateway.admin import chaos
from ..gateway.admin.chaos import Fault, FaultRequest
from .options import (
    Command,
    ListGroup,
    as_json,
    engine_options,
    epilog,
    load,
    run_async,
    seconds,
    target,
    with_runtime,
)
from .output import echo, moment, print_json, print_table

__all__ = ["command"]

_NODE = click.Argument(["node"])
_SIDES = click.Argument(["side"]), click.Argument(["other"], default="")
_FOR = click.Option(
    ["--for", "for_s"],
    metavar="TIME",
    default="30s",
    show_default=True,
    callback=partial(seconds, most="10m"),
    help="How long.",
)
_BY = click.Option(
    ["--by", "delay_s"],
    metavar="TIME",
    default="200ms",
    show_default=True,
    callback=partial(seconds, least="1ms", most="10s"),
    help="The delay in each direction.",
)


@click.group("chaos", cls=ListGroup)
def command() -> None:
    """Inject faults into the nodes of `coterie up --chaos`, and watch them recover.

    Each fault ends by itself. Name nodes as shop-1, as shop-1,shop-2, or as zone:a.
    `coterie chaos TARGET` lists the faults.
    """


def _add(name: str, act: Callable[..., Awaitable[list[Fault]]], example: str, *own: click.Parameter) -> None:
    @command.command(
        name, cls=Command, help=inspect.getdoc(act), epilog=epilog(f"coterie chaos {name} shop.py {example}")
    )
    @target
    @engine_options
    @as_json
    def run(target: str, json_: bool, **options: Any) -> None:
        given = {str(each.name): options.pop(str(each.name)) for each in own}
        app, config, _ = load(target, options)
        if name in {"heal", "list"}:  # A paused node may block the engine, so these do without it.
            request = FaultRequest("heal", given["node"]) if given else FaultRequest("list")
            found = run_async(chaos.send(app.name, config, request))
        else:
            found = with_runtime(app, config, partial(act, **given))
        if json_:
            print_json({"faults": found})
        elif found:
            print_table(("fault", "nodes", "towards", "began", "until", "state"), map(_row, found))
        else:
            echo("There are no faults.")

    run.params[1:1] = own


def _row(fault: Fault) -> tuple[tuple[str, str] | str, ...]:
    sides, state = map(", ".join, (fault.nodes, fault.others)), ("active", "red") if fault.active else "over"
    return fault.kind, *sides, moment(fault.began), moment(fault.until), state


_add("list", chaos.faults, "--json")
_add("kill", chaos.kill_node, "shop-2", _NODE)
_add("pause", chaos.pause_node, "shop-2 --for 10s", _NODE, _FOR)
_add("partition", chaos.partition, "zone:a zone:b --for 1m", *_SIDES, _FOR)
_add("slow", chaos.slow_link, "shop-3 --by 500ms", *_SIDES, _BY, _FOR)
_add("heal", chaos.heal, "shop-2", click.Argument(["node"], default=""))
