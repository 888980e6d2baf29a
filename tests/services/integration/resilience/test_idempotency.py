"""One effect and the first reply for all calls with one key, whoever makes them and wherever they go."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest
from resilience_place import calling, eventually
from virtual import virtual

from coterie import App, Retry, deadline, services
from coterie._core.ports.context import current
from coterie.errors import (
    DeadlineExceeded,
    InvalidArgument,
    InvalidConfiguration,
    KeyReused,
    Outcome,
    TooLarge,
    Unavailable,
)
from coterie.services import Policy, idempotency_key, idempotent, service, set_defaults
from coterie.services.resilience import RetryBudgetConfig
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

POLICY = Policy(
    retry=Retry(attempts=20, base_s=0.001, longest_s=0.01), retry_budget=RetryBudgetConfig(burst=1000)
)


class SoldOut(Exception):
    pass


class Bank:
    """Where the effects are."""

    def __init__(self) -> None:
        self.charged: Counter[str] = Counter()
        self.nodes: list[str] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.failures = 0
        self.effect_first = False

    async def charge(self, name: str) -> int:
        here = current()
        self.nodes.append(here.node)
        if self.effect_first:
            self.charged[name] += 1
            await self.gate.wait()
            return self.charged[name]
        await self.gate.wait()
        if self.failures:
            self.failures -= 1
            raise Unavailable("the bank does not answer")
        self.charged[name] += 1
        return self.charged[name]


def an_app(bank: Bank) -> tuple[App, type]:
    app = App("shop")
    set_defaults(app, policy=POLICY)
    app.error(SoldOut)

    @service(app)
    class Payments:
        @idempotent
        async def charge(self, name: str, options: dict[str, int] | None = None) -> int:
            return await bank.charge(name)

        @idempotent
        async def sell(self, name: str) -> None:
            await bank.charge(name)
            raise SoldOut(name)

        @idempotent
        async def print(self, size: int) -> bytes:
            await bank.charge("printed")
            return b"x" * size

        async def plain(self, name: str) -> int:
            return await bank.charge(name)

        @idempotent
        async def outer(self, name: str) -> int:
            return await client.charge(name) + await client.charge(name)

    client = services.client(app, Payments)
    return app, Payments


@pytest.fixture
def bank() -> Bank:
    return Bank()


@virtual
async def test_a_key_has_one_effect_and_the_first_reply(bank: Bank) -> None:
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=3) as cluster, calling(app, cluster):
        with idempotency_key("order-1"):
            assert [await payments.charge("ada") for _ in range(20)] == [1] * 20
        with idempotency_key("order-2"):
            assert await payments.charge("ada") == 2
        assert bank.charged["ada"] == 2


@virtual
async def test_concurrent_duplicates_wait_for_the_first(bank: Bank) -> None:
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=3) as cluster, calling(app, cluster):
        bank.gate.clear()
        with idempotency_key("order-1"):
            calls = [asyncio.ensure_future(payments.charge("ada")) for _ in range(10)]
        await eventually(lambda: bank.nodes)
        bank.gate.set()
        assert await asyncio.gather(*calls) == [1] * 10
        assert bank.charged["ada"] == len(bank.nodes) == 1


@virtual
async def test_a_key_with_other_arguments_is_refused(bank: Bank) -> None:
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        with idempotency_key("order-1"):
            await payments.charge("ada", {"a": 1, "b": 2})
            assert await payments.charge("ada", {"b": 2, "a": 1}) == 1, "the same arguments in another order"
            with pytest.raises(KeyReused, match=r"Payments\.charge was used with other arguments") as caught:
                await payments.charge("bob")
            assert caught.value.outcome is Outcome.NOT_APPLIED
            bank.gate.clear()
            first = asyncio.ensure_future(payments.print(1))
            await eventually(lambda: len(bank.nodes) == 2)
            with pytest.raises(KeyReused):
                await payments.print(2)
            bank.gate.set()
            assert await first == b"x"
        assert bank.charged == {"ada": 1, "printed": 1}


@virtual
async def test_a_declared_error_is_stored_as_the_reply_and_other_errors_are_not(bank: Bank) -> None:
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        with idempotency_key("order-1"):
            for _ in range(3):
                with pytest.raises(SoldOut, match="tea"):
                    await payments.sell("tea")
            assert bank.charged["tea"] == 1
            bank.failures = 3
            assert await payments.charge("ada") == 1, "it is repeated until it works"
            assert len(bank.nodes) == 1 + 4


@virtual
async def test_retries_of_a_call_without_a_key_have_one_effect(bank: Bank) -> None:
    """The caller cannot know whether a lost call had its effect; the key that it made up does."""
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=3) as cluster, calling(app, cluster):
        bank.gate.clear()
        bank.effect_first = True
        call = asyncio.ensure_future(payments.charge("ada"))
        await eventually(lambda: bank.nodes)
        for node in cluster.nodes:
            cluster.network.cut("caller", node.name)  # The reply is lost, and the node does not know.
        for node in cluster.nodes:
            cluster.network.heal("caller", node.name)
        bank.gate.set()
        assert await call == 1
        assert bank.charged["ada"] == 1


@virtual
async def test_a_duplicate_reruns_a_call_whose_node_died_once_the_lease_expires(bank: Bank) -> None:
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=2, lease_s=1.0) as cluster, calling(app, cluster):
        bank.gate.clear()
        with idempotency_key("order-1"):
            first = asyncio.ensure_future(payments.charge("ada"))
            await eventually(lambda: bank.nodes)
            dead = next(index for index, node in enumerate(cluster.nodes) if node.name == bank.nodes[0])
            await cluster.kill(dead)
            second = asyncio.ensure_future(payments.charge("ada"))
            await eventually(lambda: len(bank.nodes) == 2)
            bank.gate.set()
            assert await first == await second == 1
        assert len(set(bank.nodes)) == 2


@virtual
async def test_the_reply_to_a_cancelled_caller_goes_to_the_next_duplicate(bank: Bank) -> None:
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        bank.gate.clear()
        bank.effect_first = True
        with idempotency_key("order-1"):
            first = asyncio.ensure_future(payments.charge("ada"))
            await eventually(lambda: bank.nodes)
            first.cancel()
            await asyncio.wait([first])
            bank.gate.set()
            assert await payments.charge("ada") == 1
    assert first.cancelled()
    assert bank.charged["ada"] == 1


@virtual
async def test_a_timed_out_call_releases_its_key(bank: Bank) -> None:
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=2, lease_s=30.0) as cluster, calling(app, cluster):
        bank.gate.clear()
        with idempotency_key("order-1"):
            with deadline(0.05), pytest.raises((DeadlineExceeded, Unavailable)):
                await payments.charge("ada")
            bank.gate.set()
            assert await payments.charge("ada") == 1


@virtual
async def test_keys_work_in_process_and_do_not_deduplicate_unmarked_methods(bank: Bank) -> None:
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=1):
        with idempotency_key("order-1"):
            assert [await payments.charge("ada") for _ in range(3)] == [1, 1, 1]
            assert [await payments.plain("bob") for _ in range(3)] == [1, 2, 3]
            assert await payments.outer("eve") == 3, "what a call leads to has keys of its own"


@virtual
async def test_a_reply_that_is_too_large_to_keep_still_has_one_effect(bank: Bank) -> None:
    app, cls = an_app(bank)
    payments = services.client(app, cls)
    async with Cluster(app, nodes=2) as cluster, calling(app, cluster):
        with idempotency_key("order-1"):
            assert len(await payments.print(2_000_000)) == 2_000_000
            with pytest.raises(TooLarge, match="the first reply cannot be repeated"):
                await payments.print(2_000_000)
        assert bank.charged["printed"] == 1


@pytest.mark.parametrize("key", ["", "x" * 256, "a\0b", "line\n", 3])
@virtual
async def test_an_idempotency_key_must_be_a_printable_string(key: Any) -> None:
    async with Cluster(App("shop"), nodes=1):
        with pytest.raises(InvalidArgument, match="1 to 255 printable characters"), idempotency_key(key):
            pass


def test_a_stream_cannot_be_idempotent() -> None:
    class Bad:
        @idempotent
        async def items(self) -> AsyncIterator[int]:
            yield 1

    with pytest.raises(InvalidConfiguration, match=r"Bad\.items is a stream"):
        service(App("bad"))(Bad)
