"""What counts towards the quota of a tenant, and what does not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
from virtual import on_cluster

from coterie import Actor, App, step
from coterie.access import Quota, as_tenant
from coterie.errors import RateLimited, TooLarge

pytestmark = pytest.mark.exhaustive

app = App("saas")
app.tenants(Quota(stored_bytes=10_000), slow=Quota(calls_per_s=0.001, burst=3))


@app.actor(per_tenant=True)
class Diary(Actor[int]):
    async def touch(self) -> None: ...

    async def note(self, text: str) -> None:
        self.remind(self._send, text, after_s=86400)

    async def forget(self) -> None:
        self.cancel_reminder(self._send)

    async def _send(self, text: str) -> None: ...


@app.service
class Drive:
    async def ping(self) -> None: ...

    async def count(self) -> AsyncIterator[int]:
        yield 1

    async def fan_out(self) -> None:
        for number in range(8):
            await drive.ping()
            await diaries.for_key(str(number)).touch()
            assert [each async for each in drive.count()] == [1]


drive, diaries = app.client(Drive), app.client(Diary)


@app.workflow
async def chores() -> None:
    await step(ping_often)


async def ping_often() -> None:
    for _ in range(8):
        await drive.ping()


@on_cluster(app, nodes=2)
async def test_a_call_counts_once_whatever_its_method_calls() -> None:
    with as_tenant("slow"):
        for _ in range(3):
            await drive.fan_out()
        with pytest.raises(RateLimited):
            await drive.fan_out()


@on_cluster(app)
async def test_calls_in_the_process_count_but_not_those_of_a_step() -> None:
    with as_tenant("slow"):
        await chores.run()
        for _ in range(3):
            await drive.ping()
        with pytest.raises(RateLimited):
            await drive.ping()


@on_cluster(app)
async def test_reminders_take_room_until_they_are_cancelled() -> None:
    async def fill() -> int:
        for number in range(100):
            await asyncio.sleep(2)
            try:
                await diaries.for_key(str(number)).note("x" * 1000)
            except TooLarge:
                break
        return number

    with as_tenant("a/b"):
        assert 7 <= await fill() <= 10
    with as_tenant("a"):
        assert 7 <= await fill() <= 10
        for number in range(10):
            await diaries.for_key(str(number)).forget()
        with suppress(TooLarge):  # It makes the node measure again.
            await diaries.for_key("0").note("x" * 1000)
        assert await fill() >= 7


@app.workflow(per_tenant=True)
async def report(text: str) -> None: ...


reports = app.schedules(report)


@on_cluster(app)
async def test_schedules_count_as_stored_bytes() -> None:
    with as_tenant("greedy"):
        for number in range(20):
            with suppress(TooLarge, RateLimited):
                await reports.add(str(number), "x" * 4000, every_s=86400)
            await asyncio.sleep(20)
        assert len(await reports.list()) in {2, 3}  # The limit is soft.
