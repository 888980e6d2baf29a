"""Plain handlers run on threads, and an attempt lasts as long as its thread."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from core.worker.test_plain_functions import QUICK, attempts_never_overlap, until

from coterie import App, Transaction
from coterie._core.ports.context import current
from coterie.errors import InvalidConfiguration
from coterie.events import Topic
from coterie.events.consuming import consumer
from coterie.events.consuming.delegation import is_on_a_thread
from coterie.peers import PeersBlock
from coterie.testing import Cluster


async def test_a_retry_waits_for_the_thread_of_the_attempt_before() -> None:
    def as_handler(app: App, function: Callable[..., object]) -> Callable[[], Awaitable[object]]:
        events = Topic(app, "events", int)
        events.subscribe(group="all", timeout_s=0.05, retry=QUICK)(function)
        return lambda: events.publish(1)

    await attempts_never_overlap("plain", as_handler)


def test_a_plain_handler_cannot_take_a_transaction() -> None:
    def handler(event: int, txn: Transaction) -> None: ...

    with pytest.raises(InvalidConfiguration, match="async def"):
        Topic(App("jobs"), "numbers", int).subscribe(group="all")(handler)


async def test_a_retry_waits_for_the_thread_on_an_assistant() -> None:
    app, running, most = App("jobs"), Counter[int](), list[int]()
    app.use(PeersBlock)
    events, nodes = Topic(app, "events", int, partitions=1), set[str]()

    @events.subscribe(group="all", ordered=False, concurrency=2, timeout_s=0.1, retry=QUICK)
    def slow(number: int) -> None:
        nodes.add(current().node)
        running[number] += 1
        most.append(running[number])
        threading.Event().wait(0.5)
        running[number] -= 1

    async with Cluster(app, nodes=2, lease_s=30):
        await asyncio.gather(*map(events.publish, range(4)))
        # An attempt is not counted if the partition begins a new generation just then.
        await until(lambda: len(most) >= 12 and not running.total())
    assert (max(most), len(nodes)) == (1, 2)


@pytest.mark.parametrize("failures", [0, 1])
async def test_a_partition_moves_only_when_its_threads_have_ended(failures: int) -> None:
    app, may_end, attempts = App("jobs"), threading.Event(), Counter[int]()
    events = Topic(app, "events", int, partitions=2)

    @events.subscribe(group="all", concurrency=8, handover_s=0, retry=QUICK)
    def slow(number: int) -> None:
        attempts[number] += 1
        if attempts[number] <= failures:
            raise OSError("not yet")
        may_end.wait(20)

    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        await asyncio.gather(*(events.publish(number, key=str(number)) for number in range(8)))
        await until(lambda: attempts.total() == 8 * (1 + failures))
        await cluster.add()
        await asyncio.sleep(1)
        may_end.set()
        await cluster.run_until_idle()
    assert set(attempts.values()) == {1 + failures}


async def test_a_moving_partition_awaits_the_reply_of_an_assistant_whose_thread_has_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app = App("jobs")
    app.use(PeersBlock)
    events = Topic(app, "events", int, partitions=1)
    nodes: list[str] = []
    may_end = threading.Event()
    may_reply = asyncio.Event()

    @events.subscribe(group="all", ordered=False, concurrency=1)
    async def slow(number: int) -> None:
        nodes.append(current().node)
        if number == 0:  # This occupies the owner, so the next event goes to the assistant.
            await until(lambda: len(nodes) > 1)
        else:
            await asyncio.to_thread(may_end.wait, 20)
            await may_reply.wait()
            await asyncio.sleep(0.02)  # The reply arrives after the result of the poll.

    async def poll(*arguments: Any) -> bool:
        is_running = await is_on_a_thread(*arguments)
        may_end.set()
        if not is_running:
            may_reply.set()
        return is_running

    monkeypatch.setattr(consumer, "is_on_a_thread", poll)
    async with Cluster(app, nodes=2, lease_s=30) as cluster:
        await cluster.run_until_idle()
        await events.publish(0)
        await events.publish(1)
        await until(lambda: len(nodes) == 2)
        names = [node.runtime.name for node in cluster.nodes]
        owner = names.index(nodes[0])
        await cluster.nodes[owner].drain(timeout_s=2)
        await cluster.stop(owner)
        await cluster.run_until_idle()
    assert len(nodes) == 2
