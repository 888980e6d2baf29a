"""`coterie maps` and `coterie edges`: all maps of an app, and how their replicas are doing."""

from __future__ import annotations

import asyncio
import dataclasses
import shlex
import time
from collections.abc import Iterator
from typing import Literal

import click
import msgspec
from rich.filesize import decimal

from ..edge.registry import EdgeRecord
from ..errors import Conflict, Outcome, Unavailable
from ..gateway.admin.edges import edges
from ..gateway.admin.registry import find
from ..gateway.admin.replicas import (
    ComparedKey,
    Comparison,
    MapHealth,
    Replication,
    compare_replicas,
    replication,
    survey,
)
from ..gateway.admin.text import counted, listed, span
from ..gateway.admin.values import Limit
from ..kernel import Runtime
from ..node import App, NodeConfig, connect
from ..node.data_file import check_new, write_replica
from ..state.merged.backup import new_backup, replicas_in, roster_in
from ..state.merged.block import ReplicationBlock
from ..state.merged.directories import replicas_directory
from ..state.merged.maps import MergedMap
from .generator import File, Generated, Program, command, view
from .options import as_json, engine_options, run_async, tenant
from .output import Cell, advise, echo, note, on_terminal, print_json, print_rows, visible

__all__ = ["backup", "compare", "list_edges", "list_maps"]

_MAX_EDGES = 20


@command("maps list")
def list_maps(program: Program, name: str | None = None) -> None:
    """Show the maps of TARGET and the nodes that replicate them, or each replica of the map NAME.

    "behind" is how many changes the slowest replica lacks, and "lag" the age of the oldest of them.
    "conflicts" counts keys with concurrent values, and "hints" the changes that wait for their owners.

    Examples:
        coterie maps shop.py
        coterie maps shop.py carts                # each replica of one map
        coterie maps shop.py --json | jq .healthy
    """
    app, config, target = program.app, program.config, program.target
    try:
        found, far = program.run(lambda runtime: asyncio.gather(replication(runtime), edges(runtime)))
    except Unavailable as error:
        if not app.declared(MergedMap) or not replicas_in(replicas_directory(app.name, config)):
            raise
        note(f"{error.message}; asking the nodes that the replicas on this machine know")
        found, far = run_async(_without_engine(app, config)), []
    if name is not None:
        found = msgspec.structs.replace(
            found, maps=[find("map", name, {each.name: each for each in found.maps})]
        )
    if program.json:
        print_json({**msgspec.structs.asdict(found), "edges": far})
        return
    _print_maps(found.maps)
    if found.nodes:
        _print_nodes(found, found.maps[0] if name else None)
    if far := [each for each in far if name in {None, *(part.partition("=")[0] for part in each.sync)}]:
        _print_edges(far[:_MAX_EDGES])
        if len(far) > _MAX_EDGES:
            echo(f"and {len(far) - _MAX_EDGES:,} more: coterie edges {target}")
    summary = click.style(visible(found.summary), fg="green" if found.healthy else "yellow", bold=True)
    echo(f"{summary}\n{visible(found.detail)}".rstrip())
    worth_a_look = [
        f"{each.name} --only different" for each in found.maps if each.behind and not found.healthy
    ]
    worth_a_look += [f"{each.name} --only conflicts" for each in found.maps if each.conflicts]
    if worth_a_look:
        advise(f"coterie maps compare {target} {worth_a_look[0]}")


async def _without_engine(app: App, config: NodeConfig) -> Replication:
    """Find the nodes by the roster on this machine's disk, since the engine is beyond the partition."""
    bare = App(app.name)
    bare.features |= app.features & {"replication", "sessions"}
    for each in app.declared(MergedMap).values():
        bare.declare("map", each)
    roster, _ = roster_in(replicas_directory(app.name, config))
    async with connect(bare, config=dataclasses.replace(config, engine="memory:", store="", log="")) as here:
        here.runtime.block(ReplicationBlock).roster.merge(roster.records.values())
        return await replication(here.runtime)


def _number(number: int | None, style: str = "") -> Cell:
    return ("?", "dim") if number is None else (f"{number:,}", style if number else "")


def _lag(seconds: float) -> Cell:
    return (span(seconds), "yellow") if seconds else "-"


def _print(rows: list[dict[str, Cell]]) -> None:
    """Print a table without the columns that are empty in all rows."""
    used = {name for row in rows for name, cell in row.items() if cell}
    print_rows({name: cell for name, cell in row.items() if name in used} for row in rows)
    if rows and not on_terminal():  # There, a table has a margin of its own.
        echo("")


def _print_maps(maps: list[MapHealth]) -> None:
    rows = []
    for each in maps:
        row: dict[str, Cell] = {
            "map": (each.name, "bold"),
            "consistency": each.consistency,
            "replicas": ("engine", "dim"),
        }
        if each.consistency != "strong":
            row |= {
                "replicas": (
                    f"{each.available} of {each.wanted}",
                    "green" if 0 < each.wanted <= each.available else "red",
                ),
                "keys": _number(each.keys),
                "behind": _number(each.behind, "yellow"),
                "lag": _lag(each.lag_s),
                "conflicts": _number(each.conflicts, "yellow"),
                "hints": _number(each.hints, "yellow") if each.replicas else "",
            }
        rows.append(row)
    _print(rows)


def _print_nodes(found: Replication, chosen: MapHealth | None) -> None:
    rows = []
    for node in found.nodes:
        state = f"{node.state} for {span(node.silent_s)}" if node.silent_s else node.state
        row: dict[str, Cell] = {"node": (node.name, "bold"), "state": state}
        if chosen and (copy := next((each for each in chosen.copies if each.node == node.name), None)):
            row |= {
                "keys": _number(copy.keys),
                "behind": _number(copy.behind, "yellow"),
                "lag": _lag(copy.lag_s),
            }
            if chosen.consistency == "causal" and node.counters:
                row["sessions refused"] = _number(node.counters.sessions_refused, "yellow")
            if chosen.replicas:
                row |= {"partitions": _number(copy.partitions), "hints": _number(copy.hints, "yellow")}
        cut = node.cannot_reach + ["the engine"] * node.lost_engine
        problem = node.refusal or (f"cannot reach {listed(cut)}" if cut else "")
        disk = "" if chosen or node.disk_bytes is None else decimal(node.disk_bytes)
        rows.append(row | {"disk": disk, "problem": problem and (problem, "red")})
    _print(rows)


@command("maps compare", (tenant, engine_options, as_json))
def compare(
    program: Program,
    name: str,
    key: str = "",
    *,
    prefix: str = "",
    only: Literal["different", "conflicts"] | None = None,
    after: str = "",
    limit: Limit = 50,
) -> None:
    """Show what each replica of the map NAME holds for KEY, or for all keys. Nothing is repaired.

    Options:
        --prefix: Only keys that start with this.
        --only: Only keys that differ, or have concurrent values.
        --after KEY: Continue after this key.
        --limit: At most so many keys.

    Examples:
        coterie maps compare shop.py carts ada
        coterie maps compare shop.py carts --only different
        coterie maps compare shop.py profiles --only conflicts --json
    """

    async def read(runtime: Runtime) -> Comparison:
        keys, silent, last = list[ComparedKey](), set[str](), after
        while True:
            page = await compare_replicas(
                runtime, name, key, prefix=prefix, only=only or "", after=last, limit=limit - len(keys)
            )
            keys, silent, last = keys + page.keys, silent | set(page.silent), page.after
            if not last or len(keys) == limit:
                return Comparison(page.nodes, sorted(silent), keys, last)

    found = program.run(read)
    if program.json:
        print_json(found)
        return
    _print([row for each in found.keys for row in _variants(each)])
    if not found.keys:
        echo("No key matches.")
    if found.after:
        echo(f"For more, add --after={visible(shlex.quote(found.after))}")
    if found.silent:
        echo(click.style(f"This is incomplete: {listed(found.silent)} did not answer.", fg="yellow"))


def _variants(compared: ComparedKey) -> Iterator[dict[str, Cell]]:
    """Yield a row for each different state of a key."""
    for variant, value in sorted({each.variant: each for each in compared.values.values()}.items()):
        yield {
            "key": "" if variant else (compared.key, "bold"),
            "nodes": ", ".join(node for node, each in compared.values.items() if each.variant == variant),
            "value": ("absent" if value.absent else str(value.value), "yellow" * compared.differs),
            "concurrent values": ", ".join(value.concurrent),
        }


@command("maps backup")
def backup(program: Program, file: File, *, partial: bool = False) -> None:
    """Save the eventual and causal maps of running nodes to a new FILE.

    It has every write that a node acknowledged before the command began. The engine's backups do not.

    Options:
        --partial: Do without the replicas that do not answer.

    Examples:
        coterie maps backup shop.py maps.data
        coterie data import shop.py maps.data    # restores it
    """
    check_new(file)

    async def save(runtime: Runtime) -> tuple[int, list[str]]:
        found = await survey(runtime)
        if not found.reports:
            hint = "start a node, or use `coterie data export`, which reads the files of stopped nodes"
            raise Unavailable("no replica answers", hint=hint, outcome=Outcome.NOT_APPLIED)
        if found.silent and not partial:
            raise Unavailable(
                f"{listed(found.silent)} did not answer, and may have writes that no other node has",
                hint="try again, or add --partial; if it is gone for good, run `coterie maps forget`",
                outcome=Outcome.NOT_APPLIED,
            )
        async with new_backup(program.app, runtime.ports.entropy) as merged:
            merged.check_layouts(found.block.roster)
            for node, report in found.reports.items():
                for log, state in report.logs.items():
                    if merged.lacks(log, state.seen):
                        await merged.add_node(found.block, node, log)
            if any(
                merged.lacks(log, e.seen)
                for report in found.reports.values()
                for log, e in report.logs.items()
            ):
                raise Conflict("a partition moved to another node during the backup", hint="try again")
            write_replica(file, program.app.name, merged.records())
            return len(merged), found.silent

    keys, silent = program.run(save)
    without = f", without {listed(silent)}" if silent else ""
    program.report(f"{counted(keys, 'key')}: saved to {file}{without}", keys=keys, silent=silent)


def _print_edges(found: list[EdgeRecord], _: object = None) -> None:
    """Print a table of edges, and what the centre has refused them."""
    rows = []
    for each in found:
        state = f"on {each.node}" if each.connected else f"away {span(time.time() - each.seen_at)}"
        access = {"principal": each.principal, "expires": each.expires or None, "syncs": list(each.sync)}
        traffic = {"bytes_up": each.bytes_sent, "bytes_down": each.bytes_received}
        rows.append({"edge": each.name, "state": state, **access, **traffic})
    print_rows(rows, "No edge node has connected.")
    for each in found:
        if each.problem:
            echo(f"warning: {each.name}: {each.problem}")


list_edges: Generated = view(edges)(_print_edges)
