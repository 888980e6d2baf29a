"""A status after which a proxy repeats a request, and `Retry-After`, mean that the call has had no effect."""

import asyncio
import enum
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import product
from typing import Any

import httpx
import pytest
from over_http import http
from virtual import FaultyCluster, virtual

from coterie import App, CoterieError, services
from coterie._core import errors
from coterie._ops.http.problems import problem_of
from coterie.access import ANYONE, MEMBERS, allow
from coterie.errors import Outcome, Overloaded, RateLimited
from coterie.services import service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

Fail = Callable[[str, Outcome, bool], Awaitable[None]]
REPEATED = {408, 421, 425, 429, 503}
OURS = {
    name: each
    for name, each in vars(errors).items()
    if isinstance(each, type) and issubclass(each, CoterieError)
}


def invites(reply: httpx.Response) -> bool:
    """Return whether a response invites a repetition. Then it must say that nothing has happened."""
    problem = reply.json()
    assert problem["status"] == reply.status_code
    assert ("retry-after" in reply.headers) == (reply.status_code in REPEATED), problem
    assert reply.status_code not in REPEATED or problem["outcome"] == "not_applied", problem
    return reply.status_code in REPEATED


def failing_shop() -> tuple[App, list[str], Fail]:
    """Return an app that raises any error on request, the names of the errors, and what raises them."""
    app = App("shop")
    paid = app.map("paid", int)
    kinds: dict[str, Any] = dict(OURS)
    for status in (409, *REPEATED):
        for base in (Exception, CoterieError, Overloaded):
            name = f"{base.__name__}{status}"
            kinds[name] = app.error(status=status)(type(name, (base,), {}))

    async def fail(name: str, outcome: Outcome, pays: bool) -> None:
        if pays:
            await paid.put("ada", 1)
        error = kinds[name]("no")
        if isinstance(error, CoterieError):
            error.outcome, error.retry_after_s = outcome, None
        raise error

    @service(app)
    class Shop:
        async def fail(self, name: str, outcome: Outcome, pays: bool) -> None:
            await fail(name, outcome, pays)

        async def ask(self, name: str, outcome: Outcome, pays: bool) -> None:
            if pays:
                await paid.put("ada", 1)
            await services.client(app, Shop).fail(name, outcome, False)

        async def stream(self, name: str, outcome: Outcome, pays: bool) -> AsyncIterator[int]:
            await fail(name, outcome, pays)
            yield 1

    services.client(app, Shop)
    return app, list(kinds), fail


@pytest.mark.nightly
@pytest.mark.parametrize("path", ["/Shop/fail", "/Shop/ask", "/Shop/stream", "/own"])
@virtual
async def test_no_error_invites_a_retry_unless_nothing_has_happened(path: str) -> None:
    app, kinds, fail = failing_shop()

    async def own(scope: Any, receive: Any, send: Any) -> None:
        """Stand for an endpoint of the program's own web framework."""
        given = json.loads((await receive())["body"])
        try:
            await fail(given["name"], Outcome(given["outcome"]), given["pays"])
        except Exception as error:
            if problem_of(error, app._errors) is not None:
                raise
            await send({"type": "http.response.start", "status": 500, "headers": []})
            await send({"type": "http.response.body", "body": b'{"status":500}'})

    invited = set()
    framework = httpx.AsyncClient(
        transport=httpx.ASGITransport(app.asgi().middleware(own)), base_url="http://localhost"
    )
    async with Cluster(app, nodes=1) as cluster, http(cluster.nodes[0]) as gateway, framework:
        for name, outcome, pays in product(kinds, Outcome, (True, False)):
            arguments = {"name": name, "outcome": outcome, "pays": pays}
            if invites(await (framework if path == "/own" else gateway).post(path, json=arguments)):
                assert (outcome, pays) == (Outcome.NOT_APPLIED, False), arguments
                invited.add(name)
    if path != "/Shop/ask":  # To call another method counts as an effect.
        assert invited >= {"Overloaded", "RateLimited", "Unavailable", "Parked", "Overloaded503"}


@virtual
async def test_a_write_still_in_flight_counts_as_an_effect() -> None:
    app = App("shop")
    paid = app.map("paid", int)

    async def refuse() -> None:
        await asyncio.sleep(1)
        raise RateLimited("too many")

    @service(app)
    class Shop:
        async def pay(self) -> None:
            await asyncio.gather(paid.put("ada", 1), refuse())

    async with FaultyCluster(app) as cluster, http(cluster.nodes[0]) as client:
        cluster.once("paid", ("slow", 2.0))
        reply = await client.post("/Shop/pay")
        await asyncio.sleep(5)
        assert await paid.get("ada") == 1
        assert (reply.status_code, invites(reply)) == (502, False)


class OldSize(enum.StrEnum):
    SMALL = "small"


class NewSize(enum.StrEnum):
    SMALL = "small"
    LARGE = "large"


def old_shop() -> App:
    app = App("shop")

    @service(app)
    class Shop:
        async def buy(self, size: OldSize) -> None: ...

        async def haggle(self) -> None: ...

    return app


def new_shop() -> App:
    app = App("shop")

    @service(app)
    class Shop:
        async def buy(self, size: NewSize, tip: int = 0) -> None: ...

        async def refund(self) -> None: ...

    @service(app)
    class Coupons:
        async def redeem(self) -> None: ...

    return app


@virtual
async def test_during_an_upgrade_a_client_may_retry_if_another_version_can_read_its_call() -> None:
    calls: dict[int, list[tuple[str, dict[str, object]]]] = {
        400: [("/Shop/buy", {"size": "large"}), ("/Shop/buy", {"size": "small", "tip": 1})],
        404: [("/Shop/refund", {}), ("/Coupons/redeem", {})],
    }
    async with Cluster(old_shop(), nodes=1) as cluster, http(cluster.nodes[0]) as old:
        cluster.app = new_shop()
        async with http(await cluster.add()) as new:
            await asyncio.sleep(1)
            for path, arguments in calls[400] + calls[404]:
                assert invites(await old.post(path, json=arguments)), path
                assert (await new.post(path, json=arguments)).status_code == 200
            assert invites(await new.post("/Shop/haggle"))
            assert (await old.post("/Shop/steal")).status_code == 404
            assert (await old.post("/Shop/buy", json={"size": "huge"})).status_code == 400
        await cluster.stop(1)
        await asyncio.sleep(1)
        for status, refused in calls.items():
            for path, arguments in refused:
                assert (await old.post(path, json=arguments)).status_code == status


def guarded_shop(*, is_new: bool, opens_only: bool = False) -> App:
    app = App("shop")

    class Shop:
        @allow(ANYONE)
        async def look(self) -> None: ...

        @allow(ANYONE if is_new else MEMBERS)
        async def browse(self) -> None: ...

    class Coupons:
        @allow(ANYONE)
        async def redeem(self) -> None: ...

        async def mint(self) -> None: ...

    service(app)(Shop)
    if is_new and not opens_only:
        service(app)(Coupons)
    return app


@pytest.mark.parametrize("opens_only", [True, False])
@virtual
async def test_an_anonymous_client_is_told_to_retry_only_public_methods(opens_only: bool) -> None:
    async with Cluster(guarded_shop(is_new=False), nodes=1) as cluster, http(cluster.nodes[0]) as old:
        cluster.app = guarded_shop(is_new=True, opens_only=opens_only)
        await cluster.add()
        await asyncio.sleep(1)
        assert invites(await old.post("/Shop/browse"))
        assert (await old.post("/Coupons/redeem")).status_code == (401 if opens_only else 503)
        private, unknown = await old.post("/Coupons/mint"), await old.post("/Coupons/steal")
        assert (private.status_code, private.text) == (401, unknown.text)
        await cluster.stop(1)
        await asyncio.sleep(1)
        assert (await old.post("/Shop/browse")).status_code == 401


@virtual
async def test_a_client_is_not_told_to_retry_a_service_of_another_part_of_the_app() -> None:
    bank = App("shop")

    @service(bank)
    class Bank:
        async def charge(self) -> None: ...

    async with Cluster(old_shop(), nodes=1) as cluster, http(cluster.nodes[0]) as front:
        cluster.app = bank
        await cluster.add()
        await asyncio.sleep(1)
        assert (await front.post("/Bank/charge")).status_code == 404


@virtual
async def test_a_call_that_fails_with_not_applied_still_counts_as_an_effect_of_its_caller() -> None:
    app = App("bank")
    fees = app.map("fees", int)

    @service(app)
    class Bank:
        async def charge(self) -> None:
            await fees.put("ada", 1)
            raise errors.InvalidArgument("the card has expired")

        async def pay(self) -> None:
            with pytest.raises(errors.InvalidArgument) as raised:
                await services.client(app, Bank).charge()
            assert raised.value.outcome is Outcome.NOT_APPLIED  # The method says so, though it has written.
            raise Overloaded("the other bank is busy")

    async with Cluster(app, nodes=1) as cluster, http(cluster.nodes[0]) as web:
        assert (await web.post("/Bank/pay")).status_code == 502
