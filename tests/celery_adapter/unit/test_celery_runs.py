"""What operators see of a Celery task."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from celery import Celery

from coterie import App
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.state import Status
from coterie._ops.admin.run_changes import retry_runs
from coterie._ops.admin.runs import list_runs, run_errors, run_overview
from coterie._ops.doctor.doctor import doctor
from coterie.celery import CeleryWorker
from coterie.errors import RemoteError
from coterie.testing import Cluster


def log_in(_task: object, user: str, password: str, *rest: int, realm: str = "") -> None:
    raise PermissionError("locked out")


@asynccontextmanager
async def after_a_failure(**options: object) -> AsyncIterator[Runtime]:
    celery = Celery("runs", broker="coterie://", set_as_current=False)
    task = celery.task(log_in, name="log_in", bind=True, shared=False)
    worker = CeleryWorker(App("runs"), celery)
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
    worker = CeleryWorker(App("runs"), celery)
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
