"""An app with causal maps, and tools to run it on nodes that are cut apart."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from msgspec.structs import replace

from coterie import App, Node, NodeConfig
from coterie._core.node import Connection, connect
from coterie.errors import NotHereYet
from coterie.replicated import CausalMap, Register
from coterie.testing import Cluster

app = App("notes")
notes = CausalMap(app, "notes", Register[str], wait_s=0)
replies = CausalMap(app, "replies", Register[str], wait_s=0)


async def write(key: str, after: str = "") -> str:
    return (await notes.update(key, lambda note: note.set("written"), after=after)).token


@asynccontextmanager
async def at(node: Node) -> AsyncIterator[None]:
    with Cluster.on(node):
        yield


async def protects(cluster: Cluster, token: str | list[str], key: str = "key") -> bool:
    """Return whether the nodes that have the write show it after this token, and the others refuse."""
    answers: set[Any] = set()
    for node in cluster.nodes:
        async with at(node):
            try:
                answers.add((await notes.get(key, after=token)).value.value)
            except NotHereYet:
                answers.add(NotHereYet)
    return answers == {"written", NotHereYet}


def caller(cluster: Cluster) -> AbstractAsyncContextManager[Connection]:
    ports = replace(cluster.nodes[0].runtime.ports, wire=cluster.network._wire("caller"))
    return connect(app, config=NodeConfig(), ports=ports)
