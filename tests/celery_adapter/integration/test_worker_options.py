"""A worker's node follows `-c` and `-Q`, and operators see which workers there are."""

import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from celery_adapter.integration.workers import imported_shop, kill, started_worker, until

from coterie._core.ports.context import current
from coterie._core.runs.client import Runs
from coterie._ops.admin.run_changes import cancel_runs
from coterie._ops.admin.run_details import show_run
from coterie._ops.admin.runs import list_runs
from coterie._ops.admin.workers import list_workers
from coterie._ops.doctor.doctor import doctor

pytestmark = pytest.mark.ci


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Any]:
    with imported_shop(tmp_path) as imported:
        yield imported


def ask(shop: Any, query: Any) -> Any:
    async def run() -> Any:
        return await query(current().bindings[Runs].runtime)

    return shop.app.sync(run)()


def advice(shop: Any, check: str) -> list[str]:
    return [each.command for each in ask(shop, doctor).findings if each.check == check]


def test_a_worker_follows_its_options_and_the_doctor_names_the_other_queues(
    shop: Any, capfd: pytest.CaptureFixture[str]
) -> None:
    shop.hold_natively.options(queue=shop.gpu).sync.start("gpu")
    shop.add.apply_async((1, 2), queue="webhooks")
    for _ in range(5):
        shop.hold_natively.sync.start("default")
    assert advice(shop, "no_nodes") == ["celery -A celery_shop:celery worker"]
    with started_worker(shop, "--queues=celery") as worker:
        until(lambda: len(shop.lines("began")) >= 2)
        (listed,) = until(lambda: [each for each in ask(shop, list_workers).workers if each.kind == "celery"])
        assert (listed.name, listed.queues, listed.slots) == (worker.name, ["celery"], 2)
        assert advice(shop, "queue_unserved") == [
            "celery -A celery_shop:celery worker -Q gpu",
            "celery -A celery_shop:celery worker -Q webhooks",
        ]
        assert "no worker serves the queue 'webhooks'" in str(ask(shop, list_runs))
        assert shop.lines("began") == ["default"] * 2
        shop.write("released")
        assert shop.count_down.sync.start(4).result() == 0, "waiting tasks do not use up the two threads"
        worker.command("add_consumer", queue="gpu")
        until(lambda: "gpu" in shop.lines("began"))
    assert "`queues` lists them: gpu, mail-bulk" in capfd.readouterr().err


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("options", "queues"),
    [((), {}), (("--exclude-queues=mail.bulk",), {}), (("--queues=celery",), {"COTERIE_QUEUES": "gpu"})],
)
def test_a_queue_is_served_unless_it_is_left_out_and_explicit_settings_win(
    shop: Any, options: tuple[str, ...], queues: dict[str, str]
) -> None:
    for _ in range(3):
        shop.hold_natively.options(queue=shop.gpu).sync.start("gpu")
    with started_worker(shop, *options, COTERIE_THREADS="3", **queues):
        until(lambda: shop.lines("began") == ["gpu"] * 3)


@pytest.mark.nightly
def test_a_worker_that_hangs_or_dies_is_reported_under_its_own_name(shop: Any) -> None:
    restart = ["celery -A celery_shop:celery worker -c 2 -P threads -X gpu"]

    def silent() -> list[str]:
        return [each.name for each in ask(shop, list_workers).workers if each.is_silent]

    with started_worker(shop), started_worker(shop, "--pool=threads", "-X", "gpu") as worker:
        worker.main.send_signal(signal.SIGSTOP)
        assert until(lambda: advice(shop, "worker_silent")) == restart
        until(lambda: silent() == [worker.name])
        kill(worker.main, *worker.main.children())
        assert until(lambda: advice(shop, "node_dead")) == restart
        until(lambda: silent() == [worker.name])


@pytest.mark.nightly
def test_the_page_of_a_cancelled_task_says_that_a_thread_cannot_be_stopped(shop: Any) -> None:
    with started_worker(shop, "--pool=threads") as worker:
        try:
            shop.nap.delay("napping")
            until(lambda: shop.lines("napping"))
            path = ask(shop, list_runs).runs[0].run
            show = partial(show_run, run=path)
            assert "cannot stop a task" in ask(shop, show).choices[0].effect
            ask(shop, partial(cancel_runs, paths=(path,)))
            until(lambda: ask(shop, show).status == "cancelled")
            assert "cannot stop a task" in ask(shop, show).story
        finally:
            kill(worker.main, *worker.main.children())
