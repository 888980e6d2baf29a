"""Trims hold for every client at once, and pushed records equal those that are read."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from nats_kit import open_nats

from coterie.engines.nats.notifications import Feed
from coterie.errors import Unavailable
from coterie.testing import lab
from coterie.testing.conformance.log.fixture import TOPIC, append, everything, values

pytestmark = [pytest.mark.exhaustive, pytest.mark.servers("nats")]


@pytest.mark.parametrize("members", [1, 3])
async def test_a_trim_within_an_append_holds_for_every_client(members: int) -> None:
    async with (
        lab.start("nats", members=members) as cluster,
        open_nats(cluster.url) as one,
        open_nats(cluster.url) as other,
    ):
        await one.log.create(TOPIC, 1)
        last = await append(one.log, b"a", b"b", b"c")
        for kept in (b"b", b"c"):
            before = last if kept == b"c" else last - 1
            await other.log.trim(TOPIC, 0, before)
            segment = await one.log.read(TOPIC, 0, 0, limit=1)
            assert values(segment.records) == [kept]
            assert segment.records[0].offset == before


async def test_a_member_that_has_not_heard_of_a_trim_brings_nothing_back() -> None:
    async with lab.start("nats", members=3) as cluster, open_nats(cluster.url) as one:
        await one.log.create(TOPIC, 1)
        for value in (b"a", b"b", b"c"):
            await append(one.log, value)
        whole = await everything(one.log)
        (stream,) = one.log._streams.values()
        before = await one.jetstream.read_any(stream.name, {"seq": 1, "batch": 100})
        async with open_nats(cluster.url) as other:
            await other.log.trim(TOPIC, 0, whole[2].offset)

        async def some(*_: Any) -> Any:
            return before

        one.jetstream.read_any = some  # type: ignore[method-assign, assignment]
        segment = await stream.read(0, 10)
        assert segment.records == tuple(whole[2:])


async def test_a_trim_that_was_cut_off_is_finished_by_the_next() -> None:
    async with lab.start("nats") as cluster, open_nats(cluster.url) as one, open_nats(cluster.url) as other:
        await one.log.create(TOPIC, 1)
        for value in (b"a", b"b", b"c"):
            await append(one.log, value)
        whole = await everything(one.log)
        api = one.jetstream.api

        async def cut_off(subject: str, *rest: Any, **more: Any) -> Any:
            if "PURGE" in subject:
                raise Unavailable("cut off")
            return await api(subject, *rest, **more)

        one.jetstream.api = cut_off  # type: ignore[method-assign]
        with pytest.raises(Unavailable):
            await one.log.trim(TOPIC, 0, whole[2].offset)
        await other.log.trim(TOPIC, 0, whole[1].offset)
        (stream,) = other.log._streams.values()
        assert (await stream.state())["messages"] == 1
        assert await everything(other.log) == whole[2:]


async def waiting_at_the_end(log: Any) -> tuple[int, asyncio.Task[Any]]:
    """Return the end of the partition, and a `wait` for it that has had time to subscribe."""
    end = (await log.bounds(TOPIC, 0)).next
    waiting = asyncio.create_task(log.wait(TOPIC, 0, end))
    await asyncio.sleep(0.1)
    return end, waiting


async def expect_a_push(reader: Any, writer: Any) -> None:
    """Append until `wait` returns the records. It need not, if they arrive while it polls."""
    for _ in range(50):
        end, waiting = await waiting_at_the_end(reader.log)
        await append(writer.log, b"a", b"b")
        if (pushed := await waiting) is not None:
            assert pushed == await reader.log.read(TOPIC, 0, end)
            return
    pytest.fail("the server pushes nothing")


@pytest.mark.parametrize("members", [1, 3])
async def test_records_are_pushed_also_after_a_reconnection(members: int) -> None:
    async with (
        lab.start("nats", members=members) as cluster,
        open_nats(cluster.url) as one,
        open_nats(cluster.url) as other,
    ):
        await one.log.create(TOPIC, 1)
        await expect_a_push(one, other)
        keeps_the_feed = asyncio.create_task(one.log.wait(TOPIC, 0, 10**9))
        await one.jetstream.client.close()  # The engine replaces it.
        await expect_a_push(one, other)
        keeps_the_feed.cancel()


async def test_a_lost_push_skips_no_record(monkeypatch: pytest.MonkeyPatch) -> None:
    receive = Feed.receive

    async def lossy(feed: Feed, message: Any) -> None:
        if b"lost" not in message.data:
            await receive(feed, message)

    monkeypatch.setattr(Feed, "receive", lossy)
    async with lab.start("nats") as cluster, open_nats(cluster.url) as one:
        await one.log.create(TOPIC, 1)
        for appended in ([b"lost"], [b"lost", b"pushed"]):
            await expect_a_push(one, one)
            _, waiting = await waiting_at_the_end(one.log)
            for value in appended:
                await append(one.log, value)
            assert await asyncio.wait_for(waiting, 30) is None


def test_a_silent_stream_is_asked_less_and_less_often() -> None:
    feed, asked = Feed(), list[int]()
    for tick in range(1, 41):
        feed.newest = 1
        feed.tick(8)
        asked += [tick] * (feed.newest is None)
    assert asked == [1, 2, 4, 8, 16, 24, 32, 40]
