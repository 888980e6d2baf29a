"""How Celery's workers start, stop and die. Each test has an engine and workers of its own."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery.exceptions import WorkerLostError
from celery_adapter.integration.workers import (
    CELERY,
    HERE,
    PATIENCE_S,
    WAIT,
    Worker,
    final_statuses,
    has_exited,
    imported_shop,
    kill,
    run_of,
    running,
    runs_of,
    started_worker,
    stored_keys,
    until,
)

from coterie._core.kernel.settings.config import DEFAULT_DRAIN_S
from coterie.errors import RemoteError

pytestmark = pytest.mark.ci

SEND_UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()

import gevent
from celery_shop import note

gevent.joinall([gevent.spawn(note.delay, "sent", number) for number in range(10)], raise_error=True)
"""


def nightly(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.nightly)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Any]:
    with imported_shop(tmp_path) as shop:
        yield shop


@pytest.mark.parametrize("pool", ["prefork", "gevent", nightly("threads"), nightly("solo")])
def test_a_pool_runs_tasks_and_finishes_them_after_sigterm(shop: Any, pool: str) -> None:
    names = ["first", "second"]
    if pool == "solo":
        names = ["first"]
    with started_worker(shop, f"--pool={pool}") as worker:
        assert worker.command("ping") == {"ok": "pong"}
        assert shop.logged_run.delay().get(**WAIT) == f"logged_run/{runs_of(shop, 'logged_run')[0].id}"
        assert shop.flaky.delay(1).get(**WAIT) == 1
        with pytest.raises(RemoteError, match="no good") as raised:
            run_of(shop, "broken", shop.broken.delay()).result()
        assert raised.value.type_name == "ValueError"

        results = [shop.hold.delay(name) for name in names]
        until(lambda: sorted(shop.lines("began")) == names)
        shop.add.delay(1, 1)
        worker.process.terminate()
        until(lambda: shop.lines("stopping"))
        shop.write("released")
        assert worker.process.wait(PATIENCE_S) == 0
        assert has_exited(worker.node)
    assert [result.result for result in results] == names
    assert sorted(shop.lines("began")) == names
    assert [run.status for run in runs_of(shop, "hold")] == ["done"] * len(names)
    assert [(run.status, run.attempt) for run in runs_of(shop, "flaky")] == [("done", 2)]
    assert [run.status for run in runs_of(shop, "add")] in (["queued"], ["done"])


def occupy(shop: Any, worker: Worker) -> Any:
    """Give a worker three kinds of running tasks, and two that have not begun. Return the plain one."""
    worker.command("rate_limit", task_name="note", rate_limit="1/h")
    held = {shop.note.delay("held", number).id for number in range(3)}
    until(lambda: held <= set(shop.lines("received")) and runs_of(shop, "note", "done"))
    plain = shop.hold.delay("plain")
    shop.hold_late.delay("late")
    shop.hold_sale.delay("sale")
    until(lambda: len(shop.lines("began")) == 3)
    until(lambda: any(plain.id in key for key in stored_keys(shop, "/receipts/")))  # It is acknowledged.
    assert len(shop.lines("held")) == 1
    return plain


def check_recovery(shop: Any) -> None:
    """Check what must hold for the tasks of `occupy`, however their worker has ended."""
    assert final_statuses(shop, "note") == ["done"] * 3
    assert sorted(shop.lines("held")) == ["0", "1", "2"]
    assert final_statuses(shop, "hold_late") == ["done"]
    assert final_statuses(shop, "hold_sale") == ["done"]
    assert shop.sold() == ["sale"]
    assert len(final_statuses(shop, "hold")) == 1
    assert shop.lines("began").count("plain") == 1


@pytest.mark.parametrize(
    ("victim", "pool"),
    [
        ("main", "prefork"),
        nightly("both", "prefork"),
        nightly("main", "threads"),
        nightly("main", "gevent"),
    ],
)
def test_a_killed_worker_loses_only_its_running_plain_task(shop: Any, victim: str, pool: str) -> None:
    with started_worker(shop, "--concurrency=3", f"--pool={pool}", COTERIE_LEASE_S="3") as worker:
        plain = occupy(shop, worker)
        children = worker.main.children()
        if victim == "both":
            kill(worker.main, worker.node)
        else:
            kill(worker.main)
        until(lambda: all(map(has_exited, children)))
    shop.write("released")
    with started_worker(shop):
        check_recovery(shop)
        assert sorted(shop.lines("began")) == ["late", "late", "plain", "sale", "sale"]
        with pytest.raises(WorkerLostError):
            plain.get(**WAIT)
        assert final_statuses(shop, "hold") == ["failed"]

        run_of(shop, "hold", plain).retry()
        assert final_statuses(shop, "hold") == ["done"]
        assert shop.lines("began").count("plain") == 2


@pytest.mark.parametrize("pool", ["prefork", nightly("threads"), nightly("gevent")])
def test_a_worker_whose_node_is_killed_finishes_its_tasks_and_stops(shop: Any, pool: str) -> None:
    with started_worker(shop, "--concurrency=3", f"--pool={pool}", COTERIE_LEASE_S="3") as worker:
        occupy(shop, worker)
        kill(worker.node)
        until(lambda: has_exited(worker.node))
        shop.write("released")
        assert worker.process.wait(PATIENCE_S) == 1
    with started_worker(shop):
        check_recovery(shop)
    assert final_statuses(shop, "hold") == ["done"]
    assert sorted(shop.lines("began")) == ["late", "plain", "sale"]


def test_a_stopping_worker_finishes_a_long_task_of_coterie(shop: Any) -> None:
    with started_worker(shop) as worker:
        run = shop.hold_natively.sync.start("export")
        until(lambda: shop.lines("began"))
        worker.process.terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            worker.process.wait(DEFAULT_DRAIN_S + 5)
        shop.write("released")
        assert worker.process.wait(PATIENCE_S) == 0
    assert run.status().status == "done"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGQUIT])
def test_a_second_signal_or_a_cold_shutdown_does_not_wait_for_a_task_of_coterie(
    shop: Any, number: int, capfd: pytest.CaptureFixture[str]
) -> None:
    logged: list[str] = []

    def has_logged(text: str) -> bool:
        logged.append(capfd.readouterr().err)
        return text in "".join(logged)

    with started_worker(shop) as worker:
        shop.hold_natively.sync.start("export")
        until(lambda: shop.lines("began"))
        worker.process.send_signal(number)
        if number == signal.SIGTERM:
            until(lambda: has_logged("waits for these runs: hold_natively/"))
            # Until its own pool has stopped, Celery ignores a further SIGTERM.
            until(lambda: worker.process.terminate() or worker.process.poll() is not None)
        worker.process.wait(PATIENCE_S)
        assert has_exited(worker.node)
    assert has_logged("steps will start over: hold_natively/")


@pytest.mark.nightly
def test_a_cold_shutdown_loses_only_the_running_plain_task(shop: Any) -> None:
    with started_worker(shop, "--concurrency=3") as worker:
        occupy(shop, worker)
        worker.process.send_signal(signal.SIGQUIT)
        worker.process.wait(PATIENCE_S)
        until(lambda: has_exited(worker.node))
    shop.write("released")
    with started_worker(shop):
        check_recovery(shop)
    assert sorted(shop.lines("began")) == ["late", "late", "plain", "sale", "sale"]
    assert final_statuses(shop, "hold") == ["failed"]


@pytest.mark.nightly
def test_changing_a_rate_limit_does_not_stall_the_worker(shop: Any) -> None:
    with started_worker(shop) as worker:
        worker.command("rate_limit", task_name="note", rate_limit="1/h")
        held = {shop.note.delay("held", number).id for number in range(4)}
        until(lambda: held <= set(shop.lines("received")))
        worker.command("rate_limit", task_name="note", rate_limit="2/h")
        for _ in range(3):
            assert shop.add.delay(1, 1).get(**WAIT) == 2


@pytest.mark.nightly
def test_an_autoscaled_pool_grows(shop: Any) -> None:
    with started_worker(shop, "--autoscale=3,1"):
        for name in "abc":
            shop.hold.delay(name)
        until(lambda: len(shop.lines("began")) == 3)
        shop.write("released")
        assert final_statuses(shop, "hold") == ["done"] * 3


@pytest.mark.nightly
def test_each_task_may_have_a_new_process(shop: Any) -> None:
    with started_worker(shop, "--max-tasks-per-child=1"):
        for _ in range(5):
            shop.nap.delay("pids", 0)
        assert final_statuses(shop, "nap") == ["done"] * 5
        assert shop.flaky.delay(1).get(**WAIT) == 1
    assert len(shop.lines("pids")) == len(set(shop.lines("pids"))) == 5


def test_a_worker_takes_only_its_queues_by_priority_and_still_runs_workflows(shop: Any) -> None:
    others = [shop.add.delay(1, 1), shop.add.apply_async((1, 1), queue="default")]
    for priority in (0, 9, 5):
        shop.note.apply_async(["order", priority], queue="mail.bulk", priority=priority)
    shop.note.apply_async(["order", "revoked"], queue="mail.bulk").revoke()
    with started_worker(shop, "--queues=mail.bulk", "--concurrency=1"):
        assert shop.send_mail.delay().get(**WAIT)[0] == "mail.bulk"
        assert shop.double.sync.run(2) == 4
        assert final_statuses(shop, "note") == ["cancelled", "done", "done", "done"]
    assert shop.lines("order") == ["9", "5", "0"]
    assert [other.state for other in others] == ["PENDING", "PENDING"]


@pytest.mark.nightly
def test_a_node_without_a_worker_takes_no_celery_task(shop: Any) -> None:
    result = shop.add.delay(1, 1)
    with running(sys.executable, "-m", "coterie", "run", str(HERE / "celery_shop.py"), "--http=off"):
        assert shop.double.sync.run(2) == 4
        assert [run.status for run in runs_of(shop, "add")] == ["queued"]
        with started_worker(shop):
            assert result.get(**WAIT) == 2


@pytest.mark.nightly
def test_greenlets_send_tasks(shop: Any) -> None:
    subprocess.run([sys.executable, "-c", SEND_UNDER_GEVENT], check=True, timeout=PATIENCE_S)
    with started_worker(shop):
        assert final_statuses(shop, "note") == ["done"] * 10
    assert sorted(shop.lines("sent")) == list("0123456789")


@pytest.mark.nightly
def test_a_worker_may_embed_beat(shop: Any) -> None:
    settings = {"beat_schedule": {"tick": {"task": "note", "schedule": 0.2, "args": ["tick"]}}}
    options = ["--beat", f"--schedule={shop.FOLDER / 'schedule'}"]
    with started_worker(shop, *options, SHOP_SETTINGS=json.dumps(settings)) as worker:
        until(lambda: len(shop.lines("tick")) >= 2)
        worker.process.terminate()
        assert worker.process.wait(PATIENCE_S) == 0


@pytest.mark.parametrize(
    ("settings", "names"),
    [
        ({"task_protocol": 1, "worker_direct": True}, ["task_protocol", "worker_direct"]),
        nightly({"result_backend": "rpc://"}, ["result_backend"]),
        nightly(
            {"task_annotations": {"add": {"Strategy": "batches:strategy"}}}, ["Strategy of the task add"]
        ),
        nightly({"broker_url": "coterie://"}, ["must name an engine"]),
        nightly({"broker_url": "coterie+nonsense://host"}, ["nonsense"]),
    ],
)
def test_a_worker_refuses_to_start_and_says_why(shop: Any, settings: object, names: list[str]) -> None:
    variables = os.environ | {"SHOP_SETTINGS": json.dumps(settings)}
    command = [*CELERY, "worker"]
    ran = subprocess.run(
        command,
        cwd=shop.FOLDER,
        env=variables,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert ran.returncode == 1
    assert "Traceback" not in ran.stderr
    for name in names:
        assert name in ran.stderr


@pytest.mark.parametrize("pool", ["prefork", "gevent", nightly("threads"), nightly("solo")])
def test_a_task_that_hangs_says_where(shop: Any, pool: str) -> None:
    with started_worker(shop, f"--pool={pool}", SHOP_IS_IMPATIENT="1"):
        run = run_of(shop, "hold", shop.hold.delay("first"))
        until(lambda: "in wait_for_release" in run.status().error)
        assert run.status().blocked_by == "the task 'hold' to return"
