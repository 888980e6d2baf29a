"""`coterie splits`: where the partitions of split maps are, and moving them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import click
import msgspec

from ..errors import Unavailable
from ..gateway.admin.splits import SplitSummary, drain_database, find_split, rebalance_split, splits
from ..kernel import Runtime
from ..ports.background import cancel_and_wait
from ..state.strong.splits.block import SplitBlock
from .options import Command, ListGroup, as_json, engine_options, epilog, load, target, with_runtime
from .output import echo, print_json, print_table

__all__ = ["command"]

_URLS = "--store customers=postgres://a/shop,postgres://b/shop"
_no_wait = click.option("--no-wait", is_flag=True, help="Only plan the move. Running nodes carry it out.")


@click.group("splits", cls=ListGroup)
def command() -> None:
    """Show and move the partitions of maps that are split over several databases.

    `coterie splits TARGET` lists them. Give each command the same --store as the nodes.
    """


@command.command("list", cls=Command, epilog=epilog(f"coterie splits shop:app {_URLS}"))
@target
@engine_options
@as_json
def list_(target: str, json_: bool, **options: Any) -> None:
    """Show how many partitions each database has, and the progress of moves."""
    app, config, _ = load(target, options)
    _print(with_runtime(app, config, splits), json_)


@command.command(cls=Command, epilog=epilog(f"coterie splits rebalance shop:app customers {_URLS}"))
@target
@click.argument("name")
@_no_wait
@engine_options
@as_json
def rebalance(name: str, **options: Any) -> None:
    """Spread the split NAME evenly over all its databases, while the app runs.

    To add a database, first restart the nodes with the longer list.
    """
    _move(name, lambda runtime: rebalance_split(runtime, name), **options)


@command.command(cls=Command, epilog=epilog(f"coterie splits drain shop:app customers db-4k7x2m {_URLS}"))
@target
@click.argument("name")
@click.argument("database")
@_no_wait
@engine_options
@as_json
def drain(name: str, database: str, **options: Any) -> None:
    """Move all partitions out of DATABASE, an id or a URL. Afterwards you can remove it from --store."""
    _move(name, lambda runtime: drain_database(runtime, name, database), **options)


def _move(
    name: str,
    plan: Callable[[Runtime], Awaitable[int]],
    *,
    target: str,
    no_wait: bool,
    json_: bool,
    **options: Any,
) -> None:
    app, config, _ = load(target, options)

    async def summary(runtime: Runtime) -> SplitSummary:
        return next(each for each in await splits(runtime) if each.name == name)

    async def report(runtime: Runtime) -> None:
        while not json_:
            await asyncio.sleep(2)
            if (now := await summary(runtime)).moving:
                echo(_progress(now), err=True)

    async def body(runtime: Runtime) -> SplitSummary:
        await plan(runtime)
        reporting = asyncio.create_task(report(runtime))
        try:
            while not (no_wait or await runtime.block(SplitBlock).move(find_split(runtime, name))):  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        except Unavailable as error:
            error.hint = error.hint or "running nodes resume the move, and so does this command"
            raise
        finally:
            await cancel_and_wait([reporting])
        return await summary(runtime)

    _print([with_runtime(app, config, body)], json_)


def _progress(split: SplitSummary) -> str:
    left = f"{split.to_move} partitions to move" if split.to_move else "deleting the old copies"
    copied = f", {split.copied:,} entries copied" if split.copied and split.to_move else ""
    who = f"{split.mover} is working on it" if split.mover else "waiting for a node to take it up"
    return f"{split.name}: {left}{copied}; {who}."


def _print(found: list[SplitSummary], json_: bool) -> None:
    if json_:
        print_json(msgspec.to_builtins(found))
    elif not found:
        echo("No map is split. See app.split, or --store NAME=URL,URL.")
    else:
        rows = [
            (
                s.name,
                db.id,
                db.url,
                str(db.partitions),
                str(db.planned),
                (db.problem, "red") if db.problem else "ok",
            )
            for s in found
            for db in s.databases
        ]
        print_table(("split", "database", "URL", "partitions", "planned", "state"), rows)
        for split in found:
            if split.moving:
                echo(_progress(split))
