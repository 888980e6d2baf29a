"""Methods, handlers and actors that use threads."""

import asyncio
import threading
from collections import Counter
from contextlib import suppress

import pytest
from core.worker.test_plain_functions import QUICK, items, off_the_loop, until

from coterie import App, CoterieError, deadline
from coterie.actors import Actor, actor
from coterie.errors import RemoteError
from coterie.events import Topic
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def test_what_a_plain_function_does_through_handles_happens_once() -> None:
    app, attempts = App("jobs"), Counter[str]()
    counts, told = app.map("counts", int), Topic(app, "told", str)

    def count(what: str) -> None:
        assert off_the_loop()
        with app.sync.lock(what):
            counts.sync.put(what, counts.sync.get(what, 0) + 1)
        attempts[what] += 1
        if attempts[what] < 3:
            raise OSError("not yet")

    @app.task(retry=QUICK)
    def job() -> None:
        told.sync.publish("event")
        count("task")

    @told.subscribe(group="all", retry=QUICK)
    def handle(event: str) -> None:
        count(event)

    @service(app)
    class Desk:
        @idempotent
        def serve(self) -> None:
            count("method")

    desk = client(app, Desk)
    async with Cluster(app, nodes=2, lease_s=30) as cluster:
        await job()
        for _ in range(4):
            with idempotency_key("one"), suppress(RemoteError):
                await desk.serve()
        await cluster.run_until_idle()
        assert {key: value async for key, value in items(counts)} == dict.fromkeys(attempts, 1)
    assert attempts.keys() == {"task", "event", "method"}


async def test_the_turn_of_an_actor_lasts_as_long_as_its_thread() -> None:
    app, ended = App("jobs"), threading.Event()

    @actor(app)
    class Account(Actor[dict[str, int]]):
        async def book(self) -> None:
            def slow() -> None:
                threading.Event().wait(0.8)
                self.state["late"] = 1
                ended.set()

            await asyncio.to_thread(slow)

        async def read(self) -> dict[str, int]:
            return self.state

    account = client(app, Account).for_key("a")
    async with Cluster(app, nodes=1, lease_s=30):
        await account.read()
        with pytest.raises(CoterieError), deadline(0.3):
            await account.book()
        await until(ended.is_set)
        assert await account.read() == {}


async def test_long_tasks_leave_threads_for_methods() -> None:
    app, may_end, began = App("jobs"), threading.Event(), list[None]()

    @app.task
    def wait() -> None:
        began.append(None)
        may_end.wait(20)

    @service(app)
    class Desk:
        def release(self) -> None:
            may_end.set()

    desk = client(app, Desk)
    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        for _ in range(50):
            await wait.start()
        await until(lambda: len(began) == 32)
        await desk.release()
        await cluster.run_until_idle()
