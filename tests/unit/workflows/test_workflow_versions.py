"""A run of a later version is left to the nodes of that version if it has something that this one lacks."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pytest

from coterie import App, Parked, patched, step, wait_for
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.testing import Cluster
from coterie.work.workflows import Workflow


@dataclass
class Order:
    sku: str
    count: int = 1


async def checkout(order: Order, gift: bool = False) -> None: ...


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({"order": {"sku": "tea"}}, None),
        ({"order": {"sku": "tea", "count": 2}, "gift": True}, None),
        ({"order": {"sku": "tea", "note": "x"}}, "have a field 'note', which is not known here"),
        ({"order": {"sku": "tea"}, "tip": 1}, "unknown field `tip`"),
        ({"gift": True}, "missing required field `order`"),
    ],
)
def test_a_version_knows_whether_it_can_go_on_with_a_run(arguments: Any, says: str | None) -> None:
    workflow: Workflow[..., None] = Workflow("checkout", checkout)
    if says is None:
        workflow.check(msgspec.msgpack.encode(arguments))
        return
    with pytest.raises(InvalidArgument, match=says):
        workflow.check(msgspec.msgpack.encode(arguments))


async def say(word: str) -> str:
    return word


async def test_a_run_stays_with_its_version_and_its_patches(tmp_path: Path) -> None:
    """One program after the other on the same data, as in an upgrade."""
    engine = f"sqlite:///{tmp_path}/upgraded.db"
    old, new = App("upgraded"), App("upgraded")
    go_on = old.signal("go_on", bool)
    new.signal("go_on", bool)

    @old.workflow
    @new.workflow
    async def greet() -> str:
        word = await step(say, "old")
        await wait_for(go_on)
        return word

    old_greet = old.workflows["greet"]

    @new.workflow(name="greet", version=2)
    async def greet_again() -> str:
        await wait_for(go_on)
        return await step(say, "new")

    @old.workflow(name="part")
    async def old_part() -> str:
        await wait_for(go_on)
        return await step(say, "old")

    @new.workflow(name="part", patches=("polite",))
    async def new_part() -> str:
        await wait_for(go_on)
        return await step(say, "please") if patched("polite") else await step(say, "old")

    async with Cluster(old, nodes=1, engine=engine):
        await old_greet.start(id="1")
        await old_part.start(id="1")
        while {(await old_greet.runs().read(f"{name}/1")).status for name in ("greet", "part")} != {"due"}:
            await asyncio.sleep(0.005)
    async with Cluster(new, nodes=1, engine=engine):
        runs = [await greet_again.start(id=id_) for id_ in "12"] + [
            await new_part.start(id=id_) for id_ in "12"
        ]
        for run in runs:
            await run.signal(go_on, True)
        assert [await run.result() for run in runs] == ["old", "new", "old", "please"]
        waits = await new_part.start(id="3")
        while (await new_part.runs().read(waits.path)).status != "due":
            await asyncio.sleep(0.005)
    async with Cluster(old, nodes=1, engine=engine):
        await old_part.handle("3").signal(go_on, True)
        await asyncio.sleep(0.1)
        assert (await old_part.runs().read(waits.path)).status == "due", "the old version leaves it alone"


async def test_versions_and_patches_that_make_no_sense_are_refused() -> None:
    app = App("sense")
    with pytest.raises(InvalidConfiguration, match="between 1 and 1,000,000, not 0"):
        app.workflow(version=0)(say)
    with pytest.raises(InvalidConfiguration, match="tuple of names"):
        app.workflow(patches="polite")(say)  # type: ignore[arg-type]

    @app.workflow
    async def body() -> bool:
        return patched("polite")

    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match="has no patch 'polite'"):
            await body()
