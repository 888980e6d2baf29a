"""Whatever a call with an idempotency key changes is changed once, whichever node dies after which commit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import pytest

from coterie import App, Fenced, Policy, Transaction, deadline, idempotency_key, idempotent
from coterie.calls.resilience import Guard
from coterie.engines.memory.engine import MemoryEngine
from coterie.engines.memory.engine import open_engine as open_memory
from coterie.engines.memory.network import MemoryNetwork
from coterie.errors import Diverged
from coterie.kernel import Execution, Journal
from coterie.node import Node, NodeConfig, Ports
from coterie.ports.context import CURRENT
from coterie.ports.store import Commit, Store
from coterie.ports.system import SystemClock, SystemEntropy

app = App("bank")
balances = app.map("balances", int)
notes = app.map("notes", str)
runs: list[str] = []


@app.transactional
async def debit(txn: Transaction, customer: str, cents: int) -> int:
    left = await txn.get(balances, customer, 1000) - cents
    txn.put(balances, customer, left)
    return left


@app.service
class Mail:
    @idempotent
    async def send(self, customer: str) -> int:
        return await balances.update(f"mails to {customer}", lambda count: count + 1, default=0)


mail = app.client(Mail)


@app.service
class Bank:
    @idempotent
    async def charge(self, customer: str, cents: int) -> str:
        runs.append(customer)
        left = await debit(customer, cents)
        with deadline(60):
            total = await balances.update("total", lambda before: before + cents, default=0)
        await Guard(Policy(timeout_s=2)).run(balances.update, "guarded", lambda count: count + 1, default=0)
        version = await notes.put(customer, f"{left} left")
        assert version > 0
        mails = await mail.send(customer)
        await balances.delete("pending")
        both = await asyncio.gather(
            *(balances.update(f"part {part}", lambda n: n + 1, default=0) for part in "ab")
        )
        return f"{left} of 1000, {total}, {mails}, {both}"

    @idempotent
    async def debit_once(self, customer: str) -> int:
        return await debit(customer, 1)


bank = app.client(Bank)


class DyingStore:
    """A Store whose node dies right before, or right after, its commit with a number."""

    def __init__(self, inner: Store, last: float, *, before: bool) -> None:
        self._inner = inner
        self._last = last
        self._before = before
        self.commits = 0
        self.synced = 0
        """How many commits had to be on the disk before they returned."""
        self.dead = asyncio.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    async def commit(self, commit: Commit) -> int:
        if not any("/reply/" in put.key for put in commit.puts):
            return await self._inner.commit(commit)  # Of the node itself, as its membership.
        self.commits += 1
        self.synced += not commit.relaxed
        last = self.commits == self._last
        if self.dead.is_set() or (last and self._before):
            await self._die()
        revision = await self._inner.commit(commit)
        if last:
            await self._die()
        return revision

    async def _die(self) -> None:
        self.dead.set()
        await asyncio.Event().wait()


class Place:
    def __init__(self, engine: MemoryEngine) -> None:
        self.engine = engine
        self.network = MemoryNetwork()

    async def start(self, name: str, wrap: Callable[[Store], Any] = lambda store: store) -> tuple[Node, Any]:
        store = wrap(self.engine.store)
        ports = Ports(
            clock=SystemClock(),
            entropy=SystemEntropy(),
            store=store,
            log=None,
            wire=self.network.wire(name),
            engines=(self.engine,),
        )
        node = Node(app, NodeConfig(name=name, listen="memory:0", http="off", lease_s=1.0), ports=ports)
        await asyncio.create_task(node.start())  # In a context of its own, which it changes.
        return node, store

    async def expire_claims(self) -> None:
        """Let the time pass until what a dead node had claimed is free. Replies and journals are kept
        longer."""
        store = self.engine.store
        leases = self.engine.store._leases._leases
        for lease in [id_ for id_, each in leases.items() if each.ttl_s < 10]:
            await store.revoke(lease)


@asynccontextmanager
async def place() -> AsyncIterator[Place]:
    runs.clear()
    engine = await open_memory("memory:", clock=SystemClock(), entropy=SystemEntropy())
    yield Place(engine)
    await engine.close()


async def on(node: Node, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    async def run() -> Any:
        CURRENT.set(node.call)
        return await work()

    return await asyncio.create_task(run())


async def charge() -> str:
    with idempotency_key("order-7"):
        return await bank.charge("ada", 100)


async def state() -> dict[str, Any]:
    return {item.key: item.value async for item in balances.scan()} | {
        item.key: item.value async for item in notes.scan()
    }


AFTER = {"guarded": 1, "mails to ada": 1, "part a": 1, "part b": 1, "total": 100, "ada": "900 left"}


async def count_commits() -> int:
    async with place() as here:
        node, store = await here.start("only", lambda inner: DyingStore(inner, float("inf"), before=False))
        assert await on(node, charge) == "900 of 1000, 100, 1, [1, 1]"
        await node.close()
        return int(store.commits)


async def test_there_is_one_effect_whichever_commit_the_node_dies_at() -> None:
    commits = await count_commits()
    assert commits >= 8
    for number in range(1, commits + 1):
        for before in (True, False):
            async with place() as here:
                dying, store = await here.start(
                    "dying", lambda inner, n=number, b=before: DyingStore(inner, n, before=b)
                )
                calling = asyncio.create_task(on(dying, charge))
                await store.dead.wait()
                here.network.kill("dying")
                await dying.crash()
                calling.cancel()
                await here.expire_claims()
                other, _ = await here.start("other")
                answer = await on(other, charge)
                assert answer == "900 of 1000, 100, 1, [1, 1]", (number, before)
                found = await on(other, state)
                assert found == AFTER, (number, before, len(runs))
                assert await on(other, lambda: balances.get("ada")) == 900
                await other.close()


async def test_one_transaction_costs_one_sync() -> None:
    async with place() as here:
        node, store = await here.start("only", lambda inner: DyingStore(inner, float("inf"), before=False))

        async def work() -> int:
            with idempotency_key("order-8"):
                return await bank.debit_once("ada")

        assert await on(node, work) == 999
        await node.close()
        assert store.commits > 1
        assert store.synced == 1


async def test_an_owner_that_was_replaced_changes_nothing_more() -> None:
    """The mutant of this test is an owner without a check: then both nodes write."""
    async with place() as here:
        node, _ = await here.start("node")
        store = here.engine.store

        class Nobody:
            checks = ()
            fences = ()

        async def lease() -> int:
            return await store.grant(60)

        async def write(execution: Execution, value: int) -> None:
            CURRENT.set(type(node.call)(node.call.node, node.call.bindings, execution=execution))
            await balances.put("who", value)

        lock = app.lock("owner")
        first = await on(node, lock.acquire)
        await on(node, lambda: write(Execution(Journal(store, "journal/1/", owner=first, lease=lease)), 1))
        await on(node, lambda: lock.release(first))
        await on(node, lock.acquire)
        late = Execution(Journal(store, "journal/2/", owner=first, lease=lease))
        with pytest.raises(Fenced):
            await on(node, lambda: write(late, 2))
        assert await on(node, lambda: balances.get("who")) == 1
        mutant = Execution(Journal(store, "journal/3/", owner=Nobody(), lease=lease))
        await on(node, lambda: write(mutant, 3))
        assert await on(node, lambda: balances.get("who")) == 3
        await node.close()


async def test_code_that_does_something_else_the_second_time_is_told_both() -> None:
    async with place() as here:
        node, _ = await here.start("node")
        store = here.engine.store

        class Nobody:
            checks = ()
            fences = ()

        async def lease() -> int:
            return await store.grant(60)

        async def write(key: str) -> None:
            execution = Execution(Journal(store, "journal/1/", owner=Nobody(), lease=lease))
            CURRENT.set(type(node.call)(node.call.node, node.call.bindings, execution=execution))
            await balances.put(key, 1)

        await on(node, lambda: write("a"))
        await on(node, lambda: write("a"))
        with pytest.raises(Diverged, match="step 1 is 'put balances/b' now, and was 'put balances/a'"):
            await on(node, lambda: write("b"))
        await node.close()
