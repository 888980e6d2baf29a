"""A new block touches nothing else: here is one that counts words, declared, bound, running and drained."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from coterie import App
from coterie._core.concurrency.background import Background
from coterie._core.engines.memory.engine import open_engine as open_memory
from coterie._core.kernel.runtime import Block, Runtime
from coterie._core.node import Node, NodeConfig, NodeStatus, Ports, connect
from coterie._core.ports.context import bound
from coterie._core.system import SystemClock, SystemEntropy
from coterie._core.telemetry import Family, gauge
from coterie._ops.cli.status import block_lines
from coterie.testing.memory.network import MemoryNetwork


class Tally:
    """What the program declares: a handle, which knows no node."""

    def __init__(self, name: str) -> None:
        self.name = name

    def add(self, word: str) -> None:
        """Count a word on the node whose code calls this."""
        bound(asyncio.Queue, self).put_nowait(word)


class TallyBlock(Block):
    """What a node makes of it."""

    name = "tally"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.counted = 0
        self._words: asyncio.Queue[str] = asyncio.Queue()
        self._background = Background(runtime.ports.entropy.random)

    async def open(self) -> None:
        for tally in self.runtime.app.declared(Tally).values():
            self.runtime.bindings[asyncio.Queue, tally] = self._words

    async def run(self) -> None:
        self._background.run("counting words", self._count)

    async def _count(self) -> None:
        while True:
            await self._words.get()
            self.counted += 1
            self._words.task_done()

    async def drain(self, timeout_s: float) -> None:
        await self._words.join()

    async def close(self) -> None:
        await self._background.stop()

    def collect(self) -> Iterable[Family]:
        yield gauge("tally_words", "Words that were counted.", self.counted)

    def status(self) -> Mapping[str, Any]:
        return {"words": self.counted}


app = App("toy")
words = app.declare("tally", Tally("words"))


@app.task
async def say(text: str) -> None:
    for word in text.split():
        words.add(word)


async def test_a_custom_block_is_declared_bound_run_drained_measured_and_shown() -> None:
    clock, entropy, network = SystemClock(), SystemEntropy(), MemoryNetwork()
    engine = await open_memory("memory:", clock=clock, entropy=entropy)

    def ports(name: str) -> Ports:
        return Ports(
            clock=clock,
            entropy=entropy,
            store=engine.store,
            log=None,
            wire=network._wire(name),
            engines=(engine,),
        )

    blocks = [TallyBlock]
    config = NodeConfig(name="one", listen="memory:0", http="off")
    node = Node(app, config, ports=ports("one"), blocks=blocks)
    await node.start()
    async with connect(app, config=config, ports=ports("caller"), blocks=blocks) as connection:
        await say("less code is better code")
        (status,) = await connection.status()
        assert list(block_lines([status])) == ["tally on one: words 5"]
        assert isinstance(status, NodeStatus)
    await say("one more")
    assert await node.drain() == 0
    (measured,) = [family for family in node._metrics.collect() if family.name == "tally_words"]
    assert measured.samples[0].value == 7
    await node.close()
    await engine.close()
