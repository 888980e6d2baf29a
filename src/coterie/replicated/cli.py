"""The `coterie maps copies` command, which shows an app's maps and the health of their replicas."""

import asyncio
import dataclasses
from typing import cast

import click
import msgspec
from rich.filesize import decimal

from coterie import App, NodeConfig
from coterie._core.concurrency.loops import run_async
from coterie._core.maps.kinds import Map, declare_map
from coterie._core.node.connection import connect
from coterie._ops.admin.registry import find_declared
from coterie._ops.admin.text import span
from coterie._ops.cli.generator import CliProgram, command
from coterie._ops.cli.output import Cell, echo, note, on_terminal, print_json, print_rows, suggested, visible
from coterie.errors import Unavailable

from .admin import MapHealth, Replication, replication
from .edge.centre.registry import EdgeRecord, known_edges
from .edge.cli import print_edges
from .merged.access.maps import MergedMap
from .merged.block import ReplicationBlock
from .merged.directories import remembered_nodes, replicas_directory
from .merged.peers.messenger import Contact

_MAX_EDGES = 20


@command("maps copies")
def list_copies(program: CliProgram, name: str | None = None) -> None:
    """Show the nodes that replicate maps, and whether the engine has their changes.

    With NAME, show each replica of that map. "undelivered" counts the changes that a node has and the engine
    lacks. "behind" counts the records that a node has not read yet. "conflicts" counts the keys with
    concurrent values.

    Examples:
        coterie maps copies shop.py
        coterie maps copies shop.py carts                # each copy of one map
        coterie maps copies shop.py --json | jq .healthy
    """
    app = program.app
    config = program.config
    try:
        found, edges = program.run(lambda runtime: asyncio.gather(replication(runtime), known_edges(runtime)))
    except Unavailable as error:
        known = remembered_nodes(replicas_directory(app.name, config))
        if not known:
            raise
        note(f"{error.message}; asking the nodes that the replicas on this machine know")
        found = run_async(_without_engine(app, config, known))
        edges = []
    if name is not None:
        found = msgspec.structs.replace(
            found, maps=[find_declared("map", name, {each.name: each for each in found.maps})]
        )
    if program.json:
        print_json({**msgspec.structs.asdict(found), "edges": edges})
        return
    _print_maps(found.maps)
    if found.nodes:
        _print_nodes(found, found.maps[0] if name else None)
    if name is not None:
        edges = [each for each in edges if _syncs(each, name)]
    if edges:
        print_edges(edges[:_MAX_EDGES])
        if len(edges) > _MAX_EDGES:
            echo(f"and {len(edges) - _MAX_EDGES:,} more: {suggested('coterie maps edges TARGET')}")
    summary = click.style(visible(found.summary), fg="green" if found.healthy else "yellow", bold=True)
    echo(f"{summary}\n{visible(found.detail)}".rstrip())


async def _without_engine(app: App, config: NodeConfig, nodes: list[Contact]) -> Replication:
    """Query `nodes` and their peers directly, because the engine is unreachable."""
    bare = App(app.name)
    bare.use(ReplicationBlock)
    for each in app.declared(MergedMap).values():
        declare_map(bare, cast("Map", each), MergedMap)
    async with connect(
        bare, config=dataclasses.replace(config, engine="memory:", store="", events="", extensions=())
    ) as here:
        here.runtime.block(ReplicationBlock).contacts += nodes
        return await replication(here.runtime)


def _syncs(edge: EdgeRecord, map_name: str) -> bool:
    return any(subscription.partition("=")[0] == map_name for subscription in edge.sync)


def _number(number: int | None, style: str = "") -> Cell:
    if number is None:
        return "?", "dim"
    if number == 0:
        return "0", ""
    return f"{number:,}", style


def _lag(seconds: float) -> Cell:
    return (span(seconds), "yellow") if seconds else "-"


def _print(rows: list[dict[str, Cell]]) -> None:
    """Print a table without the columns that are empty in all rows."""
    used = {name for row in rows for name, cell in row.items() if cell}
    print_rows({name: cell for name, cell in row.items() if name in used} for row in rows)
    if rows and not on_terminal():  # On a terminal, a table has its own margin.
        echo("")


def _print_maps(maps: list[MapHealth]) -> None:
    rows = []
    for each in maps:
        row: dict[str, Cell] = {
            "map": (each.name, "bold"),
            "consistency": each.consistency,
            "copies": ("-", "dim"),
        }
        if each.consistency in {"eventual", "causal"}:
            row |= {
                "copies": _number(len(each.copies)),
                "keys": _number(each.keys),
                "undelivered": _number(each.undelivered, "yellow"),
                "waiting": _lag(each.waiting_s),
                "conflicts": _number(each.conflicts, "yellow"),
            }
        rows.append(row)
    _print(rows)


def _print_nodes(found: Replication, chosen: MapHealth | None) -> None:
    rows = []
    for node in found.nodes:
        row: dict[str, Cell] = {"node": (node.name, "bold"), "state": node.state}
        copies = chosen.copies if chosen else []
        copy = next((each for each in copies if each.node == node.name), None)
        if chosen and copy:
            row |= {
                "keys": _number(copy.keys),
                "behind": _number(copy.behind, "yellow"),
                "undelivered": _number(copy.undelivered, "yellow"),
                "waiting": _lag(copy.waiting_s),
            }
            if chosen.consistency == "causal" and node.counters:
                row["tokens refused"] = _number(node.counters.tokens_refused, "yellow")
        problem = node.refusal or node.problem
        disk = "" if chosen or node.disk_bytes is None else decimal(node.disk_bytes)
        row["disk"] = disk
        row["problem"] = (problem, "red") if problem else ""
        rows.append(row)
    _print(rows)
