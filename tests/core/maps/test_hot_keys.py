"""Transactions that want the same keys: they share commits, take turns, and stay strictly serializable."""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

import pytest
from virtual import FaultyCluster, simulate, virtual

from coterie import App, CoterieError, Transaction, step
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.ports.context import enter, leave
from coterie._core.ports.store import Fence
from coterie.errors import DeadlineExceeded, Fenced, Outcome, Overloaded, TooLarge

app = App("hot")
numbers = app.map("numbers", int)
lists = app.map("lists", list[int])


def now() -> float:
    return asyncio.get_running_loop().time()


@app.transactional
async def add(txn: Transaction, key: str, takes_s: float = 0.0, beside: int = 0) -> int:
    number = await txn.get(numbers, key, 0) + 1
    if takes_s:
        await asyncio.sleep(takes_s)
    txn.put(numbers, key, number)
    for each in range(beside):
        txn.put(numbers, f"{key}/{number}/{each}", 0)
    return number


async def heat(key: str) -> None:
    """Add three to a key, so that one of the transactions loses twice."""
    await asyncio.gather(add(key), add(key), add(key))


async def add_soon(key: str) -> int:
    await asyncio.sleep(random.random() * 0.02)
    return await add(key)


@app.workflow
async def add_thrice() -> list[int]:
    return [await step(add, "a"), *await step(add_twice)]


async def add_twice() -> list[int]:
    return [*await asyncio.gather(add("a"), numbers.update("a", lambda number: number + 1, default=0))]


class Crowd:
    """Clients that do `work` again and again for the length of an `async with`, so many on each node."""

    def __init__(self, cluster: FaultyCluster, work: Callable[[], Awaitable[Any]], *clients: int) -> None:
        self.results: list[Any] = []
        self.done: Counter[str] = Counter()
        self.longest_s = 0.0
        self._work, self._is_over = work, False
        self._tasks = []
        for node, many in zip(cluster.nodes, clients, strict=False):
            with cluster.on(node):
                self._tasks += [asyncio.create_task(self._client(node.name)) for _ in range(many)]

    async def _client(self, node: str) -> None:
        while not self._is_over:
            began = now()
            self.results.append(await self._work())
            self.done[node] += 1
            self.longest_s = max(self.longest_s, now() - began)

    async def __aenter__(self) -> Crowd:
        await asyncio.sleep(0.05)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_over = True
        await asyncio.gather(*self._tasks)


def is_each_once(results: list[int]) -> bool:
    return sorted(results) == list(range(1, len(results) + 1))


WAYS = {
    "transaction": partial(add, "a"),
    "update": lambda: numbers.update("a", lambda number: number + 1, default=0),
}


@pytest.mark.parametrize("way", WAYS)
@virtual
async def test_transactions_on_a_hot_key_share_commits_and_nodes_take_turns(way: str) -> None:
    async with FaultyCluster(app, nodes=3) as cluster:
        async with Crowd(cluster, WAYS[way], 8, 8, 8) as crowd:
            await asyncio.sleep(0.1)
        assert is_each_once(crowd.results)
        assert sum("numbers/a" in write for write in cluster.writes) < len(crowd.results) / 2
        assert max(crowd.done.values()) < 2 * min(crowd.done.values())
        assert crowd.longest_s < 0.1


@virtual
async def test_no_transaction_waits_for_a_key_that_has_cooled_down() -> None:
    async with FaultyCluster(app):
        await asyncio.gather(*(add("a") for _ in range(20)))
        for _ in range(10):
            await add("a")
        await asyncio.sleep(0.001)
        slow = asyncio.create_task(add("a", 0.01))
        await asyncio.sleep(0.001)
        assert (await look("a"), await slow) == (30, 31)


@app.transactional
async def look(txn: Transaction, key: str) -> int:
    return await txn.get(numbers, key, 0)


@app.transactional
async def add_up(txn: Transaction) -> None:
    total = sum(item.value for item in await txn.scan(numbers, "a", limit=10))
    await asyncio.sleep(0.2)
    txn.put(numbers, "total", total)


async def a_long_one_gets_through(long: Callable[[], Awaitable[object]], *clients: int) -> None:
    async with FaultyCluster(app, nodes=3) as cluster:
        async with Crowd(cluster, partial(add_soon, "a"), *clients) as crowd:
            running = asyncio.ensure_future(long())
            is_through, _ = await asyncio.wait([running], timeout=1.6)
        assert is_through
        assert is_each_once([*crowd.results, *filter(None, [await running])])
        await asyncio.sleep(0.3)
        assert not (await cluster.store.scan("hot/ticket/")).entries


@pytest.mark.parametrize("clients", [(3,), (0, 1), (2, 2, 2)], ids=["here", "one that always wins", "all"])
@pytest.mark.parametrize("long", [partial(add, "a", 0.2), add_up], ids=["get", "scan"])
def test_a_long_transaction_on_a_hot_key_is_not_starved(long: Any, clients: tuple[int, ...]) -> None:
    simulate(partial(a_long_one_gets_through, long, *clients))


@virtual
async def test_a_long_transaction_that_always_conflicts_lets_others_pass() -> None:
    async def overwrite() -> None:
        await asyncio.sleep(0.1)
        await numbers.put("a", 0)

    async with (
        FaultyCluster(app, nodes=2) as cluster,
        Crowd(cluster, overwrite, 1),
        Crowd(cluster, partial(add_soon, "a"), 2, 2) as others,
    ):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(add("a", 0.2), 4)
    assert others.longest_s < 2


@pytest.mark.parametrize("refuses", [False, True])
@virtual
async def test_a_long_transaction_that_only_reads_one_key_blocks_no_other(refuses: bool) -> None:
    @app.transactional
    async def ponder(txn: Transaction) -> int:
        number = await txn.get(numbers, "a", 0)
        await asyncio.sleep(0.5)
        if refuses:
            raise LookupError(number)
        return number

    async with FaultyCluster(app, nodes=2) as cluster, Crowd(cluster, partial(add_soon, "a"), 4, 4) as others:
        await asyncio.sleep(0.1)
        before = max(others.results)
        try:
            seen = await asyncio.wait_for(ponder(), 1.2)
        except LookupError as error:
            (seen,) = error.args
    assert seen >= before
    assert others.longest_s < 0.2


@virtual
async def test_long_transactions_that_start_together_commit_one_after_the_other() -> None:
    async with FaultyCluster(app, nodes=2) as cluster, Crowd(cluster, partial(add_soon, "a"), 0, 1):
        await asyncio.wait_for(asyncio.gather(*(add("a", 0.2) for _ in range(3))), 3)


@virtual
async def test_the_ticket_of_a_dead_node_holds_others_up_only_for_a_while() -> None:
    async with FaultyCluster(app, nodes=2) as cluster, Crowd(cluster, partial(add, "a", 0.01), 0, 1) as crowd:
        long = asyncio.create_task(add("a", 0.2))
        while not (await cluster.store.scan("hot/ticket/")).entries:
            await asyncio.sleep(0.05)
        await cluster.kill(0)
        long.cancel()
        await asyncio.sleep(1.6)
        assert not (await cluster.store.scan("hot/ticket/")).entries
    assert 0.2 < crowd.longest_s < 1.3


@pytest.mark.ci
@virtual
async def test_a_long_transaction_does_not_hold_up_another_hot_key() -> None:
    async with (
        FaultyCluster(app, nodes=2) as cluster,
        Crowd(cluster, partial(add_soon, "b"), 2, 2) as others,
    ):
        async with Crowd(cluster, partial(add_soon, "a"), 2, 2):
            await add("a", 0.4)
        assert others.longest_s < 0.3


@virtual
async def test_a_transaction_may_wait_for_one_behind_it_in_the_wait_queue() -> None:
    released = asyncio.Event()

    @app.transactional
    async def wait(txn: Transaction) -> None:
        await txn.get(numbers, "a")
        await look("a")
        await released.wait()

    async with FaultyCluster(app):
        await heat("a")
        waiting = asyncio.create_task(wait())
        await asyncio.sleep(0.01)
        assert await add("a") == 4
        released.set()
        await waiting


@virtual
async def test_a_transaction_that_times_out_in_the_wait_queue_is_not_applied() -> None:
    async def hurried() -> None:
        inner, token = enter(now() + 0.005)
        try:
            await add("a")
        finally:
            leave(inner, token)

    async with FaultyCluster(app):
        await heat("a")
        slow = asyncio.create_task(add("a", 0.03))
        await asyncio.sleep(0.001)
        cancelled, last = asyncio.create_task(add("a")), asyncio.create_task(add("a"))
        with pytest.raises(DeadlineExceeded) as raised:
            await hurried()
        cancelled.cancel()
        assert raised.value.outcome is Outcome.NOT_APPLIED
        assert (await slow, await last, await numbers.get("a")) == (4, 5, 5)


@pytest.mark.ci
@virtual
async def test_the_wait_queue_of_a_hot_key_is_bounded() -> None:
    async with FaultyCluster(app):
        await heat("a")
        waiting = [asyncio.create_task(look("a")) for _ in range(10_000)]
        with pytest.raises(Overloaded):
            await asyncio.create_task(add("a"))
        await cancel_and_wait(waiting)


@app.transactional
async def add_fenced(txn: Transaction, token: int) -> int:
    txn.put(numbers, "a", number := await txn.get(numbers, "a", 0) + 1)
    txn.fence(Fence("lock", token))
    return number


@pytest.mark.ci
@virtual
async def test_a_refused_transaction_does_not_affect_others_in_its_shared_commit() -> None:
    def update_fenced() -> Awaitable[int]:
        return numbers.update("a", lambda number: number + 1, default=0, fence=Fence("lock", 4))

    async with FaultyCluster(app) as cluster:
        results = [await add_fenced(5)]
        async with Crowd(cluster, partial(add, "a", 0, 30), 6) as crowd:
            odd = add_fenced(4), update_fenced(), add("a", 0, 200), add_fenced(6)
            ended = await asyncio.gather(*odd, return_exceptions=True)
        assert [*map(type, ended)] == [Fenced, Fenced, TooLarge, int]
        assert is_each_once([*results, *crowd.results, *(each for each in ended if isinstance(each, int))])


@pytest.mark.parametrize("seed", range(2))
def test_steps_that_share_commits_take_effect_once(seed: int) -> None:
    async def scenario() -> None:
        async with FaultyCluster(app, nodes=3) as cluster:
            faults = [("lost", 0.0), ("late", 0.3), ("killed", 0.0), ("frozen", 2.0), ("lost", 0.0)]
            random.shuffle(faults)
            cluster.fault = lambda write: (
                faults.pop() if faults and "numbers/a" in write and write.count(" ") > 1 else None
            )
            runs = await asyncio.gather(*(add_thrice.start() for _ in range(24)))
            while faults and await numbers.get("a", 0) < 72:
                await asyncio.sleep(0.5)
            await asyncio.sleep(5)
            results = [number for run in runs for number in await add_thrice.handle(run.id).result()]
            assert is_each_once(results)
            assert await numbers.get("a") == 72
            assert len(faults) < 5, "no shared commit has met a fault"

    simulate(scenario, seed)


# Strict serializability. Each key holds a list to which transactions append their numbers.


KEYS = [*"aaabbb", "ab", "ba", *(cold + hot for cold in "cdefgh" for hot in "ab")]


class Refusal(Exception):
    """What a transaction raises. It has what that has seen."""


@app.transactional
async def append(txn: Transaction, number: int, keys: str, kind: str) -> dict[str, list[int]]:
    seen = {key: await txn.get(lists, key, []) for key in keys}
    if kind == "slow":
        await asyncio.sleep(0.003)
    for key in keys if kind != "read" else ():
        txn.put(lists, key, [*seen[key], number])
    if kind == "raise":
        raise Refusal(seen)
    return seen


@dataclass
class Done:
    """What a client knows of one transaction."""

    number: int
    keys: str
    began: int
    ended: float = float("inf")
    wrote: bool | None = None
    seen: dict[str, list[int]] = field(default_factory=dict)


def check(history: list[Done], final: dict[str, list[int]]) -> None:
    """Assert that one order of the transactions explains all that they have seen, and agrees with time."""
    happened = {each.number: each for each in history if each.seen or each.number in final[each.keys[0]]}
    before: dict[int, set[int]] = {number: set() for number in happened}
    for each in history:
        copies = {final[key].count(each.number) for key in each.keys}
        assert copies in ([{0}, {1}] if each.wrote is None else [{int(each.wrote)}]), each
    for number, each in happened.items():
        before[number] |= {other.number for other in happened.values() if other.ended < each.began}
        for key in each.keys:
            order = final[key]
            place = order.index(number) if number in order else len(each.seen[key])
            assert each.seen.get(key, order[:place]) == order[:place], f"{each} saw what never was"
            before[number].update(order[:place][-1:])
            for later in {*order[place : place + 1]} - {number}:
                before[later].add(number)
    while before:
        first = {number for number, earlier in before.items() if not earlier & before.keys()}
        assert first, "the transactions have no order"
        before = {number: earlier for number, earlier in before.items() if number not in first}


async def appends_under_faults() -> None:
    history: list[Done] = []
    clock = count()

    async def one() -> None:
        kind = random.choice(["write", "write", "slow", "read", "raise"])
        each = Done(len(history), random.choice(KEYS), next(clock))
        history.append(each)
        with suppress(TimeoutError):
            try:
                async with asyncio.timeout(random.choice([0.003, 9, 9, 9, 9, 9])):
                    each.seen, each.wrote = await append(each.number, each.keys, kind), kind != "read"
            except Refusal as refusal:
                each.seen, each.wrote = refusal.args[0], False
            except CoterieError as error:
                if error.outcome is Outcome.UNKNOWN:
                    assert kind in {"write", "slow"}
                    return
                each.wrote = False
            each.ended = next(clock)

    async with FaultyCluster(app, nodes=3) as cluster:
        cluster.block = "/lists/"
        cluster.fault = lambda _: random.choice([("lost", 0.0), ("late", 0.01), *[None] * 12])
        async with Crowd(cluster, one, 6, 6, 6):
            while len(history) < 250:
                await asyncio.sleep(0.01)
        await asyncio.sleep(1)
        check(history, {key: await lists.get(key, []) for key in "abcdefgh"})


@pytest.mark.parametrize("seed", range(3))
def test_shared_commits_are_strictly_serializable(seed: int) -> None:
    simulate(appends_under_faults, seed)
