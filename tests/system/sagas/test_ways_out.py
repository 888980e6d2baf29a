"""What the operator of a saga sees and can do, in the cases that random workflows do not reach."""

import asyncio
from contextlib import suppress
from random import Random

import pytest
from virtual import deploy, simulate, until, virtual

from coterie import App, CoterieError, Retry, first, gather, receive, step, step_key
from coterie._core.node import Node, NodeConfig
from coterie._core.runs.client import Runs
from coterie._ops.admin.run_changes import retry_runs
from coterie._ops.admin.run_details import run_values, show_run
from coterie.access import Role, grant
from coterie.errors import Conflict, Parked
from coterie.services import export_workflow, remote_workflow
from coterie.testing import Cluster
from coterie.testing.replays import record_run, replay_run

shop = App("shop")
depot = App("depot")
post = App("post")
PARTNER = grant(depot, Role("partner"), to=["app:shop"])
ONCE = Retry(attempts=1)
bugs: set[str] = set()
done: list[str] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    bugs.clear()
    done.clear()


async def do(what: str) -> str:
    if what in bugs:
        raise KeyError(what)
    done.append(what)
    return step_key()


async def undo(what: str) -> None:
    await do(f"undo {what}")


async def deliver(leaves_effects: bool) -> None:
    if leaves_effects:
        await step(do, "mail")
    await step(do, "pack", undo=undo)
    await step(do, "send", undo=undo, retry=ONCE)


async def void(what: str) -> None:
    await undo(what)


provided = export_workflow(depot, allow=PARTNER)(depot.workflow(deliver))
export_workflow(depot, allow=PARTNER)(depot.task(retry=ONCE)(void))
DELIVER = {"here": shop.workflow(deliver), "remote": remote_workflow(shop, app="depot")(deliver)}
VOID = {
    "here": shop.task(name="void_here", retry=ONCE)(void),
    "remote": remote_workflow(shop, app="depot")(void),
}


async def stopped(run) -> str:
    with suppress(CoterieError):
        await run.result()
    return (await run.status()).status


async def page_of(cluster: Cluster, path: str):
    return await show_run(cluster.nodes[0].runtime, path)


@shop.workflow
async def paid(where: str, leaves_effects: bool) -> None:
    await step(do, "pay", pivot=True)
    await step(DELIVER[where], leaves_effects)


@pytest.mark.parametrize("where", ["here", "remote"])
@pytest.mark.parametrize("leaves_effects", [False, True])
@virtual
async def test_a_child_starts_over_and_repeats_effects_only_with_restart(
    where: str, leaves_effects: bool
) -> None:
    bugs.add("send")
    async with Cluster(shop, depot, nodes=1) as cluster:
        run = await paid.start(where, leaves_effects)
        assert await stopped(run) == "parked"
        bugs.clear()
        done.clear()
        advice = (await page_of(cluster, run.path)).choices[0]
        assert (advice.action, advice.option) == ("retry", "restart" * leaves_effects)
        if leaves_effects:
            with pytest.raises(Conflict, match="a retry with restart starts that child over"):
                await run.retry()
        await run.retry(restart=leaves_effects)
        await run.result()
    assert done == ["mail"] * leaves_effects + ["pack", "send"]


@shop.workflow
async def ship() -> None:
    await asyncio.sleep(0.2)
    await step(do, "label", undo=undo)
    await asyncio.sleep(10)


async def reserve(what: str) -> None:
    await asyncio.sleep(0.5)
    await do(what)


@shop.workflow
async def reserved_and_shipped() -> None:
    async def branch() -> None:
        await first(reserve_and_ship(), asyncio.sleep(1000))

    async def reserve_and_ship() -> None:
        await step(reserve, "reserve", undo=undo)
        await step(ship)

    async with asyncio.TaskGroup() as group:
        group.create_task(branch())
        await asyncio.sleep(2)
        if "body" in bugs:
            raise KeyError("body")


@virtual
async def test_a_child_starts_over_only_after_the_undone_step_before_it() -> None:
    bugs.add("body")
    async with Cluster(shop, depot, nodes=1):
        run = await reserved_and_shipped.start()
        assert await stopped(run) == "parked"
        assert done == ["reserve", "label", "undo label", "undo reserve"]
        bugs.clear()
        done.clear()
        await run.retry()
        await run.result()
    assert done == ["reserve", "label"]


@post.workflow
async def notify() -> None:
    await step(do, "new mail" if "new text" in bugs else "mail")
    await step(do, "send", retry=ONCE)


async def refund() -> None:
    await do("refund")


async def fail_late(delay_s: float, has_undo: bool) -> None:
    """Fail in two branches. A retry reaches the child only after its timer has run again."""

    async def notify_later() -> None:
        await asyncio.sleep(delay_s)
        await step(notify, undo=refund if has_undo else None)

    await gather(step(do, "check", retry=ONCE), notify_later())


FAILS_LATE = post.workflow(name="fails_late")(fail_late)
PARKS_LATE = post.workflow(name="parks_late", failed="park")(fail_late)


@pytest.mark.parametrize("restart", [False, True])
@virtual
async def test_a_child_that_is_reached_late_gets_the_options_of_the_retry(restart: bool) -> None:
    bugs.update({"check", "send"})
    async with Cluster(post, nodes=1):
        run = await FAILS_LATE.start(2, False)
        assert await stopped(run) == "failed"
        bugs.clear()
        bugs.add("new text")
        await run.retry(accept_changes=True, restart=restart)
        assert await stopped(run) == "done"
    assert done == ["mail", "check", "send"]


@virtual
async def test_a_cancellation_undoes_a_failed_step_that_the_retry_has_not_reached_yet() -> None:
    bugs.update({"check", "send"})
    async with Cluster(post, nodes=1) as cluster:
        run = await PARKS_LATE.start(5, True)
        assert await stopped(run) == "parked"
        bugs.clear()
        await run.retry()
        await asyncio.sleep(2)
        assert (await page_of(cluster, run.path)).would_undo == ["notify"]
        await run.cancel()
        assert await stopped(run) == "cancelled"
    assert done == ["mail", "check", "refund"]


@post.workflow(failed="park")
async def stumbles() -> None:
    async def notify_later() -> None:
        await asyncio.sleep(1)
        if "body" in bugs:
            raise KeyError("body")
        await asyncio.sleep(10)
        await step(notify)

    await gather(step(do, "check", retry=ONCE), notify_later())


@virtual
async def test_a_program_that_lacks_the_parent_also_leaves_a_late_child_to_its_step() -> None:
    other = App("post")
    other.workflow(notify.__wrapped__)
    bugs.update({"check", "send"})
    async with Cluster(post, nodes=1) as cluster:
        run = await stumbles.start()
        assert await stopped(run) == "parked"
        bugs.clear()
        await run.retry()
        bugs.add("body")
        assert await stopped(run) == "parked"
        bugs.clear()
        await deploy(cluster, other)
        await retry_runs(cluster.nodes[0].runtime, [run.path])
        await deploy(cluster, post)
        await asyncio.sleep(5)
        assert done == ["mail", "check"]
        assert await stopped(stumbles.handle(run.id)) == "done"
    assert done == ["mail", "check", "send"]


@virtual
async def test_a_second_retry_continues_a_late_child_only_once() -> None:
    bugs.update({"check", "send"})
    async with Cluster(post, nodes=1) as cluster:
        run = await stumbles.start()
        assert await stopped(run) == "parked"
        bugs.remove("check")
        await run.retry()
        bugs.add("body")
        assert await stopped(run) == "parked"
        bugs.remove("body")
        await run.retry()
        assert await stopped(run) == "parked"
        [child] = await notify.find()
        assert (
            await cluster.nodes[0].runtime.bindings[Runs].read(f"notify/{child.id}")
        ).progress.retries == 1


@pytest.mark.ci
def test_a_run_is_parked_if_its_child_expires_before_the_retry_reaches_it() -> None:
    async def hours() -> None:
        bugs.update({"check", "send"})
        node = Node(post, NodeConfig(engine="memory://", http="off", lease_s=60, keep_runs_s=3600))
        await node.start()
        with Cluster.on(node):
            run = await PARKS_LATE.start(4500, True)
            await asyncio.sleep(4500)
            assert await stopped(run) == "parked"
            bugs.clear()
            await run.retry()
            await asyncio.sleep(4500)
            with pytest.raises(Parked, match="cannot continue: it has expired"):
                await run.result()
            await run.cancel()
            assert await stopped(run) == "cancelled"
        await node.close()

    simulate(hours)
    assert done == ["mail", "check", "refund"]


@virtual
async def test_the_team_of_another_app_cannot_retry_a_child_alone() -> None:
    bugs.add("pack")
    async with Cluster(shop, depot, nodes=1) as cluster:
        assert await stopped(await paid.start("remote", False)) == "parked"
        with cluster.on(depot):
            [child] = await provided.find()
            with pytest.raises(Conflict, match="is a step of a run of another app"):
                await provided.handle(child.id).retry()


@shop.workflow
async def refunded(where: str) -> None:
    await step(do, "charge", undo=VOID[where])
    await step(do, "ship", retry=ONCE)


@pytest.mark.parametrize("where", ["here", "remote"])
@virtual
async def test_a_retry_continues_an_undo_that_is_a_task(where: str) -> None:
    bugs.update(["ship", "undo charge"])
    async with Cluster(shop, depot, nodes=1):
        run = await refunded.start(where)
        assert await stopped(run) == "parked"
        bugs.clear()
        await run.retry()
        assert await stopped(run) == "failed"
    assert done == ["charge", "undo charge"]


async def buggy() -> None:
    await asyncio.sleep(1)
    if "body" in bugs:
        raise KeyError


child = shop.workflow(buggy)


@shop.workflow
async def parent() -> None:
    await step(child.options(id="1"))


@virtual
async def test_the_page_of_a_parent_says_what_to_do_once_its_child_is_repaired() -> None:
    bugs.add("body")
    async with Cluster(shop, nodes=1) as cluster:
        run = await parent.start()
        assert await stopped(run) == "parked"
        bugs.clear()
        await child.handle("1").retry()
        await child.handle("1").result()
        advice = (await page_of(cluster, run.path)).choices[0]
        assert advice.effect == "its child buggy/1 is no longer parked, so let it continue too"
        await run.retry()
        await run.result()


async def book(what: str) -> str:
    await asyncio.sleep(2)
    return await do(what)


@shop.workflow
async def trip() -> str:
    async with asyncio.TaskGroup() as group:
        hotel = group.create_task(step(book, "hotel", undo=undo))
        group.create_task(buggy())
    await step(do, "confirm")
    return hotel.result()


@virtual
async def test_a_step_that_a_retry_has_skipped_is_shown_replayed_and_forked() -> None:
    bugs.add("body")
    async with Cluster(shop, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await trip.start()
        with pytest.raises(Parked):
            await run.result()
        bugs.clear()
        await run.retry()
        key = await run.result()
        steps = [(each.step, each.state) for each in (await page_of(cluster, run.path)).steps]
        assert steps == [("sleep", "waited"), ("book", "skipped"), ("book", "done"), ("do", "done")]
        assert (await run_values(runtime, run.path)).result == f'"{key}"'
        assert await replay_run(shop, await record_run(trip._definition.runs(), run.path)) == ""
        assert await (await run.fork("do")).result() == key
        await until(lambda: done == ["hotel", "undo hotel", "hotel", "confirm", "confirm"])


async def release(what: str) -> None:
    done.append(f"release {what}")
    if "release" in bugs:
        raise Conflict("only half of it was released")
    await asyncio.sleep(5)


async def book_in_time() -> str:
    async with asyncio.timeout(3):
        return await step(book, "hotel", undo=release)


@shop.workflow
async def released_trip() -> str:
    async with asyncio.TaskGroup() as group:
        hotel = group.create_task(book_in_time())
        group.create_task(buggy())
    return hotel.result()


@pytest.mark.parametrize("fault", ["release", "crash"])
@virtual
async def test_an_undo_that_a_bug_has_begun_is_finished_and_its_step_runs_again(fault: str) -> None:
    bugs.update(["body", fault])
    async with Cluster(shop, nodes=1) as cluster:
        run = await released_trip.start()
        await until(lambda: "release hotel" in done)
        if fault == "crash":
            await asyncio.sleep(2)  # The timeout fires during the undo.
            await cluster.kill(0)
            bugs.clear()
            await cluster.add()
        else:
            assert await stopped(run) == "parked"
            steps = [(each.step, each.state) for each in (await page_of(cluster, run.path)).steps]
            assert ("undo book", "done") not in steps
            bugs.clear()
            await run.retry()
        assert await stopped(run) == "parked"
        await run.retry()
        await run.result()
    assert done[-2:] == ["release hotel", "hotel"]


SIGNALS = {name: shop.signal(name, int) for name in "abc"}


@shop.workflow
async def listen(names: str) -> list[int]:
    return list(await gather(receive(SIGNALS[name]) for name in names))


@pytest.mark.parametrize("seed", range(10))
@virtual
async def test_concurrent_receivers_get_their_signals_in_order(seed: int) -> None:
    dice = Random(seed)
    names = "".join(dice.choices("abc", k=dice.randint(3, 12)))
    async with Cluster(shop, nodes=1):
        run = await listen.start(names)
        for number, name in enumerate(names):
            await asyncio.sleep(dice.choice((0, 0, 0.3, 20)))
            await run.signal(SIGNALS[name], number)
        assert await run.result() == [*range(len(names))]


async def send_late(leaves_effects: bool) -> None:
    await asyncio.sleep(100)
    await deliver(leaves_effects)


async def recall(_leaves_effects: bool) -> None:
    done.append("recall")


@shop.workflow(failed="park")
async def recalled() -> None:
    await step(LATE, True, undo=recall)


LATE = shop.workflow(send_late)


@virtual
async def test_the_undo_of_a_child_covers_what_it_had_left_before_it_started_over() -> None:
    bugs.add("send")
    async with Cluster(shop, nodes=1):
        run = await recalled.start()
        assert await stopped(run) == "parked"
        bugs.clear()
        await run.retry(restart=True)
        await run.cancel()
        assert await stopped(run) == "cancelled"
    assert done[-1] == "recall"


@virtual
async def test_a_pivot_has_undone_itself_although_an_interrupted_step_ends_last() -> None:
    shop, undone = App("shop"), []

    async def hang(cleanup_s: float) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(cleanup_s)

    async def release(_: float) -> None:
        undone.append(1)

    @shop.workflow
    async def ship() -> None:
        async with asyncio.timeout(1):
            quick = step(hang, 0, key=1, undo=release, interruptible=True)
            await gather(quick, step(hang, 5, key=2, interruptible=True))

    @shop.workflow
    async def order() -> None:
        await step(ship, pivot=True)

    async with Cluster(shop, nodes=1, lease_s=30):
        run = await order.start()
        await asyncio.sleep(30)
        assert ((await run.status()).status, undone) == ("failed", [1])
