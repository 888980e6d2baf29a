"""Spanner's emulator: commits beside Google's plain client.

    python -m benchmarks.spanner [--quick] [--json]

One client with one writer, since the emulator runs one transaction at a time. `raw` reads a row and
writes it in one transaction. The figures say nothing about Spanner itself.
"""

from __future__ import annotations

import asyncio
import base64
import sys
from contextlib import AsyncExitStack, suppress

import grpc.aio
from google.api_core.exceptions import Aborted
from google.cloud.spanner_v1.services.spanner import SpannerAsyncClient
from google.cloud.spanner_v1.services.spanner.transports import SpannerGrpcAsyncIOTransport
from lab import servers as lab

from coterie._core.node import open_engine
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie._core.ports.system import SystemClock, SystemEntropy
from coterie.engines.spanner.config import SpannerConfig
from coterie.engines.spanner.schema import RECORDS

from ._harness import Goal, Row, compare, loop_factory, main, take_turns
from .engines import VALUE, Act, turn

__all__ = ["TITLE", "run"]

TITLE = "Spanner's emulator, one writer, values of 100 bytes"


async def through_the_store(url: str, stack: AsyncExitStack) -> Act:
    """Return a compare-and-set by Coterie, which also creates the tables."""
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    stack.push_async_callback(engine.close)
    store, version = engine.store, ABSENT
    assert store is not None

    async def act(_who: int, _number: int) -> None:
        nonlocal version
        version = await store.commit(Commit((Put("key", VALUE),), checks=(Check("key", version),)))

    return act


async def plain(url: str, stack: AsyncExitStack) -> Act:
    """Return a read and a write of one row. A client that is given a channel looks for no credentials."""
    config = SpannerConfig.from_url(url)
    channel = await stack.enter_async_context(grpc.aio.insecure_channel(config.emulator))
    client = SpannerAsyncClient(transport=SpannerGrpcAsyncIOTransport(channel=channel))
    session = (await client.create_session(database=config.database)).name
    key, columns = ["raw", base64.b64encode(b"key").decode()], ["Prefix", "Name", "Value", "Version"]
    read = {"session": session, "table": RECORDS, "columns": ["Version"], "key_set": {"keys": [key]}}
    row = [*key, base64.b64encode(VALUE).decode(), "spanner.commit_timestamp()"]
    write = {"insert_or_update": {"table": RECORDS, "columns": columns, "values": [row]}}

    async def act(_who: int, _number: int) -> None:
        with suppress(Aborted):  # Every ten seconds, the engine writes for its leases.
            found = await client.read({**read, "transaction": {"begin": {"read_write": {}}}})
            begun = found.metadata.transaction.id
            await client.commit({"session": session, "transaction_id": begun, "mutations": [write]})

    return act


def run(quick: bool = False) -> list[Row]:
    """Let the two take turns. Without the emulator there are no rows."""
    rounds, seconds = (3, 0.7) if quick else (7, 1.5)
    try:
        cluster = lab.start("spanner")
    except lab.LabError as error:
        print(f"Spanner NOT MEASURED: {error}", file=sys.stderr)
        return []
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        stack = AsyncExitStack()
        try:
            url = runner.run(stack.enter_async_context(cluster)).url
            acts = {
                "coterie": runner.run(through_the_store(url, stack)),
                "raw": runner.run(plain(url, stack)),
            }
            samples = take_turns(
                {who: turn(runner, 1, seconds, act) for who, act in acts.items()}, rounds=rounds
            )
        finally:
            runner.run(stack.aclose())
    return compare("spanner: compare-and-set", samples, goals=[Goal("coterie", of="raw", at_least=0.5)])


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
