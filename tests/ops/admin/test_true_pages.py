"""What the console, Django's admin and the doctor say is true, and they agree."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest
from virtual import until, virtual

from coterie import App, Retry, gather, receive, step
from coterie._core.cluster.members import members_of
from coterie._core.ports.store import Commit, Put
from coterie._ops.admin.maps import put_entry, scan_map
from coterie._ops.admin.nodes import nodes
from coterie._ops.admin.queues import pause_queue
from coterie._ops.admin.registry import endpoint_of
from coterie._ops.admin.run_changes import cancel_runs, delete_runs, retry_runs
from coterie._ops.admin.run_details import show_run
from coterie._ops.admin.runs import list_runs, run_errors
from coterie._ops.admin.schedules import schedules
from coterie._ops.admin.workers import list_workers
from coterie._ops.doctor.doctor import doctor
from coterie.actors import Actor, actor
from coterie.actors import admin as actors_admin
from coterie.actors.spec import ActorSpec
from coterie.events import Topic
from coterie.events.ops.admin import dead_letters
from coterie.services import client
from coterie.testing import Cluster

ONCE = Retry(attempts=1)


def shop_with_a_task() -> App:
    app = App("shop")

    @app.task
    async def send() -> None: ...

    return app


async def kill_last(cluster: Cluster) -> None:
    dead = await cluster.kill(-1)
    while any(each.id == dead.id for each in members_of(cluster.nodes[0].runtime)):
        await asyncio.sleep(0.5)


async def missed(cluster: Cluster) -> tuple[list[str], ...]:
    """Return the nodes that are dead according to the nodes, the workers and the doctor."""
    await asyncio.sleep(1)
    runtime = cluster.nodes[0].runtime
    return (
        [each.name for each in await nodes(runtime) if not each.answers],
        [each.name for each in (await list_workers(runtime)).workers if each.is_silent],
        [each.subjects[0] for each in (await doctor(runtime)).findings if each.check == "node_dead"],
    )


@virtual
async def test_a_dead_node_is_shown_until_one_of_any_name_replaces_it() -> None:
    async with Cluster(shop_with_a_task(), nodes=3) as cluster:
        await asyncio.sleep(60)
        await kill_last(cluster)
        assert await missed(cluster) == (["shop-3"],) * 3
        await cluster.add(queues="default")
        await cluster.restart(await cluster.stop(1))
        assert await missed(cluster) == (["shop-3"],) * 3
        await cluster.add()
        assert await missed(cluster) == ([],) * 3
        await cluster.stop(-1)
        assert await missed(cluster) == ([],) * 3


@virtual
async def test_a_node_that_starts_before_a_death_is_noticed_replaces_one_node() -> None:
    async with Cluster(shop_with_a_task(), nodes=3) as cluster:
        await asyncio.sleep(60)
        await cluster.kill(2)
        await cluster.kill(1)
        await cluster.add()
        await asyncio.sleep(60)
        assert [len(each) for each in await missed(cluster)] == [1, 1, 1]


@virtual
async def test_a_type_of_error_finds_failed_and_parked_runs() -> None:
    app = App("shop")

    @app.task(retry=ONCE)
    async def fail() -> None:
        raise KeyError("vat")

    @app.workflow
    async def buggy() -> None:
        raise KeyError("vat")

    async with Cluster(app, nodes=1) as cluster:
        await fail.start()
        await buggy.start()
        await cluster.run_until_idle()
        found = await list_runs(cluster.nodes[0].runtime, error="KeyError")
        assert sorted(each.status for each in found.runs) == ["failed", "parked"]


@virtual
async def test_a_parent_no_longer_says_that_its_repaired_child_is_parked() -> None:
    app = App("shop")
    bugs = ["vat"]
    undone = []

    async def book() -> None: ...

    async def release() -> None:
        undone.append("book")

    @app.workflow
    async def child() -> None:
        await step(book, undo=release)
        if bugs:
            raise KeyError("vat")

    @app.workflow
    async def parent() -> None:
        await step(child.options(id="1"))

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await parent.start()
        await cluster.run_until_idle()
        assert "child/1 is parked" in (await show_run(runtime, run.path)).note
        bugs.clear()
        await child.handle("1").retry()
        await child.handle("1").result()
        page = await show_run(runtime, run.path)
        [row] = (await list_runs(runtime, task="parent")).runs
        [finding] = [each for each in (await doctor(runtime)).findings if each.check == "parked_workflows"]
        await run.cancel()
        await cluster.run_until_idle()
        assert page.would_undo == undone
        assert page.note == row.note == "its child child/1 is no longer parked, so retry this run"
        assert "child/1 is parked" not in f"{page.story} {row.last_error} {finding.summary}"


@pytest.mark.parametrize("backoff_s", [2, 3600])
@virtual
async def test_the_row_of_a_workflow_has_the_error_of_a_step_that_keeps_failing(backoff_s: int) -> None:
    app = App("shop")

    async def charge() -> None:
        raise OSError("the bank is down")

    @app.workflow
    async def checkout() -> None:
        await step(charge, retry=Retry(attempts=9, base_s=backoff_s, longest_s=backoff_s))

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await checkout.start()
        await asyncio.sleep(0.5)
        [row] = (await list_runs(runtime)).runs
        assert row.last_error == "OSError: the bank is down"
        assert "attempt 2" in row.note
        assert "charge" in row.note
        assert "the bank is down" in row.note
        assert (await show_run(runtime, run.path)).story.count("the bank is down") == 1


@pytest.mark.parametrize(("backoff_s", "branches"), [(2, 1), (3600, 1), (3600, 3)])
@virtual
async def test_a_step_that_keeps_failing_is_in_a_group_until_it_succeeds(
    backoff_s: int, branches: int
) -> None:
    app = App("shop")
    approved = app.signal("approved", bool)
    bank = SimpleNamespace(is_down=True)

    async def charge(_number: int) -> None:
        if bank.is_down:
            raise OSError("the bank is down")

    @app.workflow
    async def checkout() -> None:
        retry = Retry(attempts=9, base_s=backoff_s, longest_s=backoff_s)
        await gather(*(step(charge, n, retry=retry, key=str(n)) for n in range(branches)))
        await receive(approved)

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await checkout.start()
        await asyncio.sleep(backoff_s / 10)
        [group] = await run_errors(runtime)
        assert (group.error, group.message, group.count) == ("OSError", "the bank is down", 1)
        bank.is_down = False
        retried = await retry_runs(runtime, task=group.task, status=[group.status], error=group.selector)
        assert retried.changed == [run.path]
        await asyncio.sleep(5)
        assert (await show_run(runtime, run.path)).signals == ("approved",)
        assert await run_errors(runtime) == []


@virtual
async def test_failing_reminders_have_a_search() -> None:
    app = App("shop")

    @actor(app)
    class Basket(Actor[int]):
        async def add(self) -> None:
            self.remind(self.expire, after_s=1)

        async def expire(self) -> None:
            raise KeyError if self.key == "bob" else OSError

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        for key in "ada", "bob", "cleo":
            await client(app, Basket).for_key(key).add()
        await asyncio.sleep(5)
        for search, key in {"cleo": "cleo", "KeyError": "bob"}.items():
            [found] = await actors_admin.reminders(runtime, failing=True, search=search, limit=1)
            assert found.key == key


@virtual
async def test_a_task_that_is_cancelled_in_its_backoff_has_made_one_attempt() -> None:
    app = App("shop")

    @app.task(retry=Retry(base_s=3600, longest_s=3600))
    async def charge() -> None:
        raise OSError("the bank is down")

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await charge.start()
        await asyncio.sleep(1)
        await run.cancel()
        await cluster.run_until_idle()
        page = await show_run(runtime, run.path)
        assert (page.status, page.attempts, page.steps[0].attempts) == ("cancelled", 1, 1)


@virtual
async def test_a_schedule_says_that_a_paused_queue_holds_its_ticks() -> None:
    app = App("shop")

    @app.every(3600)
    async def sweep() -> None: ...

    @app.every(3600)
    @app.task(queue=app.queue("mail", concurrency=1))
    async def digest() -> None: ...

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        await pause_queue(runtime, "default")
        found = (await schedules(runtime)).schedules
        assert {each.name: each.held_by for each in found} == {"sweep": "default", "digest": None}


@virtual
async def test_every_stored_schedule_can_be_found() -> None:
    app = App("shop")

    @app.task
    async def report() -> None: ...

    reports = app.schedules(report)
    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        for number in range(103):
            await reports.add(id=f"c{number:03}", every_s=3600)
        first = await schedules(runtime)
        assert (len(first.schedules), first.more) == (100, True)
        found = await schedules(runtime, search="T:C102")
        assert ([each.name for each in found.schedules], found.more) == (["report:c102"], False)


@virtual
async def test_dead_letters_have_pages_and_show_an_event_that_no_longer_decodes() -> None:
    app = App("shop")
    orders = Topic(app, "orders", dict[str, str], partitions=1)

    @orders.subscribe(group="mail", retry=ONCE)
    async def fail(_order: dict[str, str]) -> None:
        raise KeyError("vat")

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        for sku in "abc":
            await orders.publish({"sku": sku, "password": "hunter22"})

        async def have_failed() -> bool:
            return len((await dead_letters(runtime, "orders")).dead_letters) == 3

        await until(have_failed)
        orders._codec = Topic(App("changed"), "orders", int)._codec
        page = await dead_letters(runtime, "orders", skip=1, limit=1)
        [letter] = page.dead_letters
        assert (letter.id, page.more, letter.value) == ("0:1", True, None)
        assert msgspec.json.decode(letter.undecodable.raw) == {"sku": "b", "password": "(secret)"}
        assert "int" in letter.undecodable.reason


@pytest.mark.parametrize(("stored", "raw"), [(b"\xa3ten", '"ten"'), (b"\xc1<b>", r'''"b'\\xc1<b>'"''')])
@virtual
async def test_an_entry_that_no_longer_decodes_is_shown_raw_and_can_be_repaired(
    stored: bytes, raw: str
) -> None:
    app = App("shop")
    stock = app.map("stock", int)
    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        await stock.put("tea", 1)
        [key] = [each.key for each in (await runtime.ports.store.scan("shop/map/")).entries]
        await runtime.ports.store.commit(Commit((Put(key, stored),)))
        [entry] = (await scan_map(runtime, "stock")).entries
        assert (entry.key, entry.value, entry.undecodable.raw) == ("tea", None, raw)
        assert "not a valid int" in entry.undecodable.reason
        await put_entry(runtime, "stock", "tea", "10", expect=entry.version)
        assert await stock.get("tea") == 10


@virtual
async def test_the_state_of_an_actor_that_no_longer_decodes_is_shown_raw() -> None:
    app = App("shop")

    class Bids(msgspec.Struct):
        highest: int = 0

    @actor(app)
    class Auction(Actor[Bids]):
        async def bid(self) -> None: ...

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        key = app.declared(ActorSpec)["Auction"]._keys.states + "vase"
        await runtime.ports.store.commit(Commit((Put(key, msgspec.msgpack.encode({"highest": "ten"})),)))
        found = await actors_admin.actor(runtime, "Auction", "vase")
        assert (found.state, found.undecodable.raw) == (None, '{"highest":"ten"}')
        assert "highest" in found.undecodable.reason


@pytest.mark.parametrize(("action", "count"), [(retry_runs, 1), (cancel_runs, 2), (delete_runs, 4)])
@virtual
async def test_a_question_counts_only_the_runs_whose_status_can_change(action: object, count: int) -> None:
    app = App("shop")
    go = app.signal("go", None)

    @app.task(retry=ONCE)
    async def divide(number: int) -> float:
        return 1 / number

    @app.workflow
    async def later() -> None:
        await receive(go)

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        await divide.start_many([(number,) for number in range(4)], id=str)
        for _ in range(2):
            await later.options(after_s=3600).start()
        await cluster.run_until_idle()
        endpoint = endpoint_of(action)
        arguments = endpoint.arguments(status=("done", "failed", "scheduled"))
        pinned = await endpoint.pinned(runtime, SimpleNamespace(**msgspec.structs.asdict(arguments)))
        assert pinned["expect"] == count
