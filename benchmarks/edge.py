"""The bytes that an edge node exchanges with the centre, next to its log and its state.

The crowd speaks the protocol over real WebSockets, but its members are not whole nodes. Each has its own
writer, and stays connected if the limit of open files allows that.
"""

from __future__ import annotations

import asyncio
import random
import resource
import sys
import time
import zlib
from collections import defaultdict
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

from msgspec.msgpack import encode

from coterie import App, Node, NodeConfig
from coterie._core.engines.tcp.links import TcpLinks
from coterie._core.ports.system import SystemEntropy
from coterie.replicated import Edge, EdgeSettings, EventualMap, PNCounter, Record, Register, edge_of
from coterie.replicated.crdt import EMPTY, CrdtEntries
from coterie.replicated.edge import protocol
from coterie.replicated.edge.connection import connect
from coterie.replicated.merged.patches import Patch
from coterie.testing import Cluster

from ._harness import Goal, Row, Sample, compare, main

TITLE = "Edge nodes"

Note = Callable[[str, str, float], None]
_WRITER = protocol.FIRST_WRITER + 0x123456789ABCDEF
_MONTH, _RECONNECT, _CROWD = "backlog", "reconnect", "first sync"


class Hour(Record):
    """The readings of one hour."""

    parts: PNCounter
    hottest: Register[float]


app = App("plant")
hours = EventualMap(app, "hours", Hour)


class _Centre(Cluster):
    async def _start(self, config: NodeConfig) -> Node:
        settings = replace(config.of(EdgeSettings), max_edges=20_000)
        return await super()._start(
            replace(config.with_settings(settings), gateway={"max_connections": 20_000})
        )


def _measure(parts: int, degrees: float, hour: Hour) -> None:
    hour.parts.add(parts)
    hour.hottest.set(max(degrees, hour.hottest.value or 0))


async def _sync(edge: Edge) -> int:
    before = edge.status()
    edge.wake()
    await edge.sync(timeout_s=300)
    await edge.sleep()
    after = edge.status()
    return after.bytes_sent + after.bytes_received - before.bytes_sent - before.bytes_received


async def _backlog(edge: Edge, days: int, note: Note) -> None:
    dice, log, state = random.Random(1), list[object](), dict[str, CrdtEntries]()
    for hour in range(days * 24):
        key = f"hall-7/2025-11-{hour // 24 + 1:02}T{hour % 24:02}"
        edits = [partial(_measure, dice.randint(8, 16), dice.randint(600, 900) / 10) for _ in range(60)]
        await asyncio.gather(*(hours.update(key, edit) for edit in edits))
        for edit in edits:
            delta, state[key] = hours.kind.update(
                state.get(key, EMPTY), edit, (_WRITER, len(log) + 1), time.time()
            )
            log.append((key, delta and delta.encode()))
    note(_MONTH, "zlib state", len(zlib.compress(encode({key: [*each] for key, each in state.items()}))))
    note(_MONTH, "coterie", await _sync(edge))
    note(_MONTH, "zlib log", len(zlib.compress(encode(log))))
    note(_MONTH, "log", len(encode(log)))


async def _join(stack: AsyncExitStack, url: str, number: int) -> None:
    links, writer, name = TcpLinks(SystemEntropy()), _WRITER + number, f"e{number}"
    centre = await stack.enter_async_context(
        connect(links, EdgeSettings(), url, protocol.Traffic(), asyncio.Event())
    )
    _, entries = hours.kind.update(EMPTY, partial(_measure, 1, 1.0), (writer, 1), time.time())
    hello = protocol.EdgeHello(
        app.name, name, {"hours": protocol.SubscribedMap([f"{name}/"], {}, [writer], (0, 0))}
    )
    for request in (
        hello,
        protocol.SyncRequest("hours", {writer: (0, 1)}, [Patch(f"{name}/1", [*entries], [])]),
    ):
        await centre.ask(request, object)


async def _run(days: int, crowd: int, note: Note) -> None:
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    async with AsyncExitStack() as stack, _Centre(app, nodes=2, lease_s=60, edge_maps="hours") as centre:
        sensor = await centre.add_edge("hall-7", "hours=hall-7/")
        await edge_of(sensor).sleep()
        with centre.on(sensor):
            await _backlog(edge_of(sensor), days, note)
        await hours.update("hall-7/2025-11-01T05", partial(_measure, 1, 1.0), durable=True)
        changed = await _sync(edge_of(sensor))
        note(_RECONNECT, "nothing changed", await _sync(edge_of(sensor)))
        note(_RECONNECT, f"1 of {days * 24} keys changed", changed)
        urls = sensor.config.of(EdgeSettings).edge.split(",")
        for first in range(0, crowd, 100):
            began = time.process_time()
            await asyncio.gather(*(_join(stack, urls[n % 2], n) for n in range(first, first + 100)))
            half = "first" if first < crowd / 2 else "last"
            note(_CROWD, f"the {half} {crowd // 2:,} edges", (time.process_time() - began) * 10)
            if 2 * crowd + 200 > files:
                await stack.aclose()
        await hours.update("barrier", partial(_measure, 1, 1.0), durable=True)
        note(_RECONNECT, f"{crowd:,} other edges", await _sync(edge_of(sensor)))


def run(quick: bool = False) -> list[Row]:
    """Count bytes in both directions. They hardly vary, so one round is enough."""
    samples: dict[str, dict[str, list[Sample]]] = defaultdict(lambda: defaultdict(list))
    days, crowd = (3, 200) if quick else (30, 10_000)
    asyncio.run(_run(days, crowd, lambda part, name, value: samples[part][name].append(Sample(value))))
    crowded = Goal(f"{crowd:,} other edges", "nothing changed", at_most=1.5)
    return [
        *compare(_MONTH, samples[_MONTH], unit="bytes", goals=[Goal("coterie", "zlib state", at_most=1.25)]),
        *compare(_RECONNECT, samples[_RECONNECT], unit="bytes", goals=[crowded]),
        *compare(_CROWD, samples[_CROWD], in_flight=100, unit="ms of CPU"),
    ]


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
