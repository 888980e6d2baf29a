"""uvloop closes a transport before the task that reads from it is told, and then raises on each write."""

import asyncio
import socket
from collections.abc import AsyncIterator
from struct import pack

import pytest

from coterie.engines.zookeeper.client import ZooKeeperConfig, ZooKeeperConnection
from coterie.engines.zookeeper.messages import Op, sized
from coterie.errors import Outcome, Unavailable


@pytest.fixture
async def opened() -> AsyncIterator[tuple[ZooKeeperConnection, asyncio.WriteTransport]]:
    """A connection with a session, and its transport."""
    ours, servers = socket.socketpair()
    with servers:
        servers.sendall(sized(pack(">iiq", 0, 30_000, 1)))
        reader, writer = await asyncio.open_connection(sock=ours)
        connection = ZooKeeperConnection(
            ZooKeeperConfig.from_url("zookeeper://host"), (reader, writer), lambda _: None
        )
        await connection.begin()
        await asyncio.sleep(0)  # Let the listener start to wait.
        yield connection, writer.transport
        await connection.close()


@pytest.mark.parametrize("turns", range(3))
async def test_a_request_on_a_closed_transport_is_not_applied(
    opened: tuple[ZooKeeperConnection, asyncio.WriteTransport], turns: int
) -> None:
    connection, transport = opened
    transport.abort()
    for _ in range(turns):
        await asyncio.sleep(0)
    with pytest.raises(Unavailable) as refused:
        connection.send(Op.GET_ACL, sized("/"))
    assert refused.value.outcome is Outcome.NOT_APPLIED


@pytest.mark.parametrize("turns", range(3))
async def test_closing_after_the_transport_fails_the_requests_that_wait(
    opened: tuple[ZooKeeperConnection, asyncio.WriteTransport], turns: int
) -> None:
    connection, transport = opened
    sent = connection.send(Op.GET_ACL, sized("/"))
    transport.abort()
    for _ in range(turns):
        await asyncio.sleep(0)
    await connection.close()
    with pytest.raises(Unavailable) as lost:
        await connection.answer(sent)
    assert lost.value.outcome is Outcome.UNKNOWN
