"""A forked child keeps nothing of what its parent holds."""

import asyncio
import os
import signal
import socket

import pytest

from coterie._core.concurrency.forks import keep_from_children, return_to_children
from coterie._core.ports.wire import Handlers, Request
from coterie._core.system import SystemEntropy


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_port_is_free_when_its_process_closes_it_though_a_child_lives() -> None:
    listening = socket.create_server(("127.0.0.1", 0))
    address = listening.getsockname()
    keep_from_children(listening.fileno())
    reading, writing = os.pipe()
    waiting, ready = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(ready, b".")
        os.close(writing)
        os.read(reading, 1)  # Until the parent has closed its end.
        os._exit(0)
    try:
        os.read(waiting, 1)
        return_to_children(listening.fileno())
        listening.close()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address, timeout=5)
    finally:
        os.close(writing)
        os.waitpid(child, 0)
        for end in (reading, waiting, ready):
            os.close(end)


async def answer(_request: Request) -> bytes:
    return b""


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_child_keeps_neither_the_port_nor_the_connections_of_the_wire() -> None:
    wire = pytest.importorskip("coterie.peers.tcp").TcpWire(entropy=SystemEntropy())
    listener = await wire.listen("127.0.0.1:0", Handlers(request=answer, stream=answer))  # type: ignore[arg-type]
    host, _, port = listener.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    while not listener.connections:
        await asyncio.sleep(0.001)
    waiting, ready = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(ready, b".")
        signal.pause()
    try:
        os.read(waiting, 1)
        await wire.close()
        assert await reader.read() == b"", "the other end learns that the connection is closed"
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(host, int(port))
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        writer.close()
        for end in (waiting, ready):
            os.close(end)
