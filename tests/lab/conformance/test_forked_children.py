"""A forked child cannot harm the connections of its node to the servers, whatever it does to its sockets."""

import os
import socket
from contextlib import suppress

import pytest
from servers import shared

from coterie._core.node.engines import open_engine
from coterie._core.ports.store import Commit, Put
from coterie._core.system import SystemClock, SystemEntropy

from .engines import server_url

pytestmark = [pytest.mark.nightly, pytest.mark.servers]


def shut_down_connections(ports: set[int]) -> None:
    """Shut down all connections to these ports of which this process has a copy."""
    for descriptor in range(3, 1024):
        with suppress(OSError):
            found = socket.socket(fileno=descriptor)
            if found.family == socket.AF_INET and found.getpeername()[1] in ports:
                found.shutdown(socket.SHUT_RDWR)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    ("server", "connections"),
    [("redis", "redis_reconnects"), ("postgres", "connections_made")],
)
async def test_a_child_cannot_harm_connections(server: str, connections: str) -> None:
    engine = await open_engine(server_url(server), clock=SystemClock(), entropy=SystemEntropy())
    try:
        assert engine.store is not None
        await engine.store.commit(Commit((Put("key", b"1"),)))
        before = engine.statistics()[connections]
        child = os.fork()
        if child == 0:
            shut_down_connections({address.port for address in shared(server).addresses})
            os._exit(0)
        assert os.waitpid(child, 0) == (child, 0)
        await engine.store.commit(Commit((Put("key", b"2"),)))
        assert engine.statistics()[connections] == before
    finally:
        await engine.close()
