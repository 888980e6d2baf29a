"""Split maps: show where their partitions are, and move them."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import msgspec

from ...errors import CoterieError, InvalidArgument, Outcome, Unavailable
from ...kernel import Runtime
from ...ports import mask_url
from ...state.strong.splits.block import SplitBlock
from ...state.strong.splits.records import MAIN, Table
from .cluster import TIMEOUT_S
from .registry import action, find, query

if TYPE_CHECKING:
    from ...state.strong.splits.partitions import Partitions

__all__ = ["SplitDatabase", "SplitSummary", "drain_database", "find_split", "rebalance_split", "splits"]


class SplitDatabase(msgspec.Struct, frozen=True):
    """A database of a split, with the number of partitions that it has and that it will have."""

    id: str
    url: str
    partitions: int
    planned: int
    problem: str


class SplitSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A split and the progress of its moves."""

    name: str
    until: str
    maps: list[str]
    databases: list[SplitDatabase]
    to_move: int
    """How many partitions are not yet where the plan says."""
    moving: bool
    """Whether work is left, which includes deleting the old copies."""
    copied: int
    """About how many entries the current move has copied."""
    mover: str
    """The process that moves partitions now, if any."""


def _splits_of(runtime: Runtime) -> dict[str, Partitions]:
    return dict(runtime.bindings[SplitBlock].splits) if SplitBlock in runtime.bindings else {}


def find_split(runtime: Runtime, name: str) -> Partitions:
    """Return the split called `name`, or raise `InvalidArgument`."""
    return find("split", name, _splits_of(runtime))


@query("splits list")
async def splits(runtime: Runtime) -> list[SplitSummary]:
    """Return all splits. A database that hangs does not hold this up for long."""
    return await asyncio.gather(*(_summary(split) for _, split in sorted(_splits_of(runtime).items())))


async def _summary(split: Partitions) -> SplitSummary:
    routing = split.routing
    table, mover = await routing.refresh(), await routing.main.get(routing.keys.mover)
    owners, urls = table.owners, table.urls | routing.listed
    plan, ids = table.plan or owners, sorted({MAIN, *table.needed, *routing.listed})
    problems = await asyncio.gather(*(_problem(split, table, each) for each in ids))
    databases = [
        SplitDatabase(each, urls.get(each, ""), owners.count(each), plan.count(each), problem)
        for each, problem in zip(ids, problems, strict=True)
        if problem or each in table.needed or each in routing.listed
    ]
    new = {mask_url(url): error.message for url, error in routing.unreached.items()}
    known = {each.url for each in databases}
    return SplitSummary(
        name=routing.name,
        until=routing.sharding.until,
        maps=sorted(routing.sharding.maps),
        databases=databases + [SplitDatabase("?", url, 0, 0, new[url]) for url in new if url not in known],
        to_move=table.to_move,
        moving=table.next_move() is not None,
        copied=table.move.copied if table.move else 0,
        mover=mover.value.decode() if mover else "",
    )


async def _problem(split: Partitions, table: Table, database: str) -> str:
    routing = split.routing
    try:
        async with asyncio.timeout(TIMEOUT_S.get()):
            for seen in await split.guards(database, range(len(table.placements))):
                if seen.place.database == database:
                    await split.verify(seen)
            unused = database == MAIN and MAIN not in table.needed
            if unused and (name := await routing.map_with_data(routing.main, table.sharding.maps)):
                return f"it has entries of {name!r} from a program that did not know the split"
    except CoterieError as error:
        return str(error)
    except TimeoutError:
        return "it does not answer"
    return ""


_CONSEQUENCE = "Nodes copy entries in the background. Each partition pauses briefly, and its versions rise."


@action(
    "splits rebalance --no-wait",
    title="Spread {name} evenly over all its databases?",
    consequence=_CONSEQUENCE,
    done="{result} partitions will move.",
)
async def rebalance_split(runtime: Runtime, name: str) -> int:
    """Plan equal shares for all configured databases; return how many partitions will move."""
    routing = find_split(runtime, name).routing
    await routing.reach()
    if routing.unreached:
        raise Unavailable(f"cannot reach {routing.why_unreached()}", outcome=Outcome.NOT_APPLIED)
    if not routing.listed:
        raise InvalidArgument(f"no databases are configured for {name!r}", hint=f"--store {name}=URL,URL")
    return (await runtime.block(SplitBlock).plan(find_split(runtime, name), lambda _: routing.listed)).to_move


@action(
    "splits drain --no-wait",
    title="Move all partitions of {name} out of {database}?",
    consequence=_CONSEQUENCE,
    done="{result} partitions will move.",
)
async def drain_database(runtime: Runtime, name: str, database: str) -> int:
    """Plan to empty the database with this id or URL; return how many partitions will move.

    They go to the other databases that are in use; failing that to unused ones, or else to the main one.
    """
    split = find_split(runtime, name)
    routing = split.routing
    urls = (await routing.refresh()).urls | routing.listed
    ids = {MAIN: MAIN} | {each: each for each in urls} | {url: each for each, url in urls.items()}
    if (drained := ids.get(mask_url(database))) is None:
        known = ", ".join(sorted({MAIN, *urls}))
        raise InvalidArgument(f"{name!r} has no database {mask_url(database)!r}", hint=f"there are: {known}")

    def others(table: Table) -> set[str]:
        for candidates in (table.plan, routing.listed, (MAIN,)):
            if found := set(candidates) - {drained}:
                return found
        raise InvalidArgument(f"{name!r} has no other database", hint=f"--store {name}=URL,URL")

    return (await runtime.block(SplitBlock).plan(split, others)).to_move
