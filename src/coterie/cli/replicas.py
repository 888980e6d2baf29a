"""`coterie maps`: all maps of an app, and how their replicas are doing."""

from __future__ import annotations

import asyncio
import dataclasses
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec
from rich.filesize import decimal

from ..errors import Conflict, Outcome, Unavailable
from ..gateway.admin.edges import edges
from ..gateway.admin.registry import find
from ..gateway.admin.replicas import (
    ComparedKey,
    Comparison,
    MapHealth,
    Replication,
    accept_replica,
    compare_replicas,
    forget_replica,
    replication,
    survey,
)
from ..gateway.admin.text import counted, listed, span
from ..kernel import Runtime
from ..node import App, NodeConfig, connect
from ..node.data_file import check_new, write_replica
from ..state.merged.backup import new_backup, replicas_in, roster_in
from ..state.merged.block import ReplicationBlock
from ..state.merged.directories import replicas_directory
from ..state.merged.maps import MergedMap
from .edges import show_edges
from .maps import command as entries
from .options import (
    Command,
    ListGroup,
    as_json,
    engine_options,
    epilog,
    load,
    run_async,
    target,
    tenant,
    with_runtime,
)
from .output import echo, on_terminal, print_json, print_table, visible

__all__ = ["command"]

_EXAMPLES = (
    "coterie maps shop.py",
    "coterie maps shop.py carts                # each replica of one map",
    "coterie maps shop.py --json | jq .healthy",
)
_MAX_EDGES = 20
Cell = tuple[str, str] | str


@click.group("maps", cls=ListGroup, epilog=epilog(*_EXAMPLES, "coterie maps compare shop.py carts ada"))
def command() -> None:
    """Show the maps of an app, and how far their replicas agree.

    The commands that read and write entries are those of `coterie map`.
    """


for _name in ("get", "put", "delete", "scan", "watch"):
    command.add_command(entries.commands[_name])


@command.command("list", cls=Command, epilog=epilog(*_EXAMPLES))
@target
@click.argument("name", required=False)
@engine_options
@as_json
def list_(target: str, name: str | None, json_: bool, **options: Any) -> None:
    """Show the maps of TARGET and the nodes that replicate them, or each replica of the map NAME.

    "behind" is how many changes the slowest replica lacks, and "lag" the age of the oldest of them.
    "conflicts" counts keys with concurrent values, and "hints" the changes that wait for their owners.
    """
    app, config, _ = load(target, options)
    try:
        found, far = with_runtime(
            app, config, lambda runtime: asyncio.gather(replication(runtime), edges(runtime))
        )
    except Unavailable as error:
        if not app.declared(MergedMap) or not replicas_in(replicas_directory(app.name, config)):
            raise
        note = f"{error.message}; asking the nodes that the replicas on this machine know"
        echo(click.style("note:  ", fg="yellow") + visible(note), err=True)
        found, far = run_async(_without_engine(app, config)), []
    if name is not None:
        found = msgspec.structs.replace(
            found, maps=[find("map", name, {each.name: each for each in found.maps})]
        )
    if json_:
        print_json({**msgspec.structs.asdict(found), "edges": far})
        return
    _print_maps(found.maps)
    if found.nodes:
        _print_nodes(found, found.maps[0] if name else None)
    if far := [each for each in far if name in {None, *(part.partition("=")[0] for part in each.sync)}]:
        show_edges(far[:_MAX_EDGES])
        if len(far) > _MAX_EDGES:
            echo(f"and {len(far) - _MAX_EDGES:,} more: coterie edges {target}")
    summary = click.style(visible(found.summary), fg="green" if found.healthy else "yellow", bold=True)
    echo(f"{summary}\n{visible(found.detail)}".rstrip())
    worth_a_look = [
        f"{each.name} --only different" for each in found.maps if each.behind and not found.healthy
    ]
    worth_a_look += [f"{each.name} --only conflicts" for each in found.maps if each.conflicts]
    if worth_a_look:
        echo(click.style("try:   ", fg="cyan") + f"coterie maps compare {target} {worth_a_look[0]}")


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
    columns = [name for name in max(rows, key=len, default={}) if any(row.get(name) for row in rows)]
    if rows:
        print_table(columns, ([row.get(name, "") for name in columns] for row in rows))
        if not on_terminal():  # There, a table has a margin of its own.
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
        style = {"up": "green", "unreachable": "red", "stopped": "dim"}[node.state]
        row: dict[str, Cell] = {"node": (node.name, "bold"), "state": (state, style)}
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


@command.command(
    "compare",
    cls=Command,
    epilog=epilog(
        "coterie maps compare shop.py carts ada",
        "coterie maps compare shop.py carts --only different",
        "coterie maps compare shop.py profiles --only conflicts --json",
    ),
)
@target
@click.argument("name")
@click.argument("key", default="")
@click.option("--prefix", default="", help="Only keys that start with this.")
@click.option(
    "--only",
    type=click.Choice(["different", "conflicts"]),
    help="Only keys that differ, or have concurrent values.",
)
@click.option("--after", default="", metavar="KEY", help="Continue after this key.")
@click.option(
    "--limit", type=click.IntRange(1, 500), default=50, show_default=True, help="At most so many keys."
)
@tenant
@engine_options
@as_json
def compare(
    target: str,
    name: str,
    key: str,
    prefix: str,
    only: Any,
    after: str,
    limit: int,
    json_: bool,
    **options: Any,
) -> None:
    """Show what each replica of the map NAME holds for KEY, or for all keys. Nothing is repaired."""
    app, config, _ = load(target, options)

    async def read(runtime: Runtime) -> Comparison:
        keys, silent, last = list[ComparedKey](), set[str](), after
        while True:
            page = await compare_replicas(
                runtime, name, key, prefix=prefix, only=only or "", after=last, limit=limit - len(keys)
            )
            keys, silent, last = keys + page.keys, silent | set(page.silent), page.after
            if not last or len(keys) == limit:
                return Comparison(page.nodes, sorted(silent), keys, last)

    found = with_runtime(app, config, read)
    if json_:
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


@command.command("forget", cls=Command, epilog=epilog("coterie maps forget shop.py shop-3"))
@target
@click.argument("node")
@engine_options
@as_json
def forget(target: str, node: str, json_: bool, **options: Any) -> None:
    """Stop waiting for NODE, which is gone for good.

    The other nodes drop the history and the tombstones that they kept for it, and rebuild its partitions. If
    it returns after all, its writes are merged, unless they may undo removals: see `coterie maps accept`.
    """
    app, config, _ = load(target, options)
    with_runtime(app, config, lambda runtime: forget_replica(runtime, node))
    if json_:
        print_json({"forgotten": node})
    else:
        echo(f"The other nodes no longer wait for {node}.")


@command.command("accept", cls=Command, epilog=epilog("coterie maps accept shop.py shop-3"))
@target
@click.argument("node")
@engine_options
@as_json
def accept(target: str, node: str, json_: bool, **options: Any) -> None:
    """Merge the writes of NODE, which is quarantined.

    A forgotten node is quarantined if it returns with writes that may undo removals whose tombstones are
    gone. Its log names the keys, and `coterie maps compare` shows both values.
    """
    app, config, _ = load(target, options)
    with_runtime(app, config, lambda runtime: accept_replica(runtime, node))
    if json_:
        print_json({"accepted": node})
    else:
        echo(f"The writes of {node} are being merged.")


@command.command(
    "backup",
    cls=Command,
    epilog=epilog(
        "coterie maps backup shop.py maps.data", "coterie data import shop.py maps.data    # restores it"
    ),
)
@target
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--partial", is_flag=True, help="Do without the replicas that do not answer.")
@engine_options
@as_json
def backup(target: str, file: Path, partial: bool, json_: bool, **options: Any) -> None:
    """Save the eventual and causal maps of running nodes to a new FILE.

    It has every write that a node acknowledged before the command began. The engine's backups do not.
    """
    app, config, _ = load(target, options)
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
        async with new_backup(app, runtime.ports.entropy) as merged:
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
            write_replica(file, app.name, merged.records())
            return len(merged), found.silent

    keys, silent = with_runtime(app, config, save)
    if json_:
        print_json({"keys": keys, "silent": silent})
    else:
        echo(f"{counted(keys, 'key')}: saved to {file}" + (f", without {listed(silent)}" if silent else ""))
