"""Synchronous code can use the handles of extensions."""

import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

import pytest

from coterie import App, Retry, Transaction
from coterie.actors import Actor, actor
from coterie.errors import InvalidArgument, RateLimited
from coterie.events import Topic
from coterie.replicated import CausalMap, PNCounter
from coterie.services import RateLimit, client, service
from coterie.testing import Cluster, cluster_fixture
from coterie.testing.sync_types import BlockingCluster

pytestmark = pytest.mark.ci

app = App("shop")
stock, sold = app.map("stock", int), Topic(app, "sold", str)
likes, api = CausalMap(app, "likes", PNCounter, wait_s=30), RateLimit(app, "api", rate=1, per=3600)
cluster = cluster_fixture(app, nodes=2, lease_s=30)


@app.transactional
async def sell(txn: Transaction, item: str) -> None:
    txn.put(stock, item, await txn.get(stock, item, 0) - 1)


@sold.subscribe(group="stock")
def count(item: str) -> None:
    sell.sync(item)


@service(app)
class Till:
    async def total(self, cents: int) -> int:
        return cents

    def plain(self, cents: int) -> int:
        return cents

    async def lines(self) -> AsyncIterator[int]:
        for line in range(3):
            yield line


@dataclass
class Visits:
    count: int = 0


@actor(app)
class Door(Actor[Visits]):
    async def enter(self) -> int:
        self.state.count += 1
        return self.state.count


till, door = client(app, Till), client(app, Door)


@pytest.mark.nightly
def test_the_sync_api_supports_maps_and_topics(cluster: Any) -> None:
    stock.sync.put_many({"tea": 2, "rum": 5})
    sold.sync.publish("tea")
    cluster.run_until_idle()
    assert {item.key: stock.sync.get(item.key) for item in stock.sync.scan()} == {"rum": 5, "tea": 1}
    assert next(sold.sync.read(start="earliest")).value == "tea"
    assert count.sync.lag() == 0


def test_the_sync_api_supports_service_and_actor_clients(cluster: Any) -> None:
    assert till.sync.total(1) == app.sync(till.total)(1) == till.plain(1) == till.sync.plain(1) == 1
    assert list(till.sync.lines()) == [0, 1, 2]
    assert door.for_key("a").sync.enter() + door.sync.for_key("a").enter() == 3


def test_the_sync_api_supports_causal_maps(cluster: BlockingCluster) -> None:
    token = likes.sync.update("tea", lambda likes: likes.add(2)).token
    with cluster.on(cluster.nodes[1]):
        assert likes.sync.get("tea", after=token).value.value == 2
        assert next(likes.sync.watch()).key == next(likes.sync.scan()).key == "tea"


def test_the_sync_api_supports_rate_limits(cluster: BlockingCluster) -> None:
    api.sync.acquire()
    with pytest.raises(RateLimited):
        api.sync.acquire()


def test_a_forgotten_sync_is_refused_by_every_handle(cluster: BlockingCluster) -> None:
    forgetful: list[Callable[[], object]] = [
        lambda: sold.publish("tea"),
        lambda: client(app, Till).total(1),
    ]
    for call in forgetful:
        with pytest.raises(InvalidArgument, match=r"would do nothing here.*\.sync"), app.sync:
            call()
    assert stock.sync.get("tea") is None


def test_a_retry_does_not_repeat_what_a_pool_has_done_in_another_order() -> None:
    pooled, attempts = App("pooled"), list[list[float]]()
    counted = Topic(pooled, "counted", str, partitions=1)

    def count(name: str, delay_s: float) -> None:
        time.sleep(delay_s)
        counted.sync.publish(name)

    with ThreadPoolExecutor(4) as pool:  # It outlives the attempts, as one of a module does.

        @pooled.task(retry=Retry(attempts=3, base_s=0.01))
        def fan_out() -> None:
            attempts.append(delays_s := [0, 0.02, 0.04, 0.06][:: (-1) ** len(attempts)])
            list(pool.map(count, "abcd", delays_s))
            if len(attempts) < 3:
                raise OSError("not yet")

        with Cluster(pooled, nodes=1).sync:
            fan_out.sync()
            fan_out.sync()
            pool.submit(counted.sync.publish, "c").result()
            counted.sync.publish("end")
            read = takewhile(lambda event: event.value != "end", counted.sync.read(start="earliest"))
            names = sorted(event.value for event in read)
            del read  # Closes the reader while the node still runs.
            assert names == list("aabbcccdd")
