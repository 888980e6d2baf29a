"""Each action, when something has changed between its question and the answer."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from test_confirmations import ONCE, ask
from virtual import virtual

from coterie import App, SchedulePolicy, receive
from coterie._ops.admin.locks import locks, release_lock
from coterie._ops.admin.logs import set_log_level
from coterie._ops.admin.maps import delete_entry, put_entry, scan_map
from coterie._ops.admin.queues import list_queues, pause_queue, queue_keys, resume_queue, set_queue
from coterie._ops.admin.run_changes import (
    cancel_runs,
    delete_runs,
    fork_runs,
    reschedule_runs,
    retry_runs,
    signal_runs,
    start_run,
    terminate_runs,
)
from coterie._ops.admin.schedules import pause_schedule, resume_schedule, run_schedule, schedules, unpark_tick
from coterie.actors import Actor, actor
from coterie.actors.admin import cancel_reminder, resume_reminder
from coterie.errors import Conflict, NotFound
from coterie.events import Topic
from coterie.events.ops.admin import dead_letters, drop_dead_letters, replay_dead_letters
from coterie.services import client
from coterie.testing import Cluster


class Office:
    """An expense waits for a signal, and is then parked while `is_broken`."""

    def __init__(self) -> None:
        self.app = App("office")
        self.is_broken = True
        self.approved = self.app.signal("approved", bool)

        @self.app.workflow
        async def expense(_cents: int = 0) -> None:
            await receive(self.approved)
            if self.is_broken:
                raise KeyError("vat")

        self.expense = expense

    async def add(self, id_: str, status: str) -> None:
        """Start a run, and bring it to a status."""
        run = await self.expense.options(id=id_, after_s=3600 if status == "scheduled" else 0).start()
        if status == "parked":
            await run.signal(self.approved, True)
        await asyncio.sleep(1)
        if status == "cancelled":
            await run.cancel()
            await asyncio.sleep(1)

    async def count(self, status: str) -> int:
        return await self.app.runs(status=status).count()


@asynccontextmanager
async def running(app: App) -> AsyncIterator[Any]:
    """Start a node, and yield its runtime."""
    async with Cluster(app, nodes=1) as cluster:
        yield cluster.nodes[0].runtime


@pytest.mark.parametrize(
    ("action", "status", "arguments", "changed"),
    [
        (retry_runs, "parked", {}, "expense/shown"),
        (cancel_runs, "parked", {}, "expense/shown"),
        (terminate_runs, "parked", {}, "expense/shown"),
        (fork_runs, "parked", {}, "expense/shown.fork"),
        (delete_runs, "cancelled", {}, "expense/shown"),
        (reschedule_runs, "scheduled", {}, "expense/shown"),
        (signal_runs, "waiting", {"name": "approved", "value": "true"}, "expense/shown"),
    ],
)
@virtual
async def test_an_action_on_a_filter_leaves_the_runs_that_start_after_its_question(
    action: Any, status: str, arguments: dict[str, str], changed: str
) -> None:
    office = Office()
    async with running(office.app) as runtime:
        await office.add("shown", status)
        shown, confirm = await ask(runtime, action, status=(status,), **arguments)
        await asyncio.sleep(1)
        await office.add("later", status)
        assert await office.count(status) == 2
        assert (shown, (await confirm()).changed) == (1, [changed])


@pytest.mark.parametrize("action", [retry_runs, terminate_runs, fork_runs])
@virtual
async def test_an_older_run_that_is_parked_after_the_question_is_a_conflict(action: Any) -> None:
    office = Office()
    async with running(office.app) as runtime:
        await office.add("older", "waiting")
        await office.add("shown", "parked")
        _, confirm = await ask(runtime, action, status=("parked",))
        await office.add("older", "parked")
        office.is_broken = False
        with pytest.raises(Conflict, match="confirmed for 1 run, but 2 match now"):
            await confirm()
        await asyncio.sleep(1)
        assert await office.count("parked") == await office.app.runs().count() == 2


@pytest.mark.parametrize("action", [retry_runs, cancel_runs, terminate_runs, reschedule_runs])
@virtual
async def test_a_named_run_that_has_finished_meanwhile_keeps_its_result(action: Any) -> None:
    office = Office()
    async with running(office.app) as runtime:
        await office.add("1", "parked")
        _, confirm = await ask(runtime, action, paths=("expense/1",))
        office.is_broken = False
        await office.expense.handle("1").retry()
        await asyncio.sleep(1)
        outcome = await confirm()
        assert (outcome.changed, outcome.total, await office.count("done")) == ([], 1, 1)


@virtual
async def test_a_new_run_that_has_taken_the_id_is_not_deleted_while_it_is_open() -> None:
    office = Office()
    async with running(office.app) as runtime:
        await office.add("1", "cancelled")
        _, confirm = await ask(runtime, delete_runs, paths=("expense/1",))
        await delete_runs(runtime, ("expense/1",))
        await office.add("1", "waiting")
        assert "has changed since" in (await confirm()).refused["expense/1"].message
        assert await office.count("waiting") == 1


@virtual
async def test_two_operators_who_fork_or_start_the_same_run_get_one() -> None:
    office = Office()
    async with running(office.app) as runtime:
        await office.add("1", "parked")
        for _, confirm in [await ask(runtime, fork_runs, paths=("expense/1",)) for _ in range(2)]:
            await confirm()
        starts = [await start_run(runtime, "expense", id_="2") for _ in range(2)]
        with pytest.raises(Conflict):
            await start_run(runtime, "expense", '{"_cents": 5}', id_="2")
        assert ([each.existed for each in starts], await office.app.runs().count()) == ([False, True], 3)


@virtual
async def test_an_entry_that_was_written_or_deleted_meanwhile_stays_so() -> None:
    app = App("shop")
    stock = app.map("stock", int)
    async with running(app) as runtime:
        for key in "cup", "tea":
            await stock.put(key, 1)
        cup, tea = (await scan_map(runtime, "stock")).entries
        await stock.delete("cup")
        await stock.put("tea", 2)
        await stock.put("pot", 3)
        for key, version in ("cup", cup.version), ("tea", tea.version), ("pot", 0):
            with pytest.raises(Conflict):
                await put_entry(runtime, "stock", key, "9", expect=version)
        with pytest.raises(Conflict):
            await delete_entry(runtime, "stock", "tea", expect=tea.version)
        assert {item.key: item.value async for item in stock.scan()} == {"pot": 3, "tea": 2}


@virtual
async def test_a_lock_is_not_taken_from_its_next_holder() -> None:
    app = App("shop")
    async with running(app) as runtime:
        async with app.lock("till"):
            [shown] = (await locks(runtime)).locks[0].holders
        async with app.lock("till") as lease:
            with pytest.raises(NotFound, match=f"no request with the token {shown.token}"):
                await release_lock(runtime, "till", token=shown.token)
            assert [each.token for each in (await locks(runtime)).locks[0].holders] == [lease.token]


@virtual
async def test_pausing_and_resuming_a_queue_keep_what_another_operator_has_set() -> None:
    app = App("shop")

    @app.task(queue=app.queue("mail", per_key=8))
    async def send() -> None: ...

    async with running(app) as runtime:

        async def state() -> tuple[bool, int | None]:
            [mail] = [each for each in (await list_queues(runtime)).queues if each.queue == "mail"]
            return mail.paused, mail.changed.concurrency

        await set_queue(runtime, "mail", concurrency=2)
        await pause_queue(runtime, "mail")
        await pause_queue(runtime, all_=True)
        with pytest.raises(Conflict, match="while all queues are paused"):
            await resume_queue(runtime, "mail")
        assert "paused by name: mail" in await resume_queue(runtime, all_=True)
        assert await state() == (True, 2)
        await set_queue(runtime, "mail", reset=True)
        assert await state() == (True, None)

        await pause_queue(runtime, "mail", key="acme")
        await set_queue(runtime, "mail", key="acme", concurrency=3)
        assert "the whole queue 'mail' is paused" in await resume_queue(runtime, "mail", key="acme")
        [acme] = (await queue_keys(runtime, "mail")).limited
        assert (acme.limits.paused, acme.limits.concurrency, await state()) == (False, 3, (True, None))


@virtual
async def test_a_schedule_is_not_run_beside_a_new_tick_or_resolved_twice() -> None:
    app = App("shop")
    counts = app.map("counts", int)

    @app.cron("0 3 29 2 *", policy=SchedulePolicy(tries=1))
    async def close() -> None:
        await counts.update("began", lambda count: count + 1, default=0)
        await asyncio.sleep(10)
        raise OSError("no paper")

    async with running(app) as runtime:
        await close.trigger()
        with pytest.raises(Conflict, match="already has a run in progress"):
            await run_schedule(runtime, "close")
        await asyncio.sleep(20)
        [parked] = (await schedules(runtime)).schedules[0].history
        await unpark_tick(runtime, "close", parked.tick, how="end")
        await asyncio.sleep(1)
        with pytest.raises(NotFound, match="not parked"):
            await unpark_tick(runtime, "close", parked.tick, restart=True)
        await asyncio.sleep(20)
        assert await counts.get("began") == 1


@virtual
async def test_a_schedule_that_was_changed_meanwhile_is_neither_toggled_nor_brought_back() -> None:
    app = App("shop")

    @app.task
    async def report() -> None: ...

    reports = app.schedules(report)
    async with running(app) as runtime:
        await reports.add(id="ada", every_s=86400)
        for action, paused in (pause_schedule, True), (resume_schedule, False):
            for _operator in range(2):
                await action(runtime, "report:ada")
            assert (await schedules(runtime)).schedules[0].paused is paused
        await reports.remove("ada")
        for action in pause_schedule, resume_schedule, run_schedule:
            with pytest.raises(NotFound):
                await action(runtime, "report:ada")
        assert ((await schedules(runtime)).schedules, await app.runs().count()) == ([], 0)


@virtual
async def test_a_reminder_that_another_operator_has_resumed_runs_once() -> None:
    app = App("shop")
    errors, rung = [OSError("no bell")], []

    @actor(app, recovery_attempts=1)
    class Alarm(Actor[int]):
        async def set(self) -> None:
            self.remind(self.ring, after_s=1)

        async def ring(self) -> None:
            if errors:
                raise errors.pop()
            await asyncio.sleep(5)
            rung.append(self.key)

    async with running(app) as runtime:
        await client(app, Alarm).for_key("ada").set()
        await asyncio.sleep(20)
        await resume_reminder(runtime, "Alarm", "ada", "ring")
        with pytest.raises(Conflict, match="is not parked"):
            await resume_reminder(runtime, "Alarm", "ada", "ring", restart=True)
        await asyncio.sleep(20)
        for action in resume_reminder, cancel_reminder:
            with pytest.raises(NotFound, match="has no reminder 'ring'"):
                await action(runtime, "Alarm", "ada", "ring")
        assert rung == ["ada"]


@pytest.mark.parametrize("action", [replay_dead_letters, drop_dead_letters])
@virtual
async def test_a_dead_letter_that_was_closed_meanwhile_does_not_stand_for_another_groups(action: Any) -> None:
    app = App("shop")
    orders = Topic(app, "orders", int, partitions=1)
    calls = []

    async def fail(order: int) -> None:
        calls.append(order)
        raise KeyError("vat")

    for group in "mail", "billing":
        orders.subscribe(group=group, retry=ONCE)(fail)
    async with running(app) as runtime:
        await orders.publish(1)
        await asyncio.sleep(10)
        _, confirm = await ask(runtime, action, name="orders", ids=("0:0",), group="mail")
        await drop_dead_letters(runtime, "orders", ("0:0",), group="mail")
        with pytest.raises(NotFound, match="no open dead letter"):
            await confirm()
        await asyncio.sleep(10)
        left = (await dead_letters(runtime, "orders")).dead_letters
        assert ([each.group for each in left], calls) == (["billing"], [1, 1])


@virtual
async def test_the_question_about_one_letter_of_a_batch_counts_the_whole_batch() -> None:
    app = App("shop")
    orders = Topic(app, "orders", int, partitions=1)
    totals = app.map("totals", int)

    @orders.subscribe_many(group="sums", retry=ONCE)
    async def add_up(batch: list[int]) -> None:
        await totals.put("all", sum(batch))
        raise KeyError("vat")

    async with running(app) as runtime:
        await orders.publish_many([1, 2, 3])
        await asyncio.sleep(10)
        first, *_ = (await dead_letters(runtime, "orders")).dead_letters
        shown, confirm = await ask(runtime, drop_dead_letters, name="orders", ids=(first.id,), group="sums")
        assert (shown, await confirm()) == (3, 3)


@virtual
async def test_a_log_level_for_a_node_that_has_left_changes_no_other() -> None:
    async with Cluster(Office().app, nodes=2) as cluster:
        await cluster.stop(1)
        await asyncio.sleep(1)
        with pytest.raises(NotFound, match="no node called 'office-2'"):
            await set_log_level(cluster.nodes[0].runtime, "debug", node="office-2")
