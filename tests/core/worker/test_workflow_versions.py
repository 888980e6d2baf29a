"""A run of a later version is left to the nodes of that version if it has something that this one lacks."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest
from virtual import deploy, virtual

from coterie import App, Workflow, patched, receive, step
from coterie._ops.admin.run_details import show_run
from coterie.errors import InvalidConfiguration, Parked
from coterie.testing import Cluster


@dataclass
class Order:
    sku: str
    count: int = 1


@dataclass
class Noted(Order):
    note: str = ""


async def checkout(order: Order, gift: bool = False) -> None: ...
async def without_gift(order: Order) -> None: ...
async def with_a_note(order: Noted) -> None: ...
async def with_a_tip(order: Order, tip: int) -> None: ...
async def without_order(gift: bool) -> None: ...


@pytest.mark.parametrize(
    ("other", "arguments", "says"),
    [
        (without_gift, (Order("tea"),), None),
        (checkout, (Order("tea", 2), True), None),
        (
            with_a_note,
            (Noted("tea", note="x"),),
            "have a field 'note', which this version of the program does not declare",
        ),
        (with_a_tip, (Order("tea"), 1), "unknown field `tip`"),
        (without_order, (True,), "missing required field `order`"),
    ],
)
@virtual
async def test_a_version_knows_whether_it_can_continue_a_run(
    other: Any, arguments: tuple[Any, ...], says: str | None
) -> None:
    theirs, ours = App("shop"), App("shop")
    ours.workflow(checkout)
    workflow = theirs.workflow(name="checkout")(other)
    async with Cluster(theirs, nodes=1) as cluster:
        run = await workflow.options(after_s=5).start(*arguments)
        await deploy(cluster, ours)
        await asyncio.sleep(20)
        shown = await show_run(cluster.nodes[0].runtime, run.path)
    assert shown.status == ("queued" if says else "done")
    assert says in shown.problem if says else shown.problem is None


async def say(word: str) -> str:
    return word


@virtual
async def test_a_run_stays_with_its_version_and_its_patches() -> None:
    """One program after the other on the same data, as in an upgrade."""
    old, new = App("upgraded"), App("upgraded")
    go_on = old.signal("go_on", bool)
    new.signal("go_on", bool)

    @old.workflow
    @new.workflow
    async def greet() -> str:
        word = await step(say, "old")
        await receive(go_on)
        return word

    old_greet = old.declared(Workflow)["greet"]

    @new.workflow(name="greet", version=2)
    async def greet_again() -> str:
        await receive(go_on)
        return await step(say, "new")

    @old.workflow(name="part")
    async def old_part() -> str:
        await receive(go_on)
        return await step(say, "old")

    @new.workflow(name="part", patches=("polite",))
    async def new_part() -> str:
        await receive(go_on)
        return await step(say, "please") if patched("polite") else await step(say, "old")

    async with Cluster(old, nodes=1) as cluster:
        await old_greet.options(id="1").start()
        await old_part.options(id="1").start()
        await asyncio.sleep(1)

        await deploy(cluster, new)
        runs = [await greet_again.options(id=id_).start() for id_ in "12"] + [
            await new_part.options(id=id_).start() for id_ in "12"
        ]
        for run in runs:
            await run.signal(go_on, True)
        assert [await run.result() for run in runs] == ["old", "new", "old", "please"]
        waits = await new_part.options(id="3").start()
        await asyncio.sleep(1)

        await deploy(cluster, old)
        await old_part.handle("3").signal(go_on, True)
        await asyncio.sleep(20)
        shown = await show_run(cluster.nodes[0].runtime, waits.path)
        assert shown.status == "queued", "the old version leaves it alone"


@virtual
async def test_invalid_versions_and_patches_are_refused() -> None:
    app = App("sense")
    with pytest.raises(InvalidConfiguration, match="between 1 and 1,000,000, got 0"):
        app.workflow(version=0)(say)
    with pytest.raises(InvalidConfiguration, match="tuple of names"):
        app.workflow(patches="polite")(say)  # type: ignore[arg-type]

    @app.workflow
    async def body() -> bool:
        return patched("polite")

    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match="has no patch 'polite'"):
            await body()
