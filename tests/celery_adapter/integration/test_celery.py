"""A Celery project without Django. These tests share one real worker with the prefork pool."""

import time
from collections.abc import Iterator
from typing import Any

import psutil
import pytest
from celery import chord, group
from celery.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError
from celery_adapter.integration.workers import (
    PATIENCE_S,
    UNFINISHED,
    WAIT,
    Worker,
    final_statuses,
    imported_shop,
    run_of,
    runs_of,
    started_worker,
    stored_keys,
    until,
)

from coterie._core.ports.context import current
from coterie._core.runs.client import Runs
from coterie._ops.doctor.doctor import doctor
from coterie.errors import RemoteError

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with imported_shop(tmp_path_factory.mktemp("celery")) as shop:
        yield shop


@pytest.fixture(scope="module", autouse=True)
def worker(shop: Any) -> Iterator[Worker]:
    with started_worker(shop, "--task-events") as worker:
        yield worker


def wait_until_revoked(shop: Any, task: str, result: Any) -> None:
    until(lambda: run_of(shop, task, result).status().ended)
    assert run_of(shop, task, result).status().status == "cancelled"
    with pytest.raises(TaskRevokedError):
        result.get(**WAIT)


def test_tasks_retries_and_the_canvas_work(shop: Any) -> None:
    assert (shop.add.s(1, 2) | shop.add.s(4)).delay().get(**WAIT) == 7
    assert group(shop.add.s(i, i) for i in range(3)).delay().get(**WAIT) == [0, 2, 4]
    assert chord([shop.add.s(1, 1), shop.add.s(2, 2)], shop.total.s()).delay().get(**WAIT) == 6
    assert shop.flaky.delay(2).get(**WAIT) == 2
    assert shop.rejecting.delay().get(**WAIT) == "again"
    assert shop.celery.send_task("add", (2, 3)).get(**WAIT) == 5


def test_an_operator_cuts_the_countdown_of_a_retry_short(shop: Any) -> None:
    result = shop.postponing.delay("", 3600)
    until(lambda: runs_of(shop, "postponing", "retrying"))
    run_of(shop, "postponing", result).retry()
    assert result.get(**WAIT) == 0


@pytest.mark.parametrize("size", [50_000, 300_000])
def test_a_retry_keeps_large_arguments(shop: Any, size: int) -> None:
    assert shop.postponing.delay("x" * size, 0).get(**WAIT) == size


def test_a_failure_reaches_hooks_errbacks_the_backend_and_the_run(shop: Any) -> None:
    result = shop.broken.apply_async(link_error=shop.note.si("errback"))
    with pytest.raises(ValueError, match="no good"):
        result.get(**WAIT)
    until(lambda: shop.lines("errback") and runs_of(shop, "broken", "failed"))
    assert shop.lines(result.id) == ["hook ValueError('no good') True"]
    (run,) = runs_of(shop, "broken", "failed")
    with pytest.raises(RemoteError, match="no good") as raised:
        shop.worker._broker.task("broken").handle(run.id).sync.result()
    assert raised.value.type_name == "ValueError"

    async def diagnose() -> list[str]:
        report = await doctor(current().bindings[Runs].runtime)
        return [each.summary for each in report.findings if "broken" in each.summary]

    summaries = until(shop.app.sync(diagnose))
    assert "ValueError: no good" in summaries[0]
    assert "RemoteError" not in summaries[0]


def test_tasks_wait_for_their_eta_and_expire(shop: Any) -> None:
    sent = time.time()
    shop.note.apply_async(["countdown"], countdown=0.5).get(**WAIT)
    assert float(shop.lines("countdown")[0]) >= sent + 0.5
    with pytest.raises(TaskRevokedError):
        shop.note.apply_async(["expired"], countdown=0.3, expires=0.1).get(**WAIT)
    assert not shop.lines("expired")


def test_time_limits_interrupt_and_kill(shop: Any) -> None:
    assert shop.nap.apply_async(["soft"], soft_time_limit=0.2).get(**WAIT) == "interrupted"
    with pytest.raises(TimeLimitExceeded):
        shop.nap.apply_async(["hard"], time_limit=0.2).get(**WAIT)
    with pytest.raises(WorkerLostError):
        shop.die.delay().get(**WAIT)


def test_tasks_that_wait_for_their_rate_limit_hold_up_no_other_and_can_be_cancelled(shop: Any) -> None:
    shop.limited.delay().get(**WAIT)
    held = [shop.limited.delay() for _ in range(4)]
    until(lambda: {result.id for result in held} <= set(shop.lines("received")))
    assert shop.add.delay(1, 1).get(**WAIT) == 2
    for result in held:
        run_of(shop, "limited", result).cancel()
        wait_until_revoked(shop, "limited", result)
    assert len(shop.lines("limited")) == 1


def test_ping_inspect_and_revoke(shop: Any, worker: Worker) -> None:
    shop.celery.control.revoke("revoked-early")
    waiting = shop.note.apply_async(["revoked"], countdown=0.1, task_id="revoked-early")
    running = shop.nap.delay("terminated")
    until(lambda: shop.lines("terminated"))
    inspect = shop.celery.control.inspect(destination=[worker.name], timeout=PATIENCE_S)
    assert inspect.ping() == {worker.name: {"ok": "pong"}}
    assert "add" in inspect.registered()[worker.name]
    assert running.id in [each["id"] for each in inspect.active()[worker.name]]
    running.revoke(terminate=True)
    wait_until_revoked(shop, "note", waiting)
    wait_until_revoked(shop, "nap", running)
    until(lambda: not inspect.active()[worker.name])
    assert not shop.lines("revoked")


def test_cancelling_a_run_revokes_its_task(shop: Any) -> None:
    waiting = shop.nap.apply_async(["cancelled"], countdown=3600)
    running = shop.nap.delay("cancelled")
    (pid,) = until(lambda: shop.lines("cancelled"))
    for result in (waiting, running):
        run_of(shop, "nap", result).cancel()
        wait_until_revoked(shop, "nap", result)
    until(lambda: not psutil.pid_exists(int(pid)))
    assert shop.lines("cancelled") == [pid]


@pytest.mark.parametrize("queue", ["default", "never.declared"])
def test_a_worker_adds_and_cancels_a_queue(shop: Any, worker: Worker, queue: str) -> None:
    result = shop.add.apply_async((1, 1), queue=queue)
    worker.command("add_consumer", queue=queue)
    assert result.get(**WAIT) == 2

    worker.command("cancel_consumer", queue=queue)
    until(lambda: queue not in [each["name"] for each in worker.command("active_queues")])
    waiting = [shop.add.apply_async((1, 1), queue=queue) for _ in range(3)]
    assert shop.add.delay(1, 1).get(**WAIT) == 2
    with shop.celery.connection() as connection:
        assert connection.default_channel.queue_declare(queue, passive=True).message_count == 3
        assert connection.default_channel.queue_purge(queue) == 3
    for result in waiting:
        wait_until_revoked(shop, "add", result)


def test_events_are_stored_only_for_a_monitor(shop: Any, worker: Worker) -> None:
    run_of(shop, "add", shop.add.delay(1, 1)).result()
    worker.command("heartbeat")
    assert not stored_keys(shop, "celery-events")

    events: list[dict[str, Any]] = []
    with shop.celery.connection() as connection:
        receiver = shop.celery.events.Receiver(connection, handlers={"*": events.append})
        stream = receiver.itercapture(timeout=PATIENCE_S)
        next(stream)  # The worker has noticed the monitor.
        result = shop.add.delay(20, 22)
        while events[-1].get("result") != "42":
            next(stream)
        stream.close()
    types = [event["type"] for event in events if event.get("uuid") == result.id]
    assert types == ["task-received", "task-started", "task-succeeded"]
    assert stored_keys(shop, "celery-events/batches")


def test_tasks_start_workflows_and_are_their_steps(shop: Any) -> None:
    assert shop.double.handle(shop.start.delay(21).get(**WAIT)).sync.result() == 42


def test_a_transaction_and_its_callback_happen_once_if_its_process_dies_after_the_commit(shop: Any) -> None:
    result = shop.sell.apply_async(["tea"], link=shop.note.si("sold"))
    assert final_statuses(shop, "sell") == ["done"]
    until(lambda: not runs_of(shop, "note", *UNFINISHED))
    assert shop.sold() == ["tea"]
    assert (result.get(**WAIT), len(shop.lines("tea")), len(shop.lines("sold"))) == ("tea sold", 1, 1)


def test_an_unknown_task_waits_and_holds_up_no_other(shop: Any) -> None:
    unknown = shop.celery.send_task("elsewhere.resize")
    assert shop.add.delay(1, 1).get(**WAIT) == 2
    assert (unknown.state, len(runs_of(shop, "elsewhere.resize", "queued"))) == ("PENDING", 1)


def test_pickle_is_refused_unless_it_is_accepted(shop: Any) -> None:
    shop.total.apply_async([{1, 2}], serializer="pickle")
    until(lambda: runs_of(shop, "total", "failed"))
    assert "ContentDisallowed" in str(runs_of(shop, "total", "failed")[0].error)
