"""An app that passes a session along every route, and tools to run it on nodes that are cut apart."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from msgspec.structs import replace

from coterie import App, Session, Transaction, services, step, wait_for
from coterie._core.node import Connection, Node, NodeConfig, Ports, connect
from coterie._core.ports.context import CURRENT
from coterie.actors import Actor, actor
from coterie.errors import NotHereYet
from coterie.events import Topic
from coterie.replicated import CausalMap, Register
from coterie.replicated.merged.maps import MergedMap
from coterie.services import idempotent, service
from coterie.testing import Cluster

app = App("notes")
notes = CausalMap(app, "notes", Register[str])
replies = CausalMap(app, "replies", Register[str])
tokens = app.map("tokens", str)
news = Topic(app, "news", str, partitions=1)
go = app.signal("go", bool)

bystander = App("notes")
bystander_notes = CausalMap(bystander, "notes", Register[str])


@app.error
class Rejected(Exception):
    pass


async def write(key: str) -> None:
    await notes.update(key, lambda note: note.set("written"))


async def token() -> str:
    async with app.session() as session:
        return session.seen


@service(app)
class Notes:
    async def write(self, key: str) -> None:
        await write(key)

    async def read(self, key: str) -> str | None:
        return (await notes.get(key)).value

    async def fail(self, key: str) -> None:
        await write(key)
        raise Rejected(key)

    async def stream(self, key: str, when: str) -> AsyncIterator[int]:
        if when == "first":
            await write(key)
        yield 1
        if when != "first":
            await write(key)
        if when == "error":
            raise Rejected(key)

    @idempotent
    async def once(self, key: str) -> None:
        await write(key)

    async def token(self) -> str:
        return await token()

    async def publish(self, key: str) -> None:
        await news.publish(key)


client = services.client(app, Notes)


@actor(app)
class Clerk(Actor[list[str]]):
    async def write(self, note: str) -> None:
        self.state.append(note)
        await write(note)

    async def later(self) -> None:
        self.remind(self.report, "reminder", after_s=0)
        self.start_timer(self.report, "timer", after_s=0)

    async def report(self, name: str) -> None:
        await tokens.put(name, await token())


clerks = services.client(app, Clerk)


@news.subscribe(group="readers")
async def on_news(key: str) -> None:
    await tokens.put(key, await token())


@app.transactional
async def announce(txn: Transaction, key: str) -> None:
    txn.add(news.event(key))


@app.workflow
async def relay(note: str) -> str:
    if note:
        await step(write, note)
    await wait_for(go)  # The run leaves memory here, so its session must come back from the Store.
    return await step(token)


@asynccontextmanager
async def at(node: Node, seen: str = "", *, wait_s: float = 0, stale: bool = False) -> AsyncIterator[Session]:
    """Continue a session on `node`."""
    outer = CURRENT.set(node.call)
    try:
        async with app.session(seen, wait_s=wait_s, stale=stale) as session:
            yield session
    finally:
        CURRENT.reset(outer)


def notes_of(node: Node) -> MergedMap[Register[str]]:
    return notes if node.app is app else bystander_notes


async def protects(cluster: Cluster, seen: str, key: str = "key") -> bool:
    """Return whether the nodes that have the write show it to this session, and the others refuse."""
    answers: set[Any] = set()
    for node in cluster.nodes:
        async with at(node, seen):
            try:
                answers.add((await notes_of(node).get(key)).value)
            except NotHereYet:
                answers.add(NotHereYet)
    return answers == {"written", NotHereYet}


def ports_for(cluster: Cluster, name: str) -> Ports:
    return replace(cluster.nodes[0].runtime.ports, wire=cluster.network.wire(name))


def caller(cluster: Cluster, program: App = app) -> AbstractAsyncContextManager[Connection]:
    return connect(program, config=NodeConfig(), ports=ports_for(cluster, "caller"))
