"""What operators see of a Celery task."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery, chord

from coterie import App
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.state import Status
from coterie._ops.admin.logs import errors
from coterie._ops.admin.run_changes import retry_runs, start_run
from coterie._ops.admin.run_details import run_values
from coterie._ops.admin.runs import list_runs, run_errors, run_overview
from coterie._ops.doctor.doctor import doctor
from coterie.celery.messages import message_of
from coterie.celery.worker import WorkerBroker
from coterie.errors import InvalidArgument, InvalidConfiguration, RemoteError
from coterie.testing import Cluster


def log_in(_task: object, user: str, password: str, *rest: int, realm: str = "") -> None:
    raise PermissionError("locked out")


@asynccontextmanager
async def after_a_failure(**options: object) -> AsyncIterator[Runtime]:
    celery = Celery("runs", broker="coterie://", set_as_current=False)
    task = celery.task(log_in, name="log_in", bind=True, shared=False)
    worker = WorkerBroker(App("runs"), celery)
    async with Cluster(worker.app, nodes=1) as cluster:
        await asyncio.to_thread(task.apply_async, ("ada", "hunter2", 7), {"realm": "staff"}, **options)
        run, *_ = await worker.task("log_in").find()
        with pytest.raises(RemoteError):
            await worker.task("log_in").handle(run.id).result()
        yield cluster.nodes[0].runtime


@pytest.mark.parametrize(
    ("options", "shown"),
    [
        ({}, 'user="ada" password=(secret) args=[7] realm="staff"'),
        ({"argsrepr": "hidden"}, 'args="hidden" realm="staff"'),
        ({"kwargsrepr": "hidden"}, 'user="ada" password=(secret) args=[7] kwargs="hidden"'),
    ],
)
async def test_a_list_shows_the_arguments_by_name_without_secrets(
    options: dict[str, str], shown: str
) -> None:
    async with after_a_failure(**options) as runtime:
        listed = await list_runs(runtime, status=(Status.FAILED,), with_arguments=True)
    assert [str(run.arguments).replace(",", "") for run in listed.runs] == [shown]


async def test_the_doctor_names_a_failed_task_and_its_error() -> None:
    async with after_a_failure() as runtime:
        report = await doctor(runtime)
    (summary,) = [each.summary for each in report.findings if each.check == "runs_failing"]
    assert "log_in" in summary
    assert "PermissionError: locked out" in summary
    assert "RemoteError" not in summary


async def test_celerys_built_in_tasks_are_not_listed_before_they_have_run() -> None:
    async with after_a_failure() as runtime:
        names = [each.task for each in (await run_overview(runtime)).tasks]
    assert "log_in" in names
    assert not [name for name in names if name.startswith("celery.")]


def charge(task: Any, provider: str) -> None:
    if provider == "first":
        raise task.retry(("second",), exc=ConnectionError("it is down"), countdown=3600, queue="later")


async def test_a_retry_shows_its_error_and_continues_the_same_run() -> None:
    celery = Celery("runs", broker="coterie://", set_as_current=False)
    task = celery.task(charge, name="charge", bind=True, shared=False)
    worker = WorkerBroker(App("runs"), celery)
    async with Cluster(worker.app, nodes=1) as cluster, asyncio.timeout(30):
        runtime = cluster.nodes[0].runtime
        await asyncio.to_thread(task.delay, "first")
        while not await run_errors(runtime):
            await asyncio.sleep(0.01)
        (waiting,) = await worker.task("charge").find(
            status="retrying", error="ConnectionError: down", queue="later", arguments={"provider": "second"}
        )
        await retry_runs(runtime, error="ConnectionError")
        assert await worker.task("charge").handle(waiting.id).result() == "SUCCESS"
        assert [run.attempts for run in (await list_runs(runtime)).runs] == [2]


async def test_a_failure_is_among_the_nodes_errors_but_is_not_logged_again(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with after_a_failure() as runtime:
        (group,) = [each for each in (await errors(runtime)).groups if each.logger == "coterie.workflows"]
    assert group.type == "PermissionError"
    assert group.where.endswith("in log_in")
    assert not [each for each in caplog.records if each.name == "coterie.workflows"]


class Outage:
    """A Celery app whose task `call` fails until `is_over`."""

    def __init__(self) -> None:
        self.is_over = False
        celery = Celery("runs", broker="coterie://", backend="cache+memory://", set_as_current=False)

        def call(**_: object) -> None:
            if not self.is_over:
                raise ConnectionError

        self.call = celery.task(call, name="call", shared=False)
        self.worker = WorkerBroker(App("runs"), celery)

    async def fail(self, send: Any, **options: object) -> Any:
        await asyncio.to_thread(send, **options)
        run, *_ = await self.worker.task("call").find()
        handle = self.worker.task("call").handle(run.id)
        with pytest.raises(RemoteError):
            await handle.result()
        self.is_over = True
        return handle


async def test_an_operators_retry_runs_a_task_that_has_expired() -> None:
    outage = Outage()
    async with Cluster(outage.worker.app, nodes=1):
        run = await outage.fail(outage.call.apply_async, expires=3600)
        with patch("celery.worker.request.datetime") as celerys_clock:
            celerys_clock.now.return_value = datetime.now(UTC) + timedelta(days=1)
            await run.retry()
            assert await run.result() == "SUCCESS"


@pytest.mark.parametrize("is_in_chain", [False, True])
async def test_the_retry_of_a_chords_member_is_refused(is_in_chain: bool) -> None:
    outage = Outage()
    member = outage.call.si()
    if is_in_chain:
        member |= outage.call.si()
    async with Cluster(outage.worker.app, nodes=1) as cluster:
        await outage.fail(chord([member], outage.call.si()).delay)
        outcome = await retry_runs(cluster.nodes[0].runtime, task="call")
        assert "0 runs; 1 refused" in str(outcome)
        assert "has failed its chord" in str(outcome)
        assert await outage.worker.task("call").find("failed")


async def test_arguments_that_are_named_like_secrets_are_masked() -> None:
    outage = Outage()
    async with Cluster(outage.worker.app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await outage.fail(
            outage.call.delay,
            token="hush",
            max_tokens=99,
            hooks=[{"apiKey": "hush"}],
            form={"password2": "hush", "text": "x" * 2000},
        )
        (listed,) = (await list_runs(runtime, with_arguments=True)).runs
        for shown in (listed.arguments, (await run_values(runtime, run.path)).arguments):
            assert "hush" not in str(shown)
            assert "99" in str(shown)


async def test_a_plain_celery_task_cannot_be_started_by_name() -> None:
    async with after_a_failure() as runtime:
        with pytest.raises(InvalidArgument, match="only Celery can start"):
            await start_run(runtime, "log_in")


async def test_celerys_line_about_a_failure_names_the_run(caplog: pytest.LogCaptureFixture) -> None:
    async with after_a_failure() as runtime:
        (run,) = (await list_runs(runtime)).runs
    assert [vars(each)["coterie_run"] for each in caplog.records if each.name == "celery.app.trace"] == [
        run.run
    ]


def test_an_eta_without_a_zone_is_utc(monkeypatch: pytest.MonkeyPatch) -> None:
    published = {"headers": {"id": "1", "task": "mail", "eta": "2030-01-01T12:00:00"}}
    try:
        with monkeypatch.context() as patched:
            patched.setenv("TZ", "America/Chicago")
            time.tzset()
            message = message_of(published, "celery", 0, {}, is_in_chord=False)
    finally:
        time.tzset()
    assert message.eta == datetime(2030, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize("names", [("mail.bulk", "mail-bulk"), ("邮件", "报告")])
def test_queues_that_would_be_merged_are_refused(names: tuple[str, str]) -> None:
    celery = Celery("merged", broker="coterie://", set_as_current=False)
    celery.conf.task_routes = {f"task{number}": {"queue": name} for number, name in enumerate(names)}
    with pytest.raises(InvalidConfiguration, match="would both be"):
        WorkerBroker(App("merged"), celery).load()


def test_a_queue_that_is_named_in_several_places_is_one_queue() -> None:
    celery = Celery("named", broker="coterie://", set_as_current=False)
    celery.conf.task_default_queue = "mail.bulk"
    celery.conf.task_routes = {"news": {"queue": "mail.bulk"}, "bills": {"queue": "mail_bulk"}}
    app = App("named")
    app.queue("mail-bulk")
    worker = WorkerBroker(app, celery)
    worker.load()
    assert {"mail-bulk", "mail_bulk"} <= set(worker.queues)
