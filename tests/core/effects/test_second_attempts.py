"""What a second attempt finds: other orders, other holders, newer code, and things that have expired."""

import asyncio
import dataclasses
import itertools
import re
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from virtual import FaultyCluster, entries, increment, virtual

from coterie import App, Principal, Retry, Transaction, acting_as, deadline, remember, sleep, step
from coterie._core.node.moved import Move, write_move
from coterie.errors import Conflict, DeadlineExceeded, InvalidArgument, Parked, TimedOut
from coterie.testing import Cluster


def failing_once() -> Callable[[], None]:
    calls = itertools.count()

    def fail() -> None:
        if not next(calls):
            raise ConnectionError("only this once")

    return fail


def as_step(app: App, code: Callable[[], Awaitable[None]]) -> Any:
    """Return a workflow whose only step is `code`. It pauses for 2 to 4 s after the first failure."""

    @app.workflow
    async def work() -> None:
        await step(code, retry=Retry(base_s=4), name="code", key="only")

    return work


@pytest.mark.parametrize("reasons", [["ab", "cd"], {"ab", "cd"}], ids=["kept", "not kept"])
@virtual
async def test_an_error_of_remember_replays_with_the_same_arguments_or_parks(reasons: object) -> None:
    app, fail = App("errors"), failing_once()
    counts = app.map("counts", int)

    def submit() -> None:
        raise ValueError(reasons)

    async def code() -> None:
        try:
            await remember("submit", submit)
        except ValueError as error:
            await counts.put("errors", 1)
            fail()
            await counts.put("reasons", len(error.args[0]))

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        if isinstance(reasons, list):
            await work()
            assert await counts.get("reasons") == 2
        else:
            with pytest.raises(Parked, match="catch the error inside of the function"):
                await work()


@pytest.mark.parametrize(
    ("mine", "theirs", "goes_on"),
    [("write", "write", False), ("read", "write", False), ("read", "read", True)],
)
@pytest.mark.parametrize("in_task", [False, True])
@virtual
async def test_a_critical_section_resumes_only_if_no_writer_has_held_its_lock(
    mine: str, theirs: str, goes_on: bool, in_task: bool
) -> None:
    app, fail = App("books"), failing_once()
    report, books = app.map("report", int), app.read_write_lock("books")

    async def code() -> None:
        lock = getattr(books, mine)
        lease = await (asyncio.create_task(lock.acquire()) if in_task else lock.acquire())
        try:
            await report.put("a", 1)
            fail()
            await report.put("b", 1)
        finally:
            await lock.release(lease)

    work = as_step(app, code)
    async with FaultyCluster(app) as cluster:
        run = await work.start()
        await asyncio.sleep(1)
        async with getattr(books, theirs):
            pass
        with suppress(Parked):
            await run.result()
        assert (await report.get("b") is not None) == goes_on
        assert not [each.key for each in await entries(cluster.store, app) if "/books/read/" in each.key]


@virtual
async def test_a_task_left_by_a_failed_attempt_does_not_count_as_another_lock_holder() -> None:
    app, attempts, left = App("books"), itertools.count(), list[asyncio.Task[None]]()
    report, books = app.map("report", int), app.lock("books")

    async def look() -> None:
        await asyncio.sleep(1)
        async with books:
            pass

    async def code() -> None:
        async with books:
            await report.put("a", 1)
            if not next(attempts):
                left.append(asyncio.create_task(look()))
                raise ConnectionError("only this once")
            await report.put("b", 1)

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
        assert isinstance(left[0].exception(), InvalidArgument)


@pytest.mark.parametrize("imported", [False, True])
@virtual
async def test_a_replay_may_add_a_read_of_old_data_unless_an_import_has_renumbered_it(imported: bool) -> None:
    app, fail, attempts = App("caches"), failing_once(), itertools.count()
    prices = app.map("prices", int)

    async def code() -> None:
        price = await prices.get("tea", 0) if next(attempts) else 3  # At first it is in a cache.
        await prices.put("pot", 10 * price)
        fail()

    work = as_step(app, code)
    async with FaultyCluster(app) as cluster:
        await prices.put("tea", 3)
        run = await work.start()
        await asyncio.sleep(1)
        if imported:
            await write_move(cluster.store, app.name, Move(0, done=True))
        with suppress(Parked):
            await run.result()
        assert (await run.status()).status == ("parked" if imported else "done")


@dataclasses.dataclass
class Deposit:
    cents: int


@dataclasses.dataclass
class Withdrawal:
    cents: int


@pytest.mark.parametrize("what", ["principal", "class"])
@virtual
async def test_effects_that_differ_in_a_detail_are_not_mistaken_for_each_other(what: str) -> None:
    app, fail, orders = App("details"), failing_once(), ["ab", "ba"]
    counts = app.map("counts", int)

    @app.transactional(key="book")
    async def book(txn: Transaction, entry: object) -> None:
        txn.put(counts, type(entry).__name__, 1)

    async def as_user(name: str) -> None:
        with acting_as(Principal("user", name)):
            await increment(counts, "times")

    effects: dict[str, Callable[[str], Awaitable[object]]] = {
        "principal": as_user,
        "class": lambda name: book(Deposit(5) if name == "a" else Withdrawal(5)),
    }

    async def code() -> None:
        for name in orders.pop(0):
            await effects[what](name)
            fail()

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match="Diverged"):
            await work()


@virtual
async def test_a_cleanup_write_after_a_transient_error_parks_with_an_explanation() -> None:
    app, fail = App("cleanup"), failing_once()
    states = app.map("states", str)

    async def code() -> None:
        await states.put("job", "busy")
        try:
            fail()
            await states.put("result", "done")
        finally:
            await states.delete("job")

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match="in an `except` or `finally`"):
            await work()


@virtual
async def test_a_task_that_exits_fails_its_attempt() -> None:
    app, attempts = App("exits"), itertools.count(1)

    async def task() -> None:
        if next(attempts) == 1:
            sys.exit(3)

    async def code() -> None:
        await asyncio.gather(task())

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
    assert next(attempts) == 3


async def test_a_thread_reaches_the_node_through_its_loop_and_no_other() -> None:
    app, loop = App("threads"), asyncio.get_running_loop()
    counts = app.map("counts", int)

    def blocking() -> None:
        asyncio.run_coroutine_threadsafe(increment(counts, "times"), loop).result()
        with pytest.raises(InvalidArgument, match=r"use \.sync"):
            asyncio.run(increment(counts, "times"))

    work = as_step(app, lambda: asyncio.to_thread(blocking))
    async with Cluster(app, nodes=1):
        await work()
        assert await counts.get("times") == 1


@pytest.mark.parametrize("wait_s", [0, 0.5])
@virtual
async def test_a_lock_left_by_an_earlier_attempt_is_not_mistaken_for_a_busy_lock(wait_s: float) -> None:
    app, attempts = App("locks"), itertools.count()
    done, lock = app.map("done", int), app.lock("work", wait_s=wait_s)

    async def code() -> None:
        with suppress(DeadlineExceeded):
            lease = await lock.acquire()
            if not next(attempts):  # As after a crash, its entry stays for a while.
                lease._end()
                lease._node_lease.detach(lease._key)
                asyncio.get_running_loop().call_later(8, lease._node_lease.delete, lease._key)
                raise ConnectionError
            await done.put("work", 1)
            await lock.release(lease)

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
        assert await done.get("work") == 1


@virtual
async def test_a_terminated_run_is_not_retried_and_a_regex_match_validates_a_signal() -> None:
    app = App("runs")
    code = app.signal("code", str, validate=lambda text: re.fullmatch(r"\d+", text))

    @app.workflow
    async def work() -> None:
        await sleep(100)

    async with Cluster(app, nodes=1):
        run = await work.start()
        await run.signal(code, "17")
        with pytest.raises(InvalidArgument, match="rejected the value"):
            await run.signal(code, "abc")
        await run.terminate()
        with pytest.raises(Conflict, match="terminated without being undone"):
            await run.retry()


@virtual
async def test_a_replayed_error_of_remember_keeps_its_members_its_cause_and_its_file() -> None:
    app, fail, seen = App("errors"), failing_once(), list[object]()
    counts = app.map("counts", int)

    async def read() -> None:
        raise FileNotFoundError(2, "no such file", "notes") from KeyError("why")

    async def read_all() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(read())

    async def code() -> None:
        try:
            await remember("notes", read_all)
        except* FileNotFoundError as group:
            error: Any = group.exceptions[0]
            seen.append((error.filename, repr(error.__cause__)))
        await increment(counts, "errors")
        fail()

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
    assert seen == [("notes", "KeyError('why')")] * 2


@pytest.mark.ci
@pytest.mark.parametrize("sides", [("write", "read"), ("read", "write")])
@virtual
async def test_a_replayed_critical_section_does_not_count_as_another_lock_holder(
    sides: tuple[str, str],
) -> None:
    app, fail = App("books"), failing_once()
    counts, books = app.map("counts", int), app.read_write_lock("books")

    async def code() -> None:
        async with getattr(books, sides[0]):
            await increment(counts, "writes")
        async with getattr(books, sides[1]):
            await increment(counts, "writes")
            fail()
            await increment(counts, "writes")

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
        assert await counts.get("writes") == 3


@virtual
async def test_a_recorded_timeout_is_replayed_without_waiting() -> None:
    app, fail = App("waits"), failing_once()
    counts = app.map("counts", int)

    @app.workflow
    async def slow() -> None:
        await sleep(500)

    async def code() -> None:
        fail()
        run = await slow.start()
        try:
            with deadline(1):
                await run.result()
        finally:
            await increment(counts, "audits")

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        run = await work.start()
        with pytest.raises(TimedOut):
            await run.result()
        assert await counts.get("audits") == 1
