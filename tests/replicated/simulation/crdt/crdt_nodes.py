"""A cluster with one map, whose nodes can have different clocks and versions."""

import asyncio
from typing import Any

import msgspec
from replicated_kit import copied_map

from coterie import App
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node import Node, connect
from coterie._core.ports.context import CURRENT
from coterie._core.system import SystemClock
from coterie.replicated import PNCounter, Record, Register, RemoveWinsSet
from coterie.replicated.merged.block import ReplicationBlock
from coterie.testing import Cluster


class Old(Record):
    likes: PNCounter


class New(Old):
    members: RemoveWinsSet[str]
    body: Register[str]


class Clashing(Old):
    members: PNCounter


class WrongClock(SystemClock):
    ahead_s = 0.0

    def time(self) -> float:
        return super().time() + self.ahead_s


class Nodes(Cluster):
    """Each node has its own clock, and the version of the one map that was declared when it started."""

    def __init__(self, tp: Any, nodes: int = 2, **options: Any) -> None:
        self.maps: dict[object, Any] = {}
        self.ahead_s = 0.0
        super().__init__(self.declare(tp, **options), nodes=nodes, lease_s=5)

    def declare(self, tp: Any, **options: Any) -> App:
        self.app = App("n")
        self.maps[self.app] = copied_map(self.app, "m", tp, **options)
        return self.app

    async def _start(self, config: NodeConfig) -> Node:
        self._clock = WrongClock()
        self._clock.ahead_s = self.ahead_s
        return await super()._start(config)

    def on(self, index: int) -> Any:
        """Return the map, and let its next operations run on a node."""
        CURRENT.set(self.nodes[index]._call)
        return self.maps[self.nodes[index].app]

    def block(self, index: int) -> Any:
        return self.nodes[index].runtime.block(ReplicationBlock)

    def entries(self, index: int = 0) -> int:
        logs = self.block(index).storage.logs.values()
        return sum(len(log.view.get(key)) for log in logs for key, _ in log.view.snapshot().items())

    def compactor(self) -> int:
        return min(range(len(self.nodes)), key=lambda index: self.nodes[index].runtime.id)

    def link(self, name: str, *, up: bool) -> None:
        for other in {"log", *(node.name for node in self.nodes)} - {name}:
            (self.network.heal if up else self.network.cut)(name, other)

    def caller(self) -> Any:
        clock = WrongClock()
        clock.ahead_s = self.ahead_s
        ports = msgspec.structs.replace(
            self.nodes[0].runtime.ports, wire=self.network._wire("caller"), clock=clock
        )
        return connect(self.app, config=NodeConfig(), ports=ports)

    async def values(self, after_s: float = 6) -> list[Any]:
        await asyncio.sleep(after_s)
        return [await self.on(index).get("k") for index in range(len(self.nodes))]
