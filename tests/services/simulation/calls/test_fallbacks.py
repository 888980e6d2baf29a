"""A fallback answers for a service that is away, and never hides a call that may have had its effect."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import httpx
import pytest
from virtual import FaultyCluster, until, virtual

from coterie import App, Principal, acting_as
from coterie.actors import Actor, actor, reentrant
from coterie.errors import (
    DeadlineExceeded,
    InvalidConfiguration,
    NotFound,
    Outcome,
    Overloaded,
    RemoteError,
    Unavailable,
)
from coterie.services import (
    Policy,
    client,
    fallback,
    idempotent,
    last_good,
    on_policy,
    service,
    set_defaults,
)
from coterie.services.calling import fallbacks
from coterie.services.resilience import Guard, PolicyEvent

pytestmark = pytest.mark.ci

DOWN = Unavailable("down", outcome=Outcome.NOT_APPLIED)


class Shop(FaultyCluster):
    """Each method raises `trouble`, if there is any. A tick runs `in_a_tick`."""

    def __init__(self) -> None:
        app = App("shop")
        set_defaults(app, policy=Policy(retry=None))
        self.trouble: Exception | None = None
        self.price = 10
        self.asked = 0
        self.events: list[PolicyEvent] = []
        self.sales = app.map("sales", int)
        self.in_a_tick: Callable[[], Awaitable[object]]
        on_policy(app)(self.events.append)
        shop = self

        @service(app)
        class Prices:
            @idempotent(by_nature=True)
            async def quote(self, item: str) -> int:
                return shop.answer() * len(item)

            async def charge(self, item: str) -> int:
                return shop.answer()

            @idempotent
            async def refund(self, item: str) -> int:
                return shop.answer()

            async def changes(self) -> AsyncIterator[int]:
                yield 1

        @actor(app)
        class Shelf(Actor[None]):
            @reentrant
            async def count(self) -> int:
                return shop.answer()

        @app.every(1e6)
        async def job() -> None:
            await self.in_a_tick()

        self.prices, self.shelves, self.job = client(app, Prices), client(app, Shelf), job
        super().__init__(app)

    def answer(self) -> int:
        self.asked += 1
        if (error := self.trouble) is not None:
            raise type(error)(str(error), outcome=error.outcome)
        return self.price

    async def tick(self, function: Callable[[], Awaitable[object]]) -> str:
        """Run `function` as an execution, and return how it has ended."""

        async def ended() -> list[str]:
            return [run.status for run in await self.job.history() if run.ended]

        self.in_a_tick = function
        await self.job.trigger()
        await until(ended)
        return (await ended())[0]


async def list_price(item: str) -> int:
    return -len(item)


@pytest.mark.parametrize(
    ("name", "error", "falls_back"),
    [
        ("charge", DOWN, True),
        ("charge", Overloaded("busy"), True),
        ("charge", Unavailable("no answer"), False),
        ("charge", DeadlineExceeded("late", outcome=Outcome.UNKNOWN), False),
        ("refund", Unavailable("no answer"), False),
        ("quote", DeadlineExceeded("late", outcome=Outcome.UNKNOWN), True),
        ("quote", NotFound("no such item"), False),
    ],
)
@virtual
async def test_a_fallback_function_covers_an_outage_that_hides_no_effect(
    name: str, error: Exception, falls_back: bool
) -> None:
    async with Shop() as shop:
        call = fallback(getattr(shop.prices, name))(list_price)
        assert await call("x") == 10
        shop.trouble = error
        if falls_back:
            assert await call(item="tea") == -3
        else:
            with pytest.raises(type(error)):
                await call("tea")
        counted = [event.name for event in shop.events if event.kind == "fallback"]
        assert counted == [f"Prices.{name}"] * falls_back


@virtual
async def test_the_last_good_result_is_per_arguments_and_principal_and_expires() -> None:
    async with Shop() as shop:
        remembering = last_good(shop.prices.quote, max_age_s=60)
        quote = fallback(remembering)(list_price)
        assert await quote("tea") == 30
        shop.trouble = DOWN
        await asyncio.sleep(59)
        assert (await quote(item="tea"), await quote("rice")) == (30, -4)
        with acting_as(Principal("user", "other")):
            assert await quote("tea") == -3
        await asyncio.sleep(2)
        assert await quote("tea") == -3
        with pytest.raises(Unavailable):
            await remembering("tea")


@virtual
async def test_a_cached_result_is_evicted_after_an_error_and_when_the_cache_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fallbacks, "_MAX_BYTES", 1200)
    async with Shop() as shop:
        quote = fallback(last_good(shop.prices.quote, max_age_s=60))(list_price)
        assert [await quote(item) for item in ("a", "bb", "ccc")] == [10, 20, 30]
        shop.trouble = NotFound("no longer sold")
        with pytest.raises(NotFound):
            await quote("ccc")
        shop.trouble = DOWN
        assert [await quote(item) for item in ("a", "bb", "ccc")] == [-1, 20, -3]


@virtual
async def test_each_actor_has_its_own_last_answer() -> None:
    async with Shop() as shop:
        assert await last_good(shop.shelves.for_key("a").count, max_age_s=60)() == 10
        shop.trouble = Overloaded("busy")
        assert await last_good(shop.shelves.for_key("a").count, max_age_s=60)() == 10
        with pytest.raises(Overloaded):
            await last_good(shop.shelves.for_key("b").count, max_age_s=60)()


@virtual
async def test_a_replay_gets_the_value_of_the_fallback_and_does_not_repeat_its_effects() -> None:
    async with Shop() as shop:
        seen: list[int] = []

        @fallback(shop.prices.charge)
        async def charge(item: str) -> int:
            await shop.sales.update("owed", lambda n: n + 1, default=0)
            return len(seen)

        async def sell() -> None:
            seen.append(await charge("tea"))
            await shop.sales.put("sold", seen[-1])
            if shop.trouble:
                shop.trouble = None
                raise ValueError("once")

        shop.trouble = DOWN
        assert await shop.tick(sell) == "done"
        assert (seen, shop.asked, await shop.sales.get("owed")) == ([0, 0], 1, 1)


@pytest.mark.parametrize("name", ["charge", "refund"])
@virtual
async def test_a_call_that_fell_back_is_no_effect(name: str) -> None:
    async with Shop() as shop:
        call, seen = fallback(getattr(shop.prices, name))(list_price), list[int]()

        async def insist() -> None:
            seen.append(await call("tea"))
            shop.trouble = None
            assert seen[-1] > 0

        shop.trouble = DOWN
        assert (await shop.tick(insist), seen) == ("done", [-3, 10])


@virtual
async def test_a_call_that_an_earlier_attempt_may_have_made_does_not_fall_back() -> None:
    async with Shop() as shop:
        charge, seen = fallback(shop.prices.charge)(list_price), list[int]()
        troubles = [Unavailable("no answer"), DOWN, DOWN, None]

        async def sell() -> None:
            shop.trouble = troubles.pop(0)
            seen.append(await charge("tea"))

        assert (await shop.tick(sell), seen) == ("done", [10])


def test_nonsense_is_refused() -> None:
    prices: Any = Shop().prices

    async def takes_other(name: str) -> int:
        return 0

    with pytest.raises(InvalidConfiguration, match=r"must take \(item\)"):
        fallback(prices.quote)(takes_other)
    with pytest.raises(InvalidConfiguration, match="may have side effects"):
        last_good(prices.charge, max_age_s=1)
    with pytest.raises(InvalidConfiguration, match="max_age_s"):
        last_good(prices.quote, max_age_s=0)
    for other in (list_price, prices.changes, prices.quorum(1, of=1).quote):
        with pytest.raises(InvalidConfiguration, match="a method of a client"):
            fallback(other)


async def hang() -> int:
    await asyncio.sleep(3600)
    return 0


async def refuse() -> int:
    try:
        raise ConnectionRefusedError
    except OSError as error:
        raise RuntimeError("as libraries wrap it") from error


async def answer_503() -> int:
    httpx.Response(503, request=httpx.Request("GET", "http://prices")).raise_for_status()
    return 0


async def have_a_bug() -> int:
    raise KeyError("price")


@pytest.mark.parametrize("trouble", [hang, refuse, answer_503, have_a_bug])
@pytest.mark.parametrize("dependency", ["service", "api"])
@virtual
async def test_a_method_answers_in_time_while_its_dependency_is_out(
    dependency: str, trouble: Callable[[], Awaitable[int]]
) -> None:
    app, troubles = App("shop"), list[Callable[[], Awaitable[int]]]()

    async def look_up(item: str) -> int:
        return await troubles[0]() if troubles else 120

    @service(app)
    class Prices:
        @idempotent(by_nature=True)
        async def quote(self, item: str) -> int:
            return await look_up(item)

    called = client(app, Prices).quote if dependency == "service" else Guard().wrap(idempotent=True)(look_up)
    quote = fallback(last_good(called, max_age_s=300))(list_price)

    @service(app)
    class Front:
        async def page(self) -> list[int]:
            return [await quote("tea"), await quote("rice")]

        async def first(self) -> int:
            return await quote("tea")

    front = client(app, Front)
    async with FaultyCluster(app):
        assert await front.first() == 120
        troubles.append(trouble)
        if trouble is have_a_bug:
            with pytest.raises(RemoteError, match="price"):
                await front.page()
        else:
            assert await front.page() == [120, -4]


@virtual
async def test_a_function_that_may_have_had_its_effect_does_not_fall_back() -> None:
    async def charge(item: str) -> int:
        raise ConnectionResetError

    with pytest.raises(ConnectionResetError):
        await fallback(Guard().wrap()(charge))(list_price)("tea")
    with pytest.raises(InvalidConfiguration, match="may have side effects"):
        last_good(Guard().wrap()(charge), max_age_s=1)
