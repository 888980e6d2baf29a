"""Clients that speak HTTP/2 badly, or not to the end, harm nobody else."""

import asyncio
import logging
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from grpc_site import BEARER, TOKEN, Client, serving
from h2 import events
from h2.connection import H2Connection
from h2.settings import SettingCodes

from coterie import App
from coterie.services import service
from coterie.services.grpc import connection

pytestmark = pytest.mark.ci

app = App("shop")
EMPTY = bytes(5)
HEALTH, LARGE = b"/grpc.health.v1.Health/Check", b"/shop.Shop/Large"
WAIT = b"/shop.Shop/Wait"
gates: list[asyncio.Barrier] = []
"""Calls of `wait` meet at the last one."""


@service(app)
class Shop:
    async def large(self) -> bytes:
        return bytes(1_000_000)

    async def wait(self, data: bytes = b"", size: int = 0) -> bytes:
        await gates[-1].wait()
        return bytes(size)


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


@pytest.mark.nightly
async def test_bad_calls_are_refused_without_a_word_in_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(app, tmp_path, TOKEN) as client, raw(client) as attacker:
        for path, metadata, body, code in [
            (b"/\xff/x", [], EMPTY, 16),
            (LARGE, [BEARER, ("grpc-timeout", "zz")], EMPTY, 3),
            (LARGE, [BEARER, ("content-type", "text/plain")], EMPTY, 12),
            (LARGE, [BEARER], b"\1" + bytes(4), 12),  # Compressed.
            (LARGE, [BEARER, ("grpc-encoding", "snappy")], b"\1" + bytes(4), 12),
            (LARGE, [BEARER, ("grpc-encoding", "gzip")], b"\1\0\0\0\3abc", 3),
            (LARGE, [BEARER, ("grpc-encoding", "gzip")], b"\1\0\0\0\2\x1f\x8b", 3),  # Half of a gzip.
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


@pytest.mark.usefixtures("settable_limits")
async def test_unread_responses_are_bounded_and_dropped(tmp_path: Path) -> None:
    async with serving(app, tmp_path, TOKEN, max_requests=4, stall_timeout_s=2) as client:
        async with raw(client) as first, raw(client) as second:
            for each in (first, second):
                each.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
                for path in (LARGE, LARGE, LARGE, HEALTH):
                    each.call(path, BEARER)
            told = await asyncio.gather(first.statuses(4), second.statuses(4))
        assert sorted(told[0] + told[1]) == [4] * 6 + [14] * 2  # DEADLINE_EXCEEDED and UNAVAILABLE
        assert await is_served(client)


async def test_an_unauthenticated_connection_is_evicted_for_a_caller(tmp_path: Path) -> None:
    async with (
        serving(app, tmp_path, TOKEN, max_connections=1, keep_alive_s=600) as client,
        raw(client) as stranger,
    ):
        stranger.call(HEALTH)
        stranger.call(LARGE)
        assert sorted(await stranger.statuses(2)) == [0, 16]
        assert await is_served(client)
        await stranger.until_closed()


@pytest.mark.nightly
async def test_an_idle_connection_is_closed_and_its_client_does_not_notice(tmp_path: Path) -> None:
    async with serving(app, tmp_path, TOKEN, keep_alive_s=0.1) as client, raw(client) as idle:
        assert await is_served(client)
        idle.call(HEALTH)
        await idle.statuses()
        await idle.until_closed()
        assert await is_served(client)


def frame(kind: int, payload: bytes, stream: int = 0) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, 0]) + stream.to_bytes(4) + payload


@pytest.mark.parametrize(
    "attack",
    [
        pytest.param(frame(4, b"".join(n.to_bytes(2) + bytes(4) for n in range(100, 200))), id="settings"),
        pytest.param(b"\xff\xff\xff" + bytes(5) + b"\1", id="the head of a huge frame"),
        pytest.param(frame(1, b" " * 16384, 1) + frame(9, b" " * 16384, 1) * 5, id="endless headers"),
    ],
)
@pytest.mark.usefixtures("settable_limits")
async def test_input_that_would_exhaust_memory_closes_the_connection(tmp_path: Path, attack: bytes) -> None:
    async with serving(app, tmp_path, TOKEN, head_timeout_s=3600) as client, raw(client) as attacker:
        attacker.writer.write(attacker.h2.data_to_send() + attack)
        await attacker.until_closed()


async def test_a_busy_connection_does_not_starve_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "_TURN_S", -1)
    async with serving(app, tmp_path, TOKEN) as client, raw(client) as caller:
        for _ in range(100):
            caller.call(HEALTH)
        assert await caller.statuses(100) == [0] * 100
        assert await is_served(client)


async def test_long_calls_leave_room_for_others(tmp_path: Path) -> None:
    gates.append(asyncio.Barrier(100))
    async with serving(app, tmp_path, TOKEN) as client:
        given = {"data": b64encode(bytes(16_000)).decode()}
        await asyncio.gather(*(client.value("Shop/Wait", given, metadata=[BEARER]) for _ in range(100)))


@pytest.mark.usefixtures("settable_limits")
async def test_a_stalled_response_is_not_kept_alive_by_other_frames(tmp_path: Path) -> None:
    async with serving(app, tmp_path, TOKEN, stall_timeout_s=0.5) as client, raw(client) as attacker:
        attacker.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
        attacker.call(LARGE, BEARER)
        told = asyncio.create_task(attacker.statuses())
        while not (await asyncio.wait([told], timeout=0.02))[0]:
            attacker.writer.write(frame(8, (1).to_bytes(4)))
        assert told.result() == [4]


async def test_neither_odd_metadata_nor_a_polite_goaway_ends_a_call(tmp_path: Path) -> None:
    gates.append(asyncio.Barrier(2))
    async with serving(app, tmp_path, TOKEN) as client, raw(client) as caller:
        caller.h2.config.normalize_outbound_headers = caller.h2.config.validate_outbound_headers = False
        caller.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: 2**32 - 1})
        caller.call(WAIT, BEARER)
        caller.call(HEALTH, ("note", "ends with a space "))
        caller.writer.write(caller.h2.data_to_send() + frame(7, bytes(8)))
        assert await caller.statuses() == [0]
        await gates[-1].wait()
        assert await caller.statuses() == [0]
        assert caller.h2.decoder.header_table_size == 4096


@pytest.mark.usefixtures("settable_limits")
async def test_a_slow_reader_gets_its_answer_from_a_node_that_drains(tmp_path: Path) -> None:
    gates.append(asyncio.Barrier(2))
    async with serving(app, tmp_path, TOKEN, linger_s=0.01) as client, raw(client) as caller:
        caller.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2**20})
        caller.h2.increment_flow_control_window(2**20)
        request = client.request("Shop/Wait", {"size": 900_000}).SerializeToString()
        caller.call(WAIT, BEARER, body=len(request).to_bytes(5) + request)
        caller.call(HEALTH)
        await caller.statuses()
        draining = asyncio.create_task(client.node.drain(20))
        await asyncio.sleep(0.2)
        await gates[-1].wait()
        received = b""
        while data := await caller.reader.read(16384):
            received += data
            caller.writer.write(frame(8, (1).to_bytes(4)))
            await asyncio.sleep(0.005)
        assert len(received) > 900_000
        caller.writer.close()
        await draining
