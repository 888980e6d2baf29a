"""The rules of `docs/contributing/internals.md` also hold for the handles of extensions."""

import itertools
from collections.abc import Awaitable, Callable

import pytest
from core.effects.test_rules import Twice
from virtual import FaultyCluster, virtual

from coterie import App, Transaction
from coterie.actors import Actor, actor
from coterie.errors import InvalidArgument, Parked
from coterie.events import Topic
from coterie.replicated import EventualMap, PNCounter
from coterie.services import client, idempotent, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@virtual
async def test_an_effect_with_a_value_from_outside_is_not_made_twice() -> None:
    app, numbers = App("outside"), itertools.count(1)
    twice, likes = Twice(app), EventualMap(app, "likes", PNCounter)

    async def act() -> None:
        amount = next(numbers)
        await likes.update("sum", lambda count: count.add(amount))

    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match=r"with other values.*remember\(key, function\)"):
            await twice(act)


@pytest.mark.parametrize("how", ["publish", "service", "idempotent", "actor"])
@pytest.mark.parametrize("caller", ["node", "program"])
@virtual
async def test_a_transaction_may_read_through_handles_but_not_act(how: str, caller: str) -> None:
    app = App("atomic")
    numbers, topic = app.map("numbers", int), Topic(app, "topic", int, partitions=1)

    @service(app)
    class Shop:
        async def write(self) -> None:
            await numbers.put("a", 1)

        @idempotent
        async def write_once(self) -> None:
            await numbers.put("a", 1)

        async def read(self) -> int:
            return await numbers.get("a", 0)

    @actor(app)
    class Wallet(Actor[int]):
        async def add(self, amount: int) -> int:
            self.state += amount
            return self.state

    shop, wallet = client(app, Shop), client(app, Wallet).for_key("ann")
    effects: dict[str, Callable[[], Awaitable[object]]] = {
        "publish": lambda: topic.publish(1),
        "service": shop.write,
        "idempotent": shop.write_once,
        "actor": lambda: wallet.add(1),
    }

    @app.transactional
    async def look(txn: Transaction) -> int:
        return await numbers.get("a", 0) + await shop.read() + await wallet.add(0)

    @app.transactional
    async def act(txn: Transaction) -> None:
        await effects[how]()

    async def check() -> None:
        with pytest.raises(InvalidArgument, match="transaction"):
            await act()
        assert await look() == 0

    async with FaultyCluster(app) as cluster:
        if caller == "node":
            await check()
        else:
            async with cluster.caller():
                await check()
