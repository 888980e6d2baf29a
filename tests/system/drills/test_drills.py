"""Incidents in virtual time. Each is left unhealed until the doctor has named it and an alert fires.

Meanwhile, unrelated work must go on. Then the operator does what the doctor advises, and that must cure it.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import pytest
from on_call import alerts, findings, samples
from virtual import deploy, simulate, until

from coterie import App, NodeConfig, Retry, step
from coterie._core.system import SystemClock
from coterie._ops.admin.queues import pause_queue, resume_queue
from coterie._ops.admin.run_details import show_run
from coterie._ops.doctor import export
from coterie._ops.doctor.doctor import doctor
from coterie.events import Topic
from coterie.testing import Cluster, cluster

pytestmark = pytest.mark.ci


bank_answers = threading.Event()
welcomed: list[int] = []


@pytest.fixture(autouse=True)
def silent_bank() -> None:
    bank_answers.clear()
    welcomed.clear()


def call_bank() -> None:
    while not bank_answers.is_set():
        time.sleep(20)


async def await_bank() -> None:
    while not bank_answers.is_set():
        await asyncio.sleep(20)


def charge() -> None:
    call_bank()


async def refund() -> None:
    await asyncio.gather(asyncio.sleep(0), await_bank())


async def convert() -> None:
    await asyncio.to_thread(call_bank)


async def tidy_up() -> None:
    try:
        await await_bank()
    finally:
        await await_bank()


def greet() -> None: ...


async def pay(name: str) -> None:
    await step(charge if name == "charge" else refund)


async def sign_up() -> None:
    await step(greet)


def book(_payment: int) -> None:
    call_bank()


def welcome(number: int) -> None:
    welcomed.append(number)


def encode() -> None:
    time.sleep(1500)


class Billing(Cluster):
    """A cluster whose calls to the bank hang until `bank_answers` is set."""

    def __init__(self, *, nodes: int = 1, has_ticks: bool = False, has_reports: bool = True) -> None:
        app = App("billing")
        self.payments = Topic(app, "payments", int)
        self.greetings = Topic(app, "greetings", int, partitions=4)

        self.pay = app.workflow(name="pay")(pay)
        self.sign_up = app.workflow(name="sign_up")(sign_up)
        self.collect = app.task(name="collect")(charge)
        self.hurry = app.task(name="hurry", timeout_s=5, retry=Retry(attempts=1))(charge)
        self.encode = app.task(name="encode", timeout_s=3000)(encode)
        self.convert = app.task(name="convert", timeout_s=2)(convert)
        self.tidy_up = app.task(name="tidy_up", timeout_s=2, queue=app.queue("single", concurrency=1))(
            tidy_up
        )
        self.mail = app.task(name="mail")(greet)
        self.invoice = app.task(name="invoice", queue=app.queue("invoices"))(greet)
        if has_reports:
            self.report = app.task(name="report")(greet)
        if has_ticks:
            app.every(30, name="remind")(charge)
        self.payments.subscribe(group="booking", timeout_s=5)(book)
        self.greetings.subscribe(group="welcoming")(welcome)
        super().__init__(app, nodes=nodes, lease_s=60)

    async def restart_all(self) -> None:
        for _ in self.nodes[:]:
            await self.kill(0)
        bank_answers.set()
        await self.add()

    async def cancel_the_run(self) -> None:
        [run] = await self.app.runs(task="pay").find()
        [way_out, *_] = (await show_run(self.nodes[0].runtime, f"pay/{run.id}")).choices
        assert (way_out.action, way_out.option) == ("cancel", "interrupt")
        await self.pay.handle(run.id).cancel(interrupt=True)

    async def lose_the_worker_of_invoices(self) -> None:
        await self.add(queues="default")
        await self.stop(0)
        await self.invoice.start()

    async def pause_invoices(self) -> None:
        await pause_queue(self.nodes[0].runtime, "invoices")
        await self.invoice.start()

    async def deploy_without_reports(self) -> None:
        await self.report.options(after_s=10).start()
        self.complete = self.app
        other = Billing(has_reports=False)
        self.sign_up, self.mail = other.sign_up, other.mail
        await deploy(self, other.app)

    async def add_a_fast_clock(self) -> None:
        class Fast(SystemClock):
            def time(self) -> float:
                return super().time() + 600

        self._clock = Fast()
        await self.add()


async def nothing(_: Billing) -> None: ...


class Incident(NamedTuple):
    begin: Callable[[Billing], Awaitable[object]]
    after_s: float
    check: str
    severity: str
    text: str
    cure: Callable[[Billing], Awaitable[object]] = Billing.restart_all
    has_ticks: bool = False


def many(start: Callable[[], Awaitable[object]]) -> Awaitable[object]:
    return asyncio.gather(*(start() for _ in range(45)))


async def beside_other_work(c: Billing, start: Callable[[], Awaitable[object]]) -> None:
    await many(start)
    await asyncio.sleep(5)
    await c.mail.start()
    await c.sign_up.start()


IN_THE_BANK = "in call_bank"
INCIDENTS = {
    "a plain step hangs": Incident(
        lambda c: c.pay.start("charge"), 610, "code_hangs", "warning", IN_THE_BANK
    ),
    "an async step hangs": Incident(
        lambda c: c.pay.start("refund"), 610, "code_hangs", "warning", "in await_bank", Billing.cancel_the_run
    ),
    "a task outlasts its timeout": Incident(
        lambda c: c.hurry.start(), 70, "code_hangs", "warning", IN_THE_BANK
    ),
    "a handler hangs": Incident(lambda c: c.payments.publish(1), 70, "code_hangs", "warning", IN_THE_BANK),
    "steps take all threads": Incident(
        lambda c: beside_other_work(c, lambda: c.pay.start("charge")),
        610,
        "code_hangs",
        "critical",
        "'charge'",
    ),
    "tasks take all threads": Incident(
        lambda c: beside_other_work(c, c.collect.start), 610, "code_hangs", "critical", "the task 'collect'"
    ),
    "async code takes all threads": Incident(
        lambda c: beside_other_work(c, c.convert.start), 90, "code_hangs", "critical", "the task 'convert'"
    ),
    "a cleanup hangs, and blocks its queue": Incident(
        lambda c: asyncio.gather(c.tidy_up.start(), c.tidy_up.start()), 70, "queue_hung", "critical", "single"
    ),
    "a tick is slow": Incident(
        nothing, 130, "schedule_blocked", "warning", "schedule remind", has_ticks=True
    ),
    "a tick hangs": Incident(nothing, 640, "schedule_blocked", "critical", IN_THE_BANK, has_ticks=True),
    "a queue has no worker": Incident(
        Billing.lose_the_worker_of_invoices, 65, "queue_unserved", "critical", "invoices", lambda c: c.add()
    ),
    "a queue is paused": Incident(
        Billing.pause_invoices,
        1,
        "queue_paused",
        "warning",
        "invoices",
        lambda c: resume_queue(c.nodes[0].runtime, "invoices"),
    ),
    "a task is missing": Incident(
        Billing.deploy_without_reports,
        70,
        "runs_not_taken",
        "warning",
        "report",
        lambda c: deploy(c, c.complete),
    ),
    "a clock is wrong": Incident(
        Billing.add_a_fast_clock, 1, "clocks_apart", "warning", "10 min ahead", lambda c: c.stop(1)
    ),
}


@pytest.mark.parametrize("name", INCIDENTS)
def test_an_incident_is_named_and_alerted_and_its_advice_cures_it(name: str) -> None:
    incident = INCIDENTS[name]

    async def drill() -> None:
        async with Billing(has_ticks=incident.has_ticks) as c:
            await incident.begin(c)
            await asyncio.sleep(incident.after_s)
            found = await findings(c.nodes[0])
            assert incident.text in found[incident.check].summary
            assert not any("Add nodes" in each.consequence for each in found.values())
            await until(lambda: alerts(c.nodes[0]).get(incident.check) == incident.severity, 30)
            async with asyncio.timeout(90):
                await c.mail()
                await c.sign_up()
            await incident.cure(c)
            await asyncio.sleep(90)
            assert not {incident.check, "long_wait"} & (await findings(c.nodes[0])).keys()
            assert not await c.app.runs(status=("queued", "running", "retrying", "waiting")).count()
            bank_answers.set()

    simulate(drill)


def test_the_page_of_a_hung_run_has_its_stack_and_advice_that_can_work() -> None:
    async def drill() -> None:
        async with Billing() as c:
            node = c.nodes[0]
            run = await c.pay.start("charge")
            await asyncio.sleep(30)
            assert samples(node, "coterie_oldest_attempt_seconds")[()] == pytest.approx(30, abs=1)
            await run.cancel(interrupt=True)
            for seconds in 20, 600:
                await asyncio.sleep(seconds)
                page = await show_run(node.runtime, run.path)
                assert [each.action for each in page.choices] == ["terminate"]
                assert f"restart the node {node.name}" in page.choices[0].effect
            bank_answers.set()

    async def stack() -> None:
        async with Billing() as c:
            run = await c.pay.start("charge")
            await asyncio.sleep(610)
            page = await show_run(c.nodes[0].runtime, run.path)
            assert [line.rpartition(" ")[2] for line in page.wait.hang.stack.splitlines()][:2] == [
                "charge",
                "call_bank",
            ]
            assert not any(each.option for each in page.choices)
            assert (await run.status()).blocked_by == "the step 'charge' to return"
            await pause_queue(c.nodes[0].runtime, "default")
            await c.restart_all()
            await asyncio.sleep(90)
            assert (await run.status()).blocked_by == ""
            await resume_queue(c.nodes[0].runtime, "default")
            await run.result()

    simulate(drill)
    bank_answers.clear()
    simulate(stack)


def test_a_node_whose_threads_all_hang_leaves_its_work_to_another_until_they_end() -> None:
    async def drill() -> None:
        async with Billing() as c:
            hung = c.nodes[0]
            await asyncio.gather(*(c.pay.start("charge") for _ in range(24)))
            await asyncio.sleep(10)
            assert samples(hung, "coterie_saturation_ratio")["workflows", "threads"] == 1
            healthy = await c.add()
            await asyncio.sleep(610)
            assert (await findings(healthy))["threads_hung"].subjects == (hung.name,)
            assert samples(hung, "coterie_partitions")[()] == 0
            for number in range(20):
                await c.greetings.publish(number, key=str(number))
                run = await c.sign_up.start()
                await run.result()
                assert (await show_run(healthy.runtime, run.path)).node == healthy.name
            assert sorted(welcomed) == list(range(20))
            bank_answers.set()
            await asyncio.sleep(40)
            assert await findings(healthy) == {}
            assert samples(hung, "coterie_partitions")[()] > 0

    simulate(drill)


def test_a_healthy_busy_hour_has_no_finding() -> None:
    async def hour() -> None:
        async with Billing(nodes=2, has_ticks=True) as c:
            bank_answers.set()
            for minute in range(60):
                if minute % 30 == 0:
                    await asyncio.gather(*(c.encode.start() for _ in range(20)))
                for _ in range(5):
                    await c.pay.start("charge")
                    await c.invoice.start()
                    await c.payments.publish(minute)
                await asyncio.sleep(60)
                assert [alerts(node) for node in c.nodes] == [{}, {}], await findings(c.nodes[0])
            assert samples(c.nodes[0], "coterie_schedule_success_age_seconds")["remind",] < 60

    simulate(hour)


def test_a_single_thread_is_not_lost_to_a_hung_task(monkeypatch: pytest.MonkeyPatch) -> None:
    async def drill() -> None:
        async with Billing() as c:
            assert c.nodes[0].config.threads == 1
            run = await c.hurry.start()
            await asyncio.sleep(5)
            async with asyncio.timeout(80):
                await c.mail()
            assert (await run.status()).blocked_by == "the task 'hurry' to return"
            bank_answers.set()

    monkeypatch.setattr(cluster, "NodeConfig", partial(NodeConfig, threads=1))
    simulate(drill)


def test_a_run_that_gets_no_thread_says_why() -> None:
    async def drill() -> None:
        async with Billing() as c:
            runs = await many(c.collect.start)
            await asyncio.sleep(610)
            stories = {(await show_run(c.nodes[0].runtime, run.path)).story for run in runs}
            assert any("hung attempts hold those of billing-1" in story for story in stories)
            assert not any("waits for a node" in story for story in stories)
            bank_answers.set()

    simulate(drill)


def test_each_function_that_hangs_is_named() -> None:
    app = App("billing")
    tasks = [app.task(name=f"charge{number}")(await_bank) for number in range(8)]

    async def drill() -> None:
        async with Cluster(app, nodes=1, lease_s=60) as c:
            for task in tasks:
                await task.start()
            await asyncio.sleep(610)
            found = (await doctor(c.nodes[0].runtime)).findings
            assert all(any(repr(task.name) in each.summary for each in found) for task in tasks)
            bank_answers.set()

    simulate(drill)


def test_long_work_that_reports_its_progress_is_no_finding() -> None:
    app = App("billing")
    progress = app.query("progress", int)

    @app.task
    def export_all() -> None:
        for number in range(30):
            progress.sync.report(number)
            time.sleep(50)

    async def drill() -> None:
        async with Cluster(app, nodes=1, lease_s=60) as c:
            run = await export_all.start()
            await asyncio.sleep(1400)
            assert await findings(c.nodes[0]) == {}
            await run.result()

    simulate(drill)


def test_long_work_within_its_timeout_uses_all_threads_and_pages_nobody() -> None:
    async def drill() -> None:
        async with Billing() as c:
            node = c.nodes[0]
            await beside_other_work(c, c.encode.start)
            alerts(node)
            await asyncio.sleep(1400)
            assert node.runtime.threads.busy == node.config.threads
            assert "code_hangs" not in await findings(node)
            assert "critical" not in alerts(node).values()

    simulate(drill)


def test_the_findings_cost_no_more_with_more_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def examinations(nodes: int) -> None:
        async with Billing(nodes=nodes) as c:
            for node in c.nodes:
                alerts(node)
            await asyncio.sleep(150)
            assert all(samples(node, "coterie_findings") for node in c.nodes)

    asked = []
    gather = export.gather
    monkeypatch.setattr(export, "gather", lambda runtime: asked.append(runtime) or gather(runtime))
    simulate(lambda: examinations(6))
    assert 7 <= len(asked) <= 11
