"""What mutual TLS costs: for a call, for a new connection, and for an idle peer.

    python -m benchmarks.security [--quick] [--json]

Calls are those of `benchmarks.rpc`. A reconnect is the time until the first answer on a new connection to
another process. Memory is how much that process grows with 1,000 peers that have each made one call.

A full handshake uses the key exchange that the machine's OpenSSL configuration prefers.
"""

from __future__ import annotations

import asyncio
import resource
import statistics
import sys
import time
from collections.abc import AsyncGenerator
from functools import partial
from tempfile import TemporaryDirectory

import psutil  # type: ignore[import-untyped]

from coterie.engines.tcp import TcpWire, WireConfig
from coterie.ports.system import SystemClock, SystemEntropy
from coterie.ports.wire import Handlers, Request
from coterie.security.pki.credentials import KeyCredentials

from ._harness import Goal, Row, Sample, compare, loop_factory, main, take_turns, worker
from ._rpc_peers import CLUSTER_KEY
from .rpc import compare_programs

__all__ = ["TITLE", "run"]

TITLE = "Mutual TLS between nodes, beside plain TCP"
PEERS = 1000


def _wire(kind: str) -> TcpWire:
    credentials = KeyCredentials(CLUSTER_KEY, "bench", "a", clock=SystemClock(), entropy=SystemEntropy())
    config = WireConfig(credentials=None if kind == "plain" else credentials)
    return TcpWire(entropy=SystemEntropy(), config=config)


async def _serve(kind: str) -> None:
    async def echo(request: Request) -> bytes:
        return request.body

    async def stream(request: Request) -> AsyncGenerator[bytes, None]:
        yield request.body

    listener = await _wire(kind).listen("127.0.0.1:0", Handlers(request=echo, stream=stream))
    print(listener.address, flush=True)
    await asyncio.Event().wait()


async def _reconnect(kind: str, address: str, _pid: int) -> Sample:
    wire, times_s = _wire(kind), []
    channel = wire.connect(address)
    for turn in range(51):
        if kind == "mTLS":
            channel = wire.connect(address)  # It has no session to resume.
        began = time.perf_counter()
        await channel.request("echo", b"\x01", timeout_s=30)
        times_s.append(time.perf_counter() - began)
        connection = channel._connection  # noqa: SLF001 - a channel has no reason to hang up by itself
        assert connection is not None
        assert connection.tls is None or connection.tls.ssl.session_reused == (kind != "mTLS" and turn > 0)
        connection.close(ConnectionResetError())
        await connection.closed
    await wire.close()
    return Sample.of(statistics.median(times_s[1:]) * 1000, times_s[1:])


async def _idle(kind: str, address: str, pid: int) -> Sample:
    wire, server = _wire(kind), psutil.Process(pid)
    await wire.connect(address).request("echo", b"\x01", timeout_s=30)  # Loads the libraries.
    before = server.memory_info().rss
    for _ in range(PEERS):
        await wire.connect(address).request("echo", b"\x01", timeout_s=30)
    grown = server.memory_info().rss - before
    await wire.close()
    return Sample(grown / 1e6)


def _measure(kind: str, *, idle: bool) -> Sample:
    with (
        worker("security", "--serve", kind) as (process, address),
        asyncio.Runner(loop_factory=loop_factory) as runner,
    ):
        return runner.run((_idle if idle else _reconnect)(kind, address, process.pid))


def run(quick: bool = False) -> list[Row]:
    """Measure calls, reconnects and idle peers."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * PEERS), hard))
    with TemporaryDirectory() as plain, TemporaryDirectory() as tls:
        places, goal = (
            {"coterie": plain, "coterie, mTLS": tls},
            Goal("coterie, mTLS", "coterie", at_most=1.15),
        )
        rows = compare_programs(places, beside="coterie", cpu_goals=[goal], quick=quick)
    for part, unit, kinds, most in (
        ("a reconnect", "ms", ("plain", "mTLS", "mTLS, resumed"), 5),
        (f"{PEERS:,} idle peers", "MB", ("plain", "mTLS"), 50),
    ):
        candidates = {kind: partial(_measure, kind, idle=unit == "MB") for kind in kinds}
        samples = take_turns(candidates, rounds=1 if quick else 3, warm_up=0)
        rows += compare(part, samples, unit=unit, goals=[Goal(kinds[-1], at_most=most)])
    return rows


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        with asyncio.Runner(loop_factory=loop_factory) as serving:
            serving.run(_serve(sys.argv[2]))
    else:
        main(TITLE, run)
