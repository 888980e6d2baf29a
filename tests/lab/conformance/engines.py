"""The engines under test: every server that the laboratory can start, and what needs a fixture of its own."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from lab.conformance import LogFixture, StoreFixture, WireFixture, log_fixture, store_fixture
from lab.servers.registry import DRIVERS
from servers import fresh_name, pooler, shared

from coterie._core.engines import configurations, find_engine
from coterie._core.node.engines import open_engine
from coterie._core.ports import Clock, Entropy, LogGuarantees, Store, StoreGuarantees, Wire
from coterie._core.ports.store import Commit
from coterie._core.system import SystemClock, SystemEntropy
from coterie.peers.tcp import TcpWire
from coterie.testing.memory.network import MemoryNetwork

StoreFactory = Callable[[Path], AbstractAsyncContextManager[StoreFixture]]
LogFactory = Callable[[Path], AbstractAsyncContextManager[LogFixture]]
WireFactory = Callable[[Path], AbstractAsyncContextManager[WireFixture]]
ClockFactory = Callable[[Path], AbstractAsyncContextManager[Clock]]
EntropyFactory = Callable[[Path], AbstractAsyncContextManager[Entropy]]


class MemoryWires:
    """`WireFixture` of one memory network."""

    free_address = "memory:0"
    framed = False

    def __init__(self, network: MemoryNetwork) -> None:
        self.network = network
        self.nodes: list[Wire] = [network._wire("node-0")]

    @property
    def wire(self) -> Wire:
        return self.nodes[0]

    async def connect(self) -> Wire:
        self.nodes.append(self.network._wire(f"node-{len(self.nodes)}"))
        return self.nodes[-1]

    async def garble(self, address: str, data: bytes) -> None:
        raise AssertionError("no bytes pass over the memory wire")


@asynccontextmanager
async def memory_wire(_directory: Path) -> AsyncIterator[WireFixture]:
    wires = MemoryWires(MemoryNetwork())
    try:
        yield wires
    finally:
        for wire in wires.nodes:
            await wire.close()


def store_at(url: Callable[[Path], str]) -> StoreFactory:
    return lambda directory: store_fixture(open_engine, url(directory))


def log_at(url: Callable[[Path], str]) -> LogFactory:
    return lambda directory: log_fixture(open_engine, url(directory))


@asynccontextmanager
async def sqlite_follower_store(directory: Path) -> AsyncIterator[StoreFixture]:
    """Another engine is there first, and writes for all clients."""
    url = sqlite_url(directory)
    async with store_fixture(open_engine, url), store_fixture(open_engine, url) as stores:
        yield stores


@asynccontextmanager
async def sqlite_follower_log(directory: Path) -> AsyncIterator[LogFixture]:
    url = sqlite_url(directory)
    async with store_fixture(open_engine, url), log_fixture(open_engine, url) as logs:
        yield logs


def sqlite_url(directory: Path) -> str:
    return f"sqlite:///{directory}/conformance.db"


def server_url(server: str, *, members: int = 1) -> str:
    """A URL of the servers that all tests share, with a place there that no other fixture has."""
    cluster = shared(server, members=members)
    return f"{cluster.url}?{cluster.driver.namespace}={fresh_name('conformance')}"


def pooled_url() -> str:
    """A URL by way of PgBouncer, in which each transaction has whichever connection is free."""
    place = f"postgresql://postgres@{pooler().address}/coterie"
    return f"{place}?schema={fresh_name('conformance')}"


@asynccontextmanager
async def etcd_store(_directory: Path) -> AsyncIterator[StoreFixture]:
    """Everything is deleted at the end: entries that vanished later, with a lease, would raise revisions."""
    async with store_fixture(open_engine, server_url("etcd")) as stores:
        try:
            yield stores
        finally:
            await _delete_all(await stores.connect())


async def _delete_all(store: Store) -> None:
    while entries := (await store.scan("", limit=100)).entries:
        await store.commit(Commit((), tuple(entry.key for entry in entries)))


class TcpWires:
    """`WireFixture` on loopback or on a Unix socket, with connections that carry anything."""

    framed = True

    def __init__(self, free_addresses: Callable[[], str]) -> None:
        self._free_addresses = free_addresses
        self.nodes: list[Wire] = [TcpWire(entropy=SystemEntropy())]

    @property
    def free_address(self) -> str:
        return self._free_addresses()

    @property
    def wire(self) -> Wire:
        return self.nodes[0]

    async def connect(self) -> Wire:
        self.nodes.append(TcpWire(entropy=SystemEntropy()))
        return self.nodes[-1]

    async def garble(self, address: str, data: bytes) -> None:
        if address.startswith("unix:"):
            reader, writer = await asyncio.open_unix_connection(address.removeprefix("unix:"))
        else:
            host, _, port = address.rpartition(":")
            reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(data)
        with suppress(ConnectionError):
            await writer.drain()
            writer.write_eof()
            await reader.read()
        writer.close()
        with suppress(ConnectionError):
            await writer.wait_closed()


@asynccontextmanager
async def tcp_wire(_directory: Path) -> AsyncIterator[WireFixture]:
    async with _closing(TcpWires(lambda: "127.0.0.1:0")) as wires:
        yield wires


@asynccontextmanager
async def unix_wire(_directory: Path) -> AsyncIterator[WireFixture]:
    with TemporaryDirectory() as directory:  # pytest's own paths are too long for a Unix socket
        numbers = count()
        async with _closing(TcpWires(lambda: f"unix:{directory}/{next(numbers)}")) as wires:
            yield wires


@asynccontextmanager
async def _closing(wires: TcpWires) -> AsyncIterator[TcpWires]:
    try:
        yield wires
    finally:
        for wire in wires.nodes:
            await wire.close()


@asynccontextmanager
async def system_clock(_directory: Path) -> AsyncIterator[Clock]:
    yield SystemClock()


@asynccontextmanager
async def system_entropy(_directory: Path) -> AsyncIterator[Entropy]:
    yield SystemEntropy()


def each_server[T](factory: Callable[[Callable[[Path], str]], T], port: type) -> dict[str, T]:
    """Return a factory for each server of the laboratory whose engine offers the port."""
    return {
        server: factory(lambda _directory, server=server: server_url(server))
        for server, driver in DRIVERS.items()
        if any(
            isinstance(each, port)
            for guarantees in configurations(find_engine(driver.scheme)).values()
            for each in guarantees
        )
    }


STORES: Mapping[str, StoreFactory] = {
    "memory": store_at(lambda _directory: "memory:"),
    "sqlite": store_at(sqlite_url),
    "sqlite-follower": sqlite_follower_store,
    **each_server(store_at, StoreGuarantees),
    "postgres-pooled": store_at(lambda _directory: pooled_url()),
    "etcd": etcd_store,
}
LOGS: Mapping[str, LogFactory] = {
    "memory": log_at(lambda _directory: "memory:"),
    "sqlite": log_at(sqlite_url),
    "sqlite-follower": sqlite_follower_log,
    **each_server(log_at, LogGuarantees),
    "postgres-pooled": log_at(lambda _directory: pooled_url()),
}
WIRES: Mapping[str, WireFactory] = {
    "memory": memory_wire,
    "tcp": tcp_wire,
    "unix": unix_wire,
}
CLOCKS: Mapping[str, ClockFactory] = {"system": system_clock}
ENTROPIES: Mapping[str, EntropyFactory] = {"system": system_entropy}

NOT_PROMISED: Mapping[str, frozenset[str]] = {
    # A check of engines whose commits write one key only.
    **{f"{engine}-store": frozenset({"several_keys_are_refused"}) for engine in STORES},
    "spanner-store": frozenset(  # The emulator keeps nothing on disk.
        {
            "several_keys_are_refused",
            "leases_outlive_a_reopening",
            "acknowledged_commits_outlive_a_reopening",
            "a_close_keeps_what_it_acknowledged",
        }
    ),
    "memory-store": frozenset(
        {
            "several_keys_are_refused",
            "a_lease_outlives_the_client_that_asked",
            "leases_outlive_a_reopening",
            "closing_one_client_leaves_the_others",
            "acknowledged_commits_outlive_a_reopening",
            "a_close_keeps_what_it_acknowledged",
        }
    ),
    "memory-log": frozenset(
        {
            "closing_one_client_leaves_the_others",
            "acknowledged_records_outlive_a_reopening",
            "a_close_keeps_what_it_acknowledged",
        }
    ),
    "memory-wire": frozenset({"malformed_bytes_harm_only_their_connection"}),
}
"""Which checks an engine's guarantees leave out: written down, so that no engine gets out of more."""
