"""An action does what its confirmation has shown, also if something changes before the answer."""

import asyncio
from datetime import UTC, datetime
from types import SimpleNamespace

import msgspec
import pytest
from virtual import until, virtual

from coterie import App, Retry, receive
from coterie._ops.admin.maps import put_entry, scan_map
from coterie._ops.admin.queues import list_queues, set_queue
from coterie._ops.admin.registry import endpoint_of
from coterie._ops.admin.run_changes import cancel_runs, delete_runs, signal_runs, terminate_runs
from coterie._ops.admin.run_details import show_run
from coterie._ops.admin.schedules import run_schedule
from coterie.actors import Actor, actor
from coterie.actors.admin import cancel_reminder, reminders
from coterie.errors import Conflict, InvalidArgument
from coterie.events import Topic
from coterie.events.ops.admin import dead_letters, drop_dead_letters, replay_dead_letters
from coterie.services import client
from coterie.testing import Cluster

ONCE = Retry(attempts=1)


async def ask(runtime, action, **arguments):
    """Ask the question of an action. Return the number that it shows, and what answers it."""
    endpoint = endpoint_of(action)
    given = SimpleNamespace(**msgspec.structs.asdict(endpoint.arguments(**arguments)))
    pinned = await endpoint.pinned(runtime, given)
    return pinned["expect"], lambda: action(runtime, **arguments | pinned)


@virtual
async def test_runs_that_fail_after_the_question_are_not_deleted() -> None:
    app = App("shop")

    @app.task(retry=ONCE)
    async def fail(_number: int) -> None:
        raise KeyError("vat")

    async with Cluster(app, nodes=1) as cluster:
        await fail.start_many([(1,), (2,)], id=str)
        await cluster.run_until_idle()
        shown, confirm = await ask(cluster.nodes[0].runtime, delete_runs, status=("failed",))
        await asyncio.sleep(1)
        await fail.start_many([(number,) for number in range(3, 8)], id=str)
        await cluster.run_until_idle()
        assert (shown, sorted((await confirm()).changed)) == (2, ["fail/1", "fail/2"])


@virtual
async def test_older_runs_that_have_come_to_match_are_a_conflict() -> None:
    app = App("shop")
    go = app.signal("go", None)

    @app.workflow
    async def buggy(_number: int) -> None:
        await receive(go)
        raise KeyError("vat")

    async with Cluster(app, nodes=1) as cluster:
        first, second = await buggy.start_many([(1,), (2,)], id=str)
        await first.signal(go, None)
        await cluster.run_until_idle()
        shown, confirm = await ask(cluster.nodes[0].runtime, cancel_runs, status=("parked",))
        await second.signal(go, None)
        await cluster.run_until_idle()
        with pytest.raises(Conflict, match="confirmed for 1 run, but 2 match now"):
            await confirm()
        assert (shown, await app.runs(status="parked").count()) == (1, 2)


@pytest.mark.parametrize("other", ["at once", "later", "from code"])
@virtual
async def test_a_second_answer_does_not_pass_the_next_approval(other: str) -> None:
    app = App("office")
    approved = app.signal("approved", bool)

    @app.workflow
    async def expense() -> list[bool]:
        return [await receive(approved), await receive(approved)]

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await expense.start()
        await cluster.run_until_idle()

        async def offered():
            [wait] = [each.wait for each in (await show_run(runtime, run.path)).choices if each.wait]
            return lambda value: signal_runs(runtime, "approved", value, (run.path,), wait=wait)

        answer = await offered()
        if other == "at once":
            await asyncio.gather(answer("true"), answer("true"))
        else:
            await (answer("true") if other == "later" else run.signal(approved, True))
            await cluster.run_until_idle()
            assert "has been answered" in (await answer("true")).refused[run.path].message
        await cluster.run_until_idle()
        await (await offered())("false")
        assert await run.result() == [True, False]


@virtual
async def test_only_the_dead_letters_that_were_shown_are_closed() -> None:
    app = App("shop")
    orders = Topic(app, "orders", int, partitions=1)

    async def fail(_order: int) -> None:
        raise KeyError("vat")

    for group in "mail", "billing":
        orders.subscribe(group=group, retry=ONCE)(fail)
    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime

        async def groups() -> list[str]:
            return sorted(each.group for each in (await dead_letters(runtime, "orders")).dead_letters)

        async def publish(letters: int) -> None:
            async def has_failed() -> bool:
                return len(await groups()) == letters

            await orders.publish(1)
            await until(has_failed)

        await publish(2)
        with pytest.raises(InvalidArgument, match="several groups: billing, mail"):
            await drop_dead_letters(runtime, "orders", ("0:0",))
        shown, confirm = await ask(runtime, drop_dead_letters, name="orders", ids=("0:0",), group="mail")
        assert (shown, await confirm(), await groups()) == (1, 1, ["billing"])
        questions = [
            await ask(runtime, each, name="orders", all_=True)
            for each in (drop_dead_letters, replay_dead_letters)
        ]
        await drop_dead_letters(runtime, "orders", all_=True)
        await asyncio.sleep(1)
        await publish(2)
        await drop_dead_letters(runtime, "orders", all_=True, group="mail")
        assert [(shown, await confirm()) for shown, confirm in questions] == [(1, 0), (1, 0)]
        assert await groups() == ["billing"]


@virtual
async def test_a_later_run_with_the_id_of_a_confirmed_one_is_not_deleted() -> None:
    app = App("shop")

    @app.task
    async def count(number: int) -> int:
        return number

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        await count.options(id="c").run(1)
        _, confirm = await ask(runtime, delete_runs, paths=("count/c",))
        assert (await confirm()).changed == ["count/c"]
        await asyncio.sleep(1)
        await count.options(id="c").run(2)
        assert "has changed since" in (await confirm()).refused["count/c"].message
        assert await count.handle("c").result() == 2


@pytest.mark.parametrize(
    "selection", [{"paths": ("buggy/1",)}, {"status": ("parked",)}], ids=["name", "filter"]
)
@virtual
async def test_neither_a_repaired_run_nor_one_that_was_not_shown_is_terminated(selection: dict) -> None:
    app = App("shop")
    go = app.signal("go", None)
    bugs = {1, 2}

    @app.workflow
    async def buggy(number: int) -> None:
        await receive(go)
        if number in bugs:
            raise KeyError("vat")
        await receive(go)

    async with Cluster(app, nodes=1) as cluster:
        first, second = await buggy.start_many([(1,), (2,)], id=str)
        await first.signal(go, None)
        await cluster.run_until_idle()
        shown, confirm = await ask(cluster.nodes[0].runtime, terminate_runs, **selection)
        bugs.remove(1)
        await first.retry()
        await second.signal(go, None)
        await cluster.run_until_idle()
        outcome = await confirm()
        assert (shown, outcome.changed, len(outcome.refused)) == (1, [], 1)
        assert await app.runs(status="cancelled").count() == 0


@virtual
async def test_a_reminder_that_was_set_again_is_not_cancelled() -> None:
    app = App("shop")

    @actor(app)
    class Basket(Actor[int]):
        async def add(self) -> None:
            self.remind(self.expire, after_s=3600)

        async def expire(self) -> None: ...

    async with Cluster(app, nodes=1) as cluster:
        runtime, basket = cluster.nodes[0].runtime, client(app, Basket).for_key("ada")
        await basket.add()
        [shown] = await reminders(runtime)
        await basket.add()
        with pytest.raises(Conflict, match="was set again"):
            await cancel_reminder(runtime, "Basket", "ada", shown.name, expect=shown.id)
        [current] = await reminders(runtime)
        await cancel_reminder(runtime, "Basket", "ada", current.name, expect=current.id)
        assert await reminders(runtime) == []


@virtual
async def test_a_repeated_request_runs_a_schedule_once() -> None:
    app = App("shop")
    ticks = []

    @app.cron("0 3 1 6 *")
    async def close() -> None:
        ticks.append(None)

    async with Cluster(app, nodes=1) as cluster:
        for key in "first", "first", "second":
            await run_schedule(cluster.nodes[0].runtime, "close", key=key)
            await asyncio.sleep(10)
        assert len(ticks) == 2


@virtual
async def test_an_edit_keeps_the_expiry_and_the_parts_that_it_has_not_touched() -> None:
    app = App("shop")
    sessions = app.map("sessions", dict)
    session = {"visits": 1, "salt": b"\xff", "log": [{"at": datetime(2030, 1, 1, tzinfo=UTC)}]}
    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        await sessions.put("ada", session, ttl_s=60)
        [entry] = (await scan_map(runtime, "sessions")).entries
        await put_entry(runtime, "sessions", "ada", entry.value.replace(":1,", ":2,"), expect=entry.version)
        assert await sessions.get("ada") == session | {"visits": 2}
        await asyncio.sleep(61)
        assert await sessions.get("ada") is None


@virtual
async def test_one_limit_can_be_removed() -> None:
    app = App("shop")

    @app.task(queue=app.queue("mail", concurrency=8))
    async def send() -> None: ...

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        await set_queue(runtime, "mail", concurrency=2, per_node=1)
        await set_queue(runtime, "mail", unset=("per-node",))
        [mail] = [each for each in (await list_queues(runtime)).queues if each.queue == "mail"]
        assert (mail.changed.concurrency, mail.changed.per_node) == (2, None)
        with pytest.raises(InvalidArgument, match="no limit 'speed'"):
            await set_queue(runtime, "mail", unset=("speed",))
