"""A workflow of another app is started once, and its result, failure and cancellation cross the boundary."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest
from virtual import until, virtual

from coterie import App, CoterieError, Retry, sleep, step
from coterie._ops.admin.run_details import show_run
from coterie.access import Role, grant
from coterie.errors import (
    Cancelled,
    InvalidArgument,
    InvalidConfiguration,
    NotFound,
    Parked,
    PermissionDenied,
    RemoteError,
    TimedOut,
)
from coterie.services import export_workflow, remote_workflow
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

shipping = App("shipping")
web = App("web")
portal = App("portal")
stranger = App("stranger")
PARTNER = grant(shipping, Role("partner"), to=["app:web", "app:portal"])
happened: list[str] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    happened.clear()


@dataclass(frozen=True)
class Parcel:
    order: str
    grams: int


class NoAddress(CoterieError):
    pass


shipping.error(status=409)(NoAddress)
web.error(status=409)(NoAddress)


async def pack(order: str) -> None:
    happened.append(f"pack {order}")


async def unpack(order: str) -> None:
    happened.append(f"unpack {order}")


async def label(order: str) -> None:
    if order == "lost":
        raise NoAddress("nobody lives there")
    if order == "bug":
        raise KeyError("internals")


@export_workflow(shipping, allow=PARTNER)
@shipping.workflow(name="ship")
async def provided(order: str, after_s: float = 0) -> Parcel:
    await step(pack, order, undo=unpack)
    await sleep(after_s)
    if order == "parked" and "fixed" not in happened:
        raise KeyError("a bug in a body parks the run")
    await step(label, order, retry=Retry(attempts=1))
    return Parcel(order, 250)


@export_workflow(shipping, allow=PARTNER)
@shipping.task(name="weigh")
def provided_task(order: str) -> int:
    happened.append(f"weigh {order}")
    return 250


@shipping.workflow(name="internal")
async def not_exported() -> None: ...


async def ship(order: str, after_s: float = 0) -> Parcel:
    raise AssertionError("the body must not run")


ship_for_portal = remote_workflow(portal, app="shipping")(ship)
ship_for_stranger = remote_workflow(stranger, app="shipping")(ship)
remote_ship = remote_workflow(web, app="shipping")(ship)


@remote_workflow(web, app="shipping")
async def weigh(order: str, unit: str = "not known to the provider") -> int:
    raise AssertionError("the body must not run")


@remote_workflow(web, app="shipping")
async def internal() -> None: ...


async def charge(order: str) -> None: ...


async def refund(order: str) -> None:
    happened.append(f"refund {order}")


@web.workflow
async def checkout(order: str, after_s: float = 0, timeout_s: float | None = None) -> Parcel:
    await step(charge, order, undo=refund)
    return await step(remote_ship, order, after_s, timeout_s=timeout_s)


@web.workflow
async def start_and_wait(order: str) -> Parcel:
    handle = await step(remote_ship.start, order)
    await sleep(100)
    return await step(handle.result)


@web.workflow
async def uses_internal() -> None:
    await step(internal)


async def runs_of_shipping(cluster: Cluster) -> list[str]:
    with cluster.on(shipping):
        return [str(run.status) for run in await provided.find()]


def cluster_of(*others: App) -> Cluster:
    return Cluster(web, shipping, *others, nodes=1)


@virtual
async def test_results_arrive_from_a_child_a_handle_and_a_task() -> None:
    async with cluster_of():
        assert await checkout("a") == Parcel("a", 250)
        assert await start_and_wait("b") == Parcel("b", 250)
        assert await weigh("c") == 250
        with pytest.raises(InvalidArgument, match="unit"):
            await weigh("d", "kg")
    assert happened == ["pack a", "pack b", "weigh c"]


@virtual
async def test_a_failure_arrives_and_both_sides_undo() -> None:
    async with cluster_of():
        with pytest.raises(NoAddress, match="nobody lives there"):
            await checkout("lost")
        assert happened == ["pack lost", "unpack lost", "refund lost"]
        with pytest.raises(RemoteError, match="of the app 'shipping'") as bug:
            await checkout("bug")
        assert "internals" not in str(bug.value)


@virtual
async def test_cancelling_the_parent_cancels_the_child_before_the_parent_undoes() -> None:
    async with cluster_of() as cluster:
        handle = await checkout.start("a", 500)
        await asyncio.sleep(100)
        await handle.cancel()
        with pytest.raises(Cancelled):
            await handle.result()
        assert await runs_of_shipping(cluster) == ["cancelled"]
    assert happened == ["pack a", "unpack a", "refund a"]


@virtual
async def test_the_timeout_of_the_step_cancels_the_child() -> None:
    async with cluster_of():
        with pytest.raises(TimedOut, match="of the app 'shipping'"):
            await checkout("a", 500, 20)
    assert happened == ["pack a", "unpack a", "refund a"]


@virtual
async def test_a_cancellation_while_the_provider_is_down_leaves_no_run_going() -> None:
    async with cluster_of() as cluster:
        cluster.network.cut("web", "shipping")
        handle = await checkout.start("a", 500)
        await asyncio.sleep(10)
        await handle.cancel()
        await asyncio.sleep(10)
        cluster.network.heal("web", "shipping")
        with pytest.raises(Cancelled):
            await handle.result()
        assert await runs_of_shipping(cluster) == ["cancelled"]
    assert happened == ["refund a"]


@virtual
async def test_the_child_starts_once_although_both_apps_are_killed() -> None:
    async with cluster_of() as cluster:
        handle = await checkout.start("a", 30)
        await until(lambda: happened, every_s=0.001)
        for each in (cluster, cluster.of(shipping), cluster):
            await each.kill(0)
            await asyncio.sleep(5)
            await each.add()
        assert await handle.result() == Parcel("a", 250)
        assert await runs_of_shipping(cluster) == ["done"]


@virtual
async def test_a_waiting_parent_is_unloaded_and_names_its_child() -> None:
    async with cluster_of() as cluster:
        handle = await checkout.options(id="1").start("a", 500)
        await asyncio.sleep(300)
        assert (await handle.status()).status == "waiting"
        shown = await show_run(cluster.nodes[0].runtime, "checkout/1")
        with cluster.on(shipping):
            [child] = await provided.find()
        name = f"the run ship/{child.id} of the app 'shipping'"
        assert shown.story.endswith(f"waits for {name}.")
        await handle.result()
        shown = await show_run(cluster.nodes[0].runtime, "checkout/1")
        assert [step.remote_run for step in shown.steps] == [None, name]


@virtual
async def test_a_parent_says_that_its_child_is_parked_and_continues_after_a_retry() -> None:
    async with cluster_of() as cluster:
        handle = await checkout.options(id="1").start("parked")
        await asyncio.sleep(30)
        assert "'shipping' is parked" in (await show_run(cluster.nodes[0].runtime, "checkout/1")).story
        happened.append("fixed")
        with cluster.on(shipping):
            [child] = await provided.find()
            await provided.handle(child.id).retry()
        assert await handle.result() == Parcel("parked", 250)


@virtual
async def test_a_handle_is_only_for_the_app_that_started_the_run() -> None:
    async with cluster_of(portal, stranger) as cluster:
        handle = await remote_ship.start("a", 500)
        with cluster.on(portal):
            with pytest.raises(NotFound):
                await ship_for_portal.handle(handle.id).status()
            with pytest.raises(CoterieError):
                await ship_for_portal.handle(handle.id).cancel()
        with cluster.on(stranger), pytest.raises(PermissionDenied):
            await ship_for_stranger.start("b")
        await asyncio.sleep(10)
        assert await handle.status() in {"running", "waiting"}
        await handle.cancel()
        with pytest.raises(Cancelled):
            await handle.result()
    assert happened == ["pack a", "unpack a"]


@virtual
async def test_a_workflow_that_is_not_exported_cannot_be_started() -> None:
    async with cluster_of():
        with pytest.raises(NotFound, match="@export_workflow"):
            await internal.start()
        with pytest.raises(Parked, match="@export_workflow"):
            await uses_internal()


def test_only_a_declared_workflow_can_be_exported() -> None:
    function: Any = pack
    with pytest.raises(InvalidConfiguration, match=r"above @app.task or @app.workflow"):
        export_workflow(App("other"))(function)
