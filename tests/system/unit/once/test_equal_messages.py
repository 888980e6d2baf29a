"""Equal messages are all sent. A retry repeats none that was sent once, and loses none of several."""

import asyncio
from itertools import product

import pytest
from virtual import virtual

from coterie import App, receive
from coterie.events import Event, Topic
from coterie.testing import Cluster


class Shop:
    """An app that sends the number 10 in several ways, and counts how often it arrives."""

    def __init__(self) -> None:
        self.app = app = App("shop")
        self.arrived = 0
        self.ping = ping = app.signal("ping", int)
        news = Topic(app, "news", int)

        @app.task
        async def add(amount: int) -> None:
            self.arrived += 1

        @app.workflow
        async def listen(count: int) -> None:
            for _ in range(count):
                await receive(ping)

        @app.workflow
        async def count_signals() -> int:
            count = 0
            while await receive(ping):
                count += 1
            return count

        @news.subscribe(group="hear")
        async def hear(event: Event[int]) -> None:
            self.arrived += 1

        self.add, self.listen, self.count_signals = add, listen, count_signals
        self.without_id = {
            "start": lambda _: add.start(10),
            "publish": lambda _: news.publish(10),
            "signal": lambda _: self.signal(),
        }
        self.with_id = {
            "start": lambda item: add.options(id=str(item)).start(10),
            "publish": lambda item: news.publish(10, id=str(item)),
            "signal": lambda item: self.signal(str(item)),
        }

    async def signal(self, id_: str = "") -> None:
        await self.count_signals.handle("1").signal(self.ping, 10, id=id_)

    async def deliveries(self, send, attempts: list[list[int]]) -> int:
        """Send a message for each item of each attempt. All attempts but the last then fail."""
        left = list(attempts)

        @self.app.task
        async def send_all() -> None:
            for item in left.pop(0):
                await send(item)
            if left:
                raise OSError("after the messages")

        async with Cluster(self.app, nodes=1) as cluster:
            counting = await self.count_signals.options(id="1").start()
            await send_all()
            await counting.signal(self.ping, 0)
            await cluster.run_until_idle()
            return self.arrived + await counting.result()


@pytest.mark.parametrize("how", ["start", "publish", "signal"])
@pytest.mark.parametrize(
    ("attempts", "expected"),
    [
        ([[1, 2, 3]], 3),
        ([[1], [1]], 1),
        ([[1], [1, 2]], 2),
        ([[1, 2], [3]], 3),
        ([[1, 2], [1, 2, 3]], 5),
        ([[1, 2], [3], [4]], 4),
    ],
)
@virtual
async def test_a_retry_repeats_only_what_was_sent_several_times(how, attempts, expected) -> None:
    shop = Shop()
    assert await shop.deliveries(shop.without_id[how], attempts) == expected


@virtual
async def test_an_id_makes_each_of_several_equal_messages_arrive_once() -> None:
    for how, attempts in product(["start", "publish", "signal"], [[[1, 2], [3]], [[1, 2], [1, 2, 3]]]):
        shop = Shop()
        assert await shop.deliveries(shop.with_id[how], attempts) == 3


@virtual
async def test_a_retry_awaits_the_runs_of_the_earlier_attempt() -> None:
    shop = Shop()
    assert await shop.deliveries(lambda _: shop.add(10), [[1, 2], [1, 2]]) == 2


@virtual
async def test_a_retry_that_sends_copies_keeps_its_handles_and_its_writes(caplog) -> None:
    shop, errors = Shop(), [OSError("after the write")]
    jobs = shop.app.map("jobs", list[str])

    @shop.app.task
    async def start_two() -> list[str]:
        runs = [await shop.add.start(10), await shop.add.start(10)]
        await asyncio.gather(*(run.result() for run in runs))
        await jobs.put("ids", [run.id for run in runs])
        if errors:
            raise errors.pop()
        return [run.id for run in runs]

    async with Cluster(shop.app, nodes=1):
        assert await start_two() == await jobs.get("ids")
    assert "give the message an id=" in caplog.text


@virtual
async def test_a_retry_goes_on_if_the_first_signals_have_ended_their_run() -> None:
    shop, errors = Shop(), [OSError("after the signals")]

    @shop.app.task
    async def signal_twice() -> str:
        listening = shop.listen.handle("2")
        await listening.signal(shop.ping, 10)
        await listening.signal(shop.ping, 10)
        await asyncio.sleep(1)
        if errors:
            raise errors.pop()
        return "done"

    async with Cluster(shop.app, nodes=1):
        await shop.listen.options(id="2").start(2)
        assert await signal_twice() == "done"
