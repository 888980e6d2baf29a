"""A run's row, its page, its group and the commands tell the same story, and refusals name their field."""

import asyncio

import pytest
from virtual import virtual

from coterie import App, Retry, gather, receive, sleep, step
from coterie._core.effects.stalls import Stall, StalledWork
from coterie._ops.admin.forms import run_forms
from coterie._ops.admin.maps import delete_entry, put_entry
from coterie._ops.admin.queues import list_queues, pause_queue, set_queue
from coterie._ops.admin.run_changes import cancel_runs, retry_runs, terminate_runs
from coterie._ops.admin.run_details import show_run
from coterie._ops.admin.runs import list_runs, run_errors, suggest_filter
from coterie._ops.admin.values import InvalidField
from coterie._ops.cli.workflow_timeline import lines
from coterie._ops.doctor.checks import CHECKS, pointing_to
from coterie._ops.doctor.doctor import doctor
from coterie.actors.doctor import CHECKS as ACTOR_CHECKS
from coterie.errors import Conflict
from coterie.testing import Cluster

ONCE = Retry(attempts=1)
HOURLY = Retry(attempts=9, base_s=3600, longest_s=3600)


async def charge() -> None:
    raise OSError("the bank is down")


async def label() -> None:
    raise TimeoutError("the printer is off")


@virtual
async def test_a_hung_run_is_linked_and_says_what_cancel_and_terminate_have_left() -> None:
    app = App("shop")

    async def stuck() -> None:
        await asyncio.Event().wait()

    @app.workflow
    async def hang() -> None:
        await step(stuck)

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await hang.options(id="a&b").start()
        await asyncio.sleep(700)
        [finding] = [each for each in (await doctor(runtime)).findings if each.check == "code_hangs"]
        assert finding.link == "runs?run=hang%2Fa%26b"
        assert (await show_run(runtime, run.path)).undoing is None
        await cancel_runs(runtime, (run.path,))
        assert "was cancelled" in (await show_run(runtime, run.path)).undoing
        await terminate_runs(runtime, (run.path,))
        page = await show_run(runtime, run.path)
        assert "the node shop-1 is restarted" in page.caveat
        assert page.caveat in page.story
        await asyncio.sleep(1)
        await cluster.restart(await cluster.kill(0))
        assert (await show_run(cluster.nodes[0].runtime, run.path)).caveat is None


@pytest.mark.parametrize(
    ("command", "link"),
    [
        (("topics", "TARGET", "orders"), "topics?topic=orders"),
        (("actors", "reminders", "--failing", "TARGET", "Basket"), "actors?type=Basket"),
        (("logs", "errors", "TARGET"), "errors"),
    ],
)
def test_a_finding_about_other_work_than_a_run_links_to_that_work(
    command: tuple[str, ...], link: str
) -> None:
    work = StalledWork("the work", Stall("the engine", 0, "", 0), command)
    assert pointing_to(work, CHECKS.finding("long_wait", "Work waits", "the engine")).link == link


@pytest.mark.parametrize(
    ("check", "link"),
    [
        ("schedule_blocked", "runs?run=it"),
        ("inputs_failing", "runs?task=it"),
        ("worker_silent", "workers"),
        ("outbox_stuck", "errors"),
        ("logs_dropped", "errors"),
        ("reminders_failing", "actors"),
        ("hot_actor", "actors"),
    ],
)
def test_a_finding_does_not_open_its_subject_as_something_else(check: str, link: str) -> None:
    checks = CHECKS if check in CHECKS else ACTOR_CHECKS
    assert checks.finding(check, "It is wrong", "it").link == link


@pytest.mark.parametrize("backoff_s", [2, 3600])
@pytest.mark.parametrize("kind", ["notify", "pay", "parent"])
@virtual
async def test_one_failed_attempt_is_one_attempt_everywhere(kind: str, backoff_s: int) -> None:
    app = App("shop")
    retry = Retry(attempts=9, base_s=backoff_s, longest_s=backoff_s)

    @app.task(retry=retry)
    async def notify() -> None:
        await charge()

    @app.workflow
    async def pay() -> None:
        await step(charge, retry=retry)

    @app.workflow
    async def parent() -> None:
        await step(notify)

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await {"notify": notify, "pay": pay, "parent": parent}[kind].start()
        await asyncio.sleep(0.5)
        page = await show_run(runtime, run.path)
        assert {each.attempts_made for each in (page, *page.steps, *(await list_runs(runtime)).runs)} == {1}
        if backoff_s == 3600:
            assert page.steps[0].attempts == 2
            assert "next attempt: 2" in "".join(lines(page.steps, 100))


@pytest.mark.parametrize("first", [0, 1])
@virtual
async def test_two_failing_branches_show_the_error_by_which_the_run_is_found(first: int) -> None:
    app = App("shop")
    steps = [charge, label] if first else [label, charge]

    @app.workflow
    async def both() -> None:
        await gather(*(step(each, retry=HOURLY) for each in steps))

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await both.start()
        await asyncio.sleep(5)
        [group] = await run_errors(runtime)
        [row] = (await list_runs(runtime)).runs
        page = await show_run(runtime, run.path)
        [failed] = [each for each in page.steps if each.position == page.backoff.position]
        error = f"{group.error}: {group.message}"
        assert row.last_error == page.last_error == failed.failed_attempts[-1].error == error
        assert all(error in each for each in (row.note, page.story, page.traceback))
        assert repr(failed.step) in row.note


@virtual
async def test_a_retry_by_error_includes_the_workflows_whose_step_is_in_a_backoff() -> None:
    app = App("shop")
    approved = app.signal("approved", bool)

    @app.workflow
    async def pay() -> None:
        await step(charge, retry=HOURLY)

    @app.workflow
    async def approve() -> None:
        await receive(approved)

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await pay.start()
        await approve.start()
        await asyncio.sleep(5)
        assert (await retry_runs(runtime, all_=True)).total == 0
        assert (await retry_runs(runtime, error="OSError", restart=True)).total == 0
        retried = await retry_runs(runtime, error="OSError")
        assert (retried.changed, retried.total) == ([run.path], 1)
        await asyncio.sleep(5)
        assert (await show_run(runtime, run.path)).attempts_made == 2


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("ValueError: line one line two", "ValueError: line one\n  line two"),
        (": one line", ": one\n  line"),
        ("valueerror", "ValueError"),
        (": one more line", None),
    ],
)
@virtual
async def test_an_error_is_suggested_as_it_is_stored(typed: str, meant: str | None) -> None:
    app = App("shop")

    @app.task(retry=ONCE)
    async def parse() -> None:
        raise ValueError("line one\n  line two")

    async with Cluster(app, nodes=1) as cluster:
        await parse.start()
        await cluster.run_until_idle()
        assert (await suggest_filter(cluster.nodes[0].runtime, error=typed)).get("error") == meant


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://crm.example/hook?sig=1&b=2", "https://crm.example/hook?…"),
        ('https://crm.example/hook?q="a"&sig=1', "https://crm.example/hook?…"),
        ("https://crm.example/hook?all", "https://crm.example/hook?all"),
        ("https://ada:pa/ss?word@crm.example", "https://(secret)?…"),
    ],
)
@virtual
async def test_a_row_marks_the_query_that_it_leaves_out_of_a_url(url: str, shown: str) -> None:
    app = App("shop")

    @app.task
    async def notify(url: str, tries: int) -> None: ...

    async with Cluster(app, nodes=1) as cluster:
        await notify.run(url, 3)
        [row] = (await list_runs(cluster.nodes[0].runtime, with_arguments=True)).runs
        assert row.arguments == f'url="{shown}", tries=3'


@virtual
async def test_a_queue_counts_its_paused_keys_and_a_refused_limit_names_its_field() -> None:
    app = App("shop")

    @app.task(queue=app.queue("syncs", per_key=1))
    async def sync() -> None: ...

    @app.task
    async def mail() -> None: ...

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        await pause_queue(runtime, "syncs", key="acme")
        await set_queue(runtime, "syncs", key="bolt", concurrency=2)
        queues = (await list_queues(runtime)).queues
        assert {each.queue: each.paused_keys for each in queues} == {"default": 0, "syncs": 1}
        forms = (await run_forms(runtime)).starts
        assert [(each.takes_key, each.needs_key) for each in forms] == [(False, False), (True, True)]
        for field, key in ("per_key_per_s", None), ("concurrency", "bolt"):
            with pytest.raises(InvalidField, match=f"^{field} of the") as refused:
                await set_queue(runtime, "syncs", key=key, **{field: 0})
            assert refused.value.field == field
            assert refused.value.reason.startswith("it must be between")


@virtual
async def test_a_conflict_on_an_entry_is_worded_for_an_operator() -> None:
    app = App("shop")
    stock = app.map("stock", int)
    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        old = await stock.put("tea", 1)
        await stock.put("tea", 2)
        changed = rf"^the entry stock\['tea'\] has changed since version {old} \(look at its value"
        with pytest.raises(Conflict, match=changed):
            await put_entry(runtime, "stock", "tea", "3", expect=old)
        with pytest.raises(Conflict, match=changed):
            await delete_entry(runtime, "stock", "tea", expect=old)
        assert await stock.get("tea") == 2


@virtual
async def test_a_skipped_step_says_that_it_ran_and_was_undone() -> None:
    app = App("shop")
    bugs = ["seat"]

    async def book() -> None:
        await asyncio.sleep(1)

    async def free() -> None: ...

    async def greet() -> None:
        await sleep(0.1)
        if bugs:
            raise KeyError("seat")

    @app.workflow
    async def trip() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(step(book, undo=free))
            group.create_task(greet())

    async with Cluster(app, nodes=1) as cluster:
        run = await trip.start()
        await cluster.run_until_idle()
        bugs.clear()
        await run.retry()
        await run.result()
        steps = (await show_run(cluster.nodes[0].runtime, run.path)).steps
        notes = [(each.state, each.note) for each in steps if each.note]
        assert notes == [("skipped", "ran, and was undone before a retry")]
        assert notes[0][1] in "".join(lines(steps, 100))
