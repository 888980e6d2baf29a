"""The rules of `docs/contributing/internals.md` that generated programs miss, such as sizes and secrets.

Most tests run a function as a step that fails once at its end, so that all of it is replayed.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import uuid4

import pytest
from payload_codecs import Encrypting
from virtual import FaultyCluster, entries, increment, virtual

from coterie import App, Retry, Transaction, remember, step
from coterie._core.effects import execution
from coterie._core.maps import Transactional
from coterie._ops.admin.run_changes import retry_runs
from coterie.errors import DeadlineExceeded, InvalidArgument, Parked, RemoteError
from coterie.testing import Cluster


class Twice:
    """A workflow whose step runs `function`, fails, and runs it again."""

    def __init__(self, app: App, **options: Any) -> None:
        self.results: list[object] = []
        self.function: Callable[[], Awaitable[object]]
        self._failed = asyncio.Event()
        self._may_go_on = asyncio.Event()

        async def attempt() -> None:
            if self.results:
                await self._may_go_on.wait()
            self.results.append(await self.function())
            if len(self.results) == 1:
                self._failed.set()
                raise ConnectionError("only this once")

        @app.workflow
        async def twice() -> None:
            await step(attempt, key="only", **options)

        self._workflow = twice

    async def __call__(
        self,
        function: Callable[[], Awaitable[object]],
        between: Callable[[], Awaitable[object]] | None = None,
    ) -> list[object]:
        """Return what each run of `function` has returned. `between` runs after the first."""
        self.function = function
        result = asyncio.create_task(self._workflow())
        failed = asyncio.create_task(self._failed.wait())
        await asyncio.wait([result, failed], return_when=asyncio.FIRST_COMPLETED)
        failed.cancel()
        if between is not None:
            await between()
        self._may_go_on.set()
        await result
        return self.results


@virtual
async def test_every_kind_of_read_is_replayed() -> None:
    app = App("reads")
    twice, numbers, done = Twice(app), app.map("numbers", int), app.map("done", bool)

    async def change() -> None:
        key = uuid4().hex
        await numbers.put_many({"a": time.time_ns(), key: 0})

    async def look() -> object:
        seen = (
            await numbers.get_item("a"),
            await numbers.get_many(["a", "b"]),
            await numbers.get_many(["a", "b"], atomic=True),
            [each async for each in numbers.scan()],
        )
        return seen, await done.put("done", True)

    async with Cluster(app, nodes=1):
        await change()
        first, second = await twice(look, change)
        assert first == second


@virtual
async def test_a_scan_that_is_replayed_in_part_yields_each_entry_once() -> None:
    app = App("parts")
    twice, numbers, done = Twice(app), app.map("numbers", int), app.map("done", bool)

    async def look() -> object:
        seen = []
        async for item in numbers.scan():
            seen.append(item.value)
            if item.value == 3:
                await done.put("done", True)
        return seen

    async with Cluster(app, nodes=1):
        await numbers.put_many({f"{n:04}": n for n in range(700)}, atomic=False)
        assert await twice(look, lambda: numbers.delete("0001")) == [list(range(700))] * 2


@virtual
async def test_reads_that_are_larger_than_an_entry_are_replayed() -> None:
    app = App("large")
    twice, files = Twice(app), app.map("files", bytes)

    async def look() -> object:
        sizes = [len(each.value) async for each in files.scan()]
        await files.put("a", b"")
        return sizes

    async with Cluster(app, nodes=1):
        for name in "abc":
            await files.put(name, name.encode() * 900_000)
        assert await twice(look) == [[900_000] * 3] * 2


@pytest.mark.parametrize("repeatable", [False, True])
@virtual
async def test_code_that_reads_too_much_is_refused_its_effect_unless_it_is_repeatable(
    monkeypatch: pytest.MonkeyPatch, repeatable: bool
) -> None:
    monkeypatch.setattr(execution, "_MAX_SEEN_BYTES", 2000)
    app = App("much")
    twice, numbers = Twice(app, repeatable=repeatable), app.map("numbers", int)

    async def count() -> None:
        await numbers.put("count", len([each async for each in numbers.scan("n")]))

    async with Cluster(app, nodes=1):
        await numbers.put_many({f"n{n}": n for n in range(100)})
        if repeatable:
            await twice(count)
        else:
            with pytest.raises(Parked, match=r"read too much.*repeatable=True"):
                await twice(count)
        assert await numbers.get("count") == (100 if repeatable else None)


@pytest.mark.parametrize("how", ["put", "update", "transaction", "closure"])
@virtual
async def test_an_effect_with_a_value_from_outside_is_not_made_twice(how: str) -> None:
    app, numbers = App("outside"), itertools.count(1)
    twice, sums = Twice(app), app.map("sums", int)

    @app.transactional
    async def add(txn: Transaction, amount: int) -> None:
        txn.put(sums, "sum", await txn.get(sums, "sum", 0) + amount)

    async def act() -> None:
        amount = next(numbers)

        async def captured(txn: Transaction) -> None:
            txn.put(sums, "sum", amount)

        await {
            "put": lambda: sums.put("sum", amount),
            "update": lambda: sums.update("sum", lambda total: total + amount, default=0),
            "transaction": lambda: add(amount),
            "closure": Transactional(captured),
        }[how]()

    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match=r"with other values.*remember\(key, function\)"):
            await twice(act)
        assert await sums.get("sum", 1) == 1


@virtual
async def test_a_transaction_with_a_key_may_write_the_time() -> None:
    app = App("stamps")
    twice, stamps = Twice(app), app.map("stamps", float)

    @app.transactional(key="stamps")
    async def stamp(txn: Transaction, key: str) -> float:
        txn.put(stamps, key, now := time.time())
        return now

    async with Cluster(app, nodes=1):
        assert await twice(lambda: stamp("a")) == [await stamps.get("a")] * 2


@dataclass
class Quote:
    cents: int
    at: datetime


async def quote() -> Quote:
    return Quote(time.time_ns(), datetime.now(UTC))


@pytest.mark.parametrize(
    "function",
    [uuid4, time.time, datetime.now, lambda: Decimal(time.time_ns()), lambda: [uuid4().hex], quote],
)
@virtual
async def test_remember_returns_the_same_value_of_the_same_type(function: Callable[[], Any]) -> None:
    app = App("once")
    twice = Twice(app)
    async with Cluster(app, nodes=1):
        first, second = await twice(lambda: remember("value", function))
        assert first == second
        assert type(second) is type(await remember("value", function))


@virtual
async def test_remember_refuses_a_value_that_would_come_back_as_another() -> None:
    app = App("once")
    twice = Twice(app)
    async with Cluster(app, nodes=1):
        with pytest.raises(InvalidArgument, match="annotate"):
            await twice(lambda: remember("quote", lambda: Quote(1, datetime.now(UTC))))


@pytest.mark.ci
@virtual
async def test_the_body_of_a_workflow_cannot_use_remember() -> None:
    app = App("once")

    @app.workflow
    async def flow() -> float:
        return await remember("time", time.time)

    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match="in a step"):
            await flow()


@virtual
async def test_failing_to_acquire_a_busy_lock_is_recorded_and_replayed() -> None:
    app = App("locks")
    twice, notes, lock = Twice(app), app.map("notes", str), app.lock("one", wait_s=0)

    async def work() -> None:
        try:
            async with lock:
                await notes.put("got it", "")
        except DeadlineExceeded:
            await notes.put("busy", "")

    async with Cluster(app, nodes=1):
        lease = await lock.acquire()
        await twice(work, lambda: lock.release(lease))
        assert [each.key async for each in notes.scan()] == ["busy"]


@pytest.mark.parametrize("how", ["put", "start", "transaction"])
@pytest.mark.parametrize("caller", ["node", "program"])
@virtual
async def test_a_transaction_may_read_through_handles_but_not_act(how: str, caller: str) -> None:
    app = App("atomic")
    numbers = app.map("numbers", int)

    @app.workflow
    async def flow() -> None: ...

    @app.transactional
    async def inner(txn: Transaction) -> None:
        txn.put(numbers, "a", 1)

    effects: dict[str, Callable[[], Awaitable[object]]] = {
        "put": lambda: numbers.put("a", 1),
        "start": flow.start,
        "transaction": inner,
    }

    @app.transactional
    async def look(txn: Transaction) -> int:
        return await numbers.get("a", 0)

    @app.transactional
    async def act(txn: Transaction) -> None:
        await effects[how]()

    async def check() -> None:
        with pytest.raises(InvalidArgument, match="transaction"):
            await act()
        assert await look() == 0

    async with FaultyCluster(app) as cluster:
        if caller == "node":
            await check()
        else:
            async with cluster.caller():
                await check()


@virtual
async def test_values_from_an_encrypted_map_are_not_readable_in_a_journal() -> None:
    app, secret = App("secrets", payload_codec=Encrypting()), "4111 1111 1111 1111"
    twice, cards = Twice(app), app.map("cards", str)

    @app.transactional
    async def copy(txn: Transaction) -> str:
        txn.put(cards, "copy", card := await txn.get(cards, "ann", ""))
        return card

    async def look() -> object:
        found = [each.value async for each in cards.scan("ann")]
        return await cards.get("ann"), found, await cards.update("ann", lambda card: card or ""), await copy()

    async def inspect() -> None:
        kept = await entries(cluster.store, app)
        assert any("/log/" in each.key for each in kept)
        assert not [each.key for each in kept if secret.encode() in each.value]

    async with FaultyCluster(app) as cluster:
        await cards.put("ann", secret)
        assert await twice(look, inspect) == [(secret, [secret], secret, secret)] * 2


@virtual
async def test_reads_take_no_commit_and_a_write_takes_one() -> None:
    app = App("costs")
    numbers, costs = app.map("numbers", int), dict[str, int]()

    async def measure() -> None:
        for name, act in {
            "read": lambda: numbers.get("a"),
            "write": lambda: numbers.put("a", 1),
        }.items():
            before = len(cluster.writes)
            await act()
            costs[name] = len(cluster.writes) - before

    @app.workflow
    async def flow() -> None:
        await step(measure, key="only")

    async with FaultyCluster(app) as cluster:
        await flow()
        assert costs == {"read": 0, "write": 1}
        assert not [each.key for each in await entries(cluster.store, app) if "/log/" in each.key]


@virtual
async def test_a_restart_does_not_reset_the_attempts() -> None:
    app, attempts = App("attempts"), list[float]()

    async def fail() -> None:
        attempts.append(time.time())
        raise SystemExit(1)

    @app.workflow
    async def flow() -> None:
        await step(fail, retry=Retry(attempts=3, base_s=40), key="only")

    async with FaultyCluster(app) as cluster:
        run = await flow.start()
        for _ in range(2):
            await asyncio.sleep(15)
            await cluster.replace()
        with pytest.raises(RemoteError, match="SystemExit"):
            await run.result()
        assert len(attempts) == 3
        assert min(later - earlier for earlier, later in itertools.pairwise(attempts)) >= 20


@virtual
async def test_a_step_controls_another_run_once() -> None:
    app = App("control")
    twice, begun = Twice(app), app.map("begun", int)

    async def fail() -> None:
        await increment(begun, "runs")
        raise InvalidArgument("as always")

    @app.workflow
    async def doomed() -> None:
        await step(fail, key="only")

    run = doomed.handle("a")

    async def ended() -> None:
        with pytest.raises(InvalidArgument):
            await run.result()
        await asyncio.sleep(5)

    async def control() -> str:
        await run.retry(restart=True)  # So that each retry counts.
        await ended()
        return (await run.fork("fail")).id

    async with Cluster(app, nodes=1):
        await doomed.options(id="a").start()
        await ended()
        first, second = await twice(control, lambda: asyncio.sleep(5))
        await asyncio.sleep(5)
        assert first == second
        assert await begun.get("runs") == 3  # The start, the retry and the fork.


@virtual
async def test_an_operator_can_restart_a_step_that_has_diverged() -> None:
    app = App("restart")
    done, attempts = app.map("done", int), itertools.count()

    async def prepare() -> None:
        await increment(done, "prepared")

    async def wander() -> None:
        attempt = next(attempts)
        await increment(done, f"attempt {attempt}")
        if not attempt:
            raise ConnectionError("only this once")

    @app.workflow
    async def work() -> None:
        await step(prepare, key="only")
        await step(wander, key="only")

    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        run = await work.start()
        for _ in range(2):
            with pytest.raises(Parked, match="wander"):
                await run.result()
            await run.retry()
        with pytest.raises(Parked):
            await run.result()
        assert (await retry_runs(runtime, (run.path,), restart=True)).changed == [run.path]
        await run.result()
        assert (await retry_runs(runtime, (run.path,), restart=True)).left == [run.path]
        assert [(each.key, each.value) async for each in done.scan()] == [
            ("attempt 0", 1),
            ("attempt 4", 1),
            ("prepared", 1),
        ]
