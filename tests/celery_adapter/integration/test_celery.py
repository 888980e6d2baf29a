"""A Celery project on a real node with worker processes. The test's own process is its client."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from celery import chord, group
from celery.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError

from coterie.celery import CeleryTaskError
from coterie.errors import Unsupported

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
WAIT = {"timeout": 60, "interval": 0.02}


def until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.02)


class Nodes:
    """The nodes of celery_shop.py."""

    def __init__(self, folder: Path) -> None:
        self.log = folder / "nodes.txt"
        self._running: list[subprocess.Popen[bytes]] = []
        self._setup: object = None

    def ensure(self, *options: str, **variables: str) -> None:
        """Let one node run with these options. Most tests share it."""
        if self._setup != (options, variables):
            self.kill()
            command = [sys.executable, "-m", "coterie", "run", str(HERE / "celery_shop.py"), "--http=off"]
            command += ["--workers=2", "--lease-s=2", "--name=one", *options]
            with self.log.open("ab") as log:
                self._running.append(
                    subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)
                )
            self._setup = options, variables

    def kill(self) -> None:
        self._setup = None
        while self._running:
            (process := self._running.pop()).kill()
            process.wait()


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Any, Nodes]]:
    folder = tmp_path_factory.mktemp("celery")
    (folder / "results").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHOP_FOLDER", str(folder))
        patch.syspath_prepend(HERE)
        shop, nodes = importlib.import_module("celery_shop"), Nodes(folder)
        shop.metadata.create_all(shop.engine)
        try:
            yield shop, nodes
        finally:
            nodes.kill()
            shop.app.presence.disconnect()
            del sys.modules["celery_shop"]


@pytest.fixture
def nodes(project: tuple[Any, Nodes], monkeypatch: pytest.MonkeyPatch) -> Nodes:
    monkeypatch.setenv("COTERIE_ENGINE", f"sqlite:///{project[0].FOLDER / 'engine.db'}")
    return project[1]


@pytest.fixture
def shop(project: tuple[Any, Nodes], nodes: Nodes) -> Any:
    nodes.ensure()
    project[0].celery.set_current()
    return project[0]


def runs_of(shop: Any, task: str, *statuses: str) -> list[Any]:
    return shop.worker.task(task).sync.find(*statuses)  # type: ignore[no-any-return]


def test_tasks_retries_and_the_canvas_work(shop: Any, nodes: Nodes) -> None:
    assert (shop.add.s(1, 2) | shop.add.s(4)).delay().get(**WAIT) == 7
    assert group(shop.add.s(i, i) for i in range(3)).delay().get(**WAIT) == [0, 2, 4]
    assert chord([shop.add.s(1, 1), shop.add.s(2, 2)], shop.total.s()).delay().get(**WAIT) == 6
    assert shop.flaky.delay(2).get(**WAIT) == 2
    assert shop.rejecting.delay().get(**WAIT) == "again"
    assert shop.celery.send_task("add", (2, 3)).get(**WAIT) == 5
    assert "have no effect: worker_prefetch_multiplier\n" in nodes.log.read_text()


def test_a_failure_reaches_hooks_errbacks_the_backend_and_the_run(shop: Any) -> None:
    result = shop.broken.apply_async(link_error=shop.note.si("errback"))
    with pytest.raises(ValueError, match="no good"):
        result.get(**WAIT)
    until(lambda: shop.lines("errback") and runs_of(shop, "broken", "failed"))
    assert shop.lines(result.id) == ["hook ValueError('no good') True"]
    (run,) = runs_of(shop, "broken", "failed")
    with pytest.raises(CeleryTaskError, match="ValueError: no good"):
        shop.worker.task("broken").handle(run.id).sync.result()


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


def test_a_rate_limit_spaces_tasks_out(shop: Any) -> None:
    times = sorted(each.get(**WAIT) for each in [shop.limited.delay() for _ in range(4)])
    assert times[-1] - times[0] > 2  # Three intervals, less what it takes to start a worker process.


def test_ping_inspect_and_revoke(shop: Any) -> None:
    waiting, running = shop.note.apply_async(["revoked"], countdown=1), shop.nap.delay("terminated")
    waiting.revoke()
    until(lambda: shop.lines("terminated"))
    inspect = shop.celery.control.inspect(destination=["celery@one"], timeout=10)
    assert inspect.ping() == {"celery@one": {"ok": "pong"}}
    assert "add" in inspect.registered()["celery@one"]
    assert running.id in [each["id"] for each in inspect.active()["celery@one"]]
    running.revoke(terminate=True)
    until(
        lambda: (
            not inspect.active()["celery@one"]
            and not runs_of(shop, "note", "scheduled", "queued", "retrying", "running")
        )
    )
    assert (waiting.state, running.state, shop.lines("revoked")) == ("REVOKED", "REVOKED", [])
    with pytest.raises(Unsupported, match="pool_grow"):
        shop.celery.control.pool_grow()


def test_tasks_start_workflows_and_are_their_steps(shop: Any) -> None:
    assert shop.double.handle(shop.start.delay(21).get(**WAIT)).sync.result() == 42


def test_a_transaction_and_its_callback_happen_once_if_its_process_dies_after_the_commit(shop: Any) -> None:
    result = shop.sell.apply_async(["tea"], link=shop.note.si("sold"))
    until(
        lambda: (
            runs_of(shop, "sell", "done")
            and not runs_of(shop, "note", "scheduled", "queued", "retrying", "running")
        )
    )
    with shop.engine.connect() as connection:
        assert connection.scalars(sa.select(shop.sales.c.item)).all() == ["tea"]
    assert (result.get(**WAIT), len(shop.lines("tea")), len(shop.lines("sold"))) == ("tea sold", 1, 1)


def test_an_unknown_task_waits_and_holds_up_no_other(shop: Any) -> None:
    unknown = shop.celery.send_task("elsewhere.resize")
    assert shop.add.apply_async((1, 1), queue="never-declared").get(**WAIT) == 2
    assert shop.add.delay(1, 1).get(**WAIT) == 2
    assert (unknown.state, len(runs_of(shop, "elsewhere.resize", "queued"))) == ("PENDING", 1)


def test_pickle_is_refused_unless_it_is_accepted(shop: Any) -> None:
    shop.total.apply_async([{1, 2}], serializer="pickle")
    until(lambda: runs_of(shop, "total", "failed"))
    assert "ContentDisallowed" in str(runs_of(shop, "total", "failed")[0].error)


def test_only_a_task_with_acks_late_runs_again_after_its_node_has_died(shop: Any, nodes: Nodes) -> None:
    once, again = shop.nap.delay("once"), shop.late.delay("again")
    until(lambda: shop.lines("once") and shop.lines("again"))
    nodes.kill()
    nodes.ensure()
    assert again.get(**WAIT) == 2
    with pytest.raises(WorkerLostError):
        once.get(**WAIT)
    assert len(shop.lines("once")) == 1

    until(lambda: any(once.id in each.id for each in runs_of(shop, "nap", "failed")))
    run_id = next(each.id for each in runs_of(shop, "nap", "failed") if once.id in each.id)
    shop.worker.task("nap").sync.handle(run_id).retry()
    until(lambda: len(shop.lines("once")) == 2)
    once.revoke(terminate=True)


def test_a_node_takes_only_its_queues_and_the_highest_priority_first(project: Any, nodes: Nodes) -> None:
    shop = project[0]
    nodes.kill()
    other = shop.add.delay(1, 1)
    for priority in (0, 9, 5):
        shop.note.apply_async(["order", priority], queue="mail.bulk", priority=priority)
    nodes.ensure("--queues=mail-bulk", "--workers=1")
    assert shop.send_mail.delay().get(**WAIT)[0] == "mail.bulk"
    until(lambda: len(shop.lines("order")) == 3)
    assert (shop.lines("order"), other.state) == (["9", "5", "0"], "PENDING")


def test_beat_continues_from_the_last_tick_of_a_dead_node(project: Any, nodes: Nodes) -> None:
    shop = project[0]
    nodes.ensure(SHOP_EVERY_S="3600")
    until(lambda: shop.worker.last_runs.sync.get("tick"))
    nodes.kill()
    first_seen = shop.worker.last_runs.sync.get("tick")
    an_hour_earlier = type(first_seen)(first_seen.at - 3600, "", "", has_run=False)
    for _ in range(2):  # The second time, as if the node had died before it stored the tick.
        shop.worker.last_runs.sync.put("tick", an_hour_earlier)
        nodes.ensure(SHOP_EVERY_S="3600")
        until(lambda: shop.worker.last_runs.sync.get("tick").has_run and shop.lines("tick"))
        until(lambda: not runs_of(shop, "note", "scheduled", "queued", "retrying", "running"))
        nodes.kill()
    assert len(shop.lines("tick")) == 1
