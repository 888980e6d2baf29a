"""Clients that speak HTTP/2 badly, or not to the end, harm nobody else."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from grpc_site import BEARER, TOKEN, Client, serving
from h2 import events
from h2.connection import H2Connection
from h2.settings import SettingCodes

from coterie import App

app = App("shop")
EMPTY = bytes(5)
HEALTH, LARGE = b"/grpc.health.v1.Health/Check", b"/shop.Shop/Large"


@app.service
class Shop:
    async def large(self) -> bytes:
        return bytes(1_000_000)


class Raw:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer, self.h2 = reader, writer, H2Connection()
        self.h2.initiate_connection()

    def call(self, path: bytes, *metadata: tuple[str, str], body: bytes = EMPTY) -> int:
        number = self.h2.get_next_available_stream_id()
        head = {":method": "POST", ":scheme": "http", ":authority": "a", ":path": path}
        self.h2.send_headers(
            number, [*head.items(), *{"content-type": "application/grpc", **dict(metadata)}.items()]
        )
        self.h2.send_data(number, body, end_stream=True)
        return number

    async def statuses(self, count: int = 1) -> list[int]:
        """Return the codes of the next calls that end. Nothing that is read makes room for more."""
        found: list[int] = []
        while len(found) < count:
            self.writer.write(self.h2.data_to_send())
            data = await self.reader.read(65536)
            assert data
            for event in self.h2.receive_data(data):
                if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                    found += [int(value) for name, value in event.headers if name == b"grpc-status"]
        return found

    async def until_closed(self) -> None:
        with suppress(ConnectionError):
            await self.reader.read()


@asynccontextmanager
async def raw(client: Client) -> AsyncIterator[Raw]:
    made = Raw(*await asyncio.open_connection(*client.address.split(":"), local_addr=("127.0.0.2", 0)))
    try:
        yield made
    finally:
        made.writer.transport.abort()


async def is_served(client: Client) -> bool:
    return len(await client.value("Shop/Large", metadata=[BEARER])) == 1_000_000


async def test_bad_calls_are_refused_without_a_word_in_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(app, tmp_path, TOKEN) as client, raw(client) as attacker:
        for path, metadata, body, code in [
            (b"/\xff/x", [], EMPTY, 16),
            (LARGE, [BEARER, ("grpc-timeout", "zz")], EMPTY, 3),
            (LARGE, [BEARER, ("content-type", "text/plain")], EMPTY, 12),
            (LARGE, [BEARER], b"\1" + bytes(4), 12),  # Compressed.
            (LARGE, [BEARER], b"\0\xff\xff\xff\xff", 8),
            (LARGE, [BEARER], b"\0\0\0\0\5", 3),  # Cut off.
        ]:
            attacker.call(path, *metadata, body=body)
            assert await attacker.statuses() == [code], (path, metadata, body)
        for _ in range(1000):
            attacker.h2.reset_stream(attacker.call(LARGE, BEARER))
        attacker.writer.write(attacker.h2.data_to_send() + b"\0\0\1\4" + bytes(6))
        await attacker.until_closed()
        assert await is_served(client)
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


async def test_answers_that_nobody_reads_are_few_and_are_dropped(tmp_path: Path) -> None:
    async with serving(app, tmp_path, TOKEN, max_requests=4, stall_timeout_s=2) as client:
        async with raw(client) as first, raw(client) as second:
            for each in (first, second):
                each.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
                for path in (LARGE, LARGE, LARGE, HEALTH):
                    each.call(path, BEARER)
            told = await asyncio.gather(first.statuses(4), second.statuses(4))
        assert sorted(told[0] + told[1]) == [4] * 6 + [14] * 2  # DEADLINE_EXCEEDED and UNAVAILABLE
        assert await is_served(client)


async def test_a_stranger_makes_way_for_a_caller(tmp_path: Path) -> None:
    async with (
        serving(app, tmp_path, TOKEN, max_connections=1, keep_alive_s=600) as client,
        raw(client) as stranger,
    ):
        stranger.call(HEALTH)
        stranger.call(LARGE)
        assert sorted(await stranger.statuses(2)) == [0, 16]
        assert await is_served(client)
        await stranger.until_closed()


async def test_an_idle_connection_is_closed_and_its_client_does_not_notice(tmp_path: Path) -> None:
    async with serving(app, tmp_path, TOKEN, keep_alive_s=0.1) as client, raw(client) as idle:
        assert await is_served(client)
        idle.call(HEALTH)
        await idle.statuses()
        await idle.until_closed()
        assert await is_served(client)
