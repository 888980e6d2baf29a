"""An async endpoint can set a key, a deadline or a principal before it has used any handle."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context

import pytest

from coterie import App, Principal, acting_as, deadline, principal, remaining_s
from coterie.errors import NotRunning
from coterie.services import Policy, client, idempotency_key, idempotent, service
from coterie.services.resilience import Guard
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("shop")
visits = app.map("visits", int)


@service(app)
class Door:
    @idempotent
    async def enter(self) -> int:
        return await visits.update("all", lambda count: count + 1, default=0)

    async def describe(self) -> tuple[str, bool]:
        return principal().name, (remaining_s() or 0) <= 2


door = client(app, Door)


async def as_endpoint(endpoint: Callable[[], Awaitable[object]]) -> object:
    """Call a function as a web server does, without the context of the lifespan."""
    return await asyncio.create_task(endpoint(), context=Context())


async def with_a_key() -> object:
    with idempotency_key("request"):
        return await door.enter()


async def with_a_deadline() -> object:
    with deadline(2):
        return (await door.describe())[1]


async def with_a_principal() -> object:
    with acting_as(Principal("user", "ann")):
        return (await door.describe())[0]


@Guard(Policy(timeout_s=60)).wrap()
async def with_a_guard() -> object:
    return await visits.get("all")


async def test_the_context_reaches_the_call() -> None:
    async with Cluster(app, nodes=1, lease_s=30):
        endpoints = (with_a_key, with_a_key, with_a_deadline, with_a_principal, with_a_guard)
        assert [await as_endpoint(each) for each in endpoints] == [1, 1, True, "ann", 1]


async def test_a_principal_is_still_refused_where_it_would_have_no_effect() -> None:
    with pytest.raises(NotRunning), acting_as(Principal("user", "ann")):
        await app.connect("memory:").__aenter__()
