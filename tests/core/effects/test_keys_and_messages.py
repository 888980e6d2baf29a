"""A retry may come to other items, or in another order: keys, messages, and replays that must not stall."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any
from uuid import UUID, uuid4

import pytest
from core.effects.test_second_attempts import as_step
from virtual import increment, virtual

from coterie import App, Transaction, receive, remember
from coterie.errors import InvalidArgument, Parked
from coterie.testing import Cluster

LISTS = ["abc", "cba", "bc", "c", "dab", "d", ""]
"""What the retry finds, after the first attempt has found `abc`."""


def in_attempts(app: App, code: Callable[[str], Awaitable[object]], *lists: str) -> Any:
    """Return a workflow whose step gets one list in each attempt, and fails at its end until the last."""
    left = [*lists]

    async def attempt() -> None:
        await code(left.pop(0))
        if left:
            raise ConnectionError("not yet")

    return as_step(app, attempt)


async def for_each(act: Callable[[str], Awaitable[object]], items: str, *, together: bool = False) -> None:
    if together:
        await asyncio.gather(*map(act, items))
    else:
        for item in items:
            await act(item)


def mailer(app: App) -> tuple[Any, list[str]]:
    """Return a task, and the texts that it has run with."""
    mails: list[str] = []

    @app.task
    async def mail(text: str, stamp: float = 0.0) -> None:
        mails.append(text)

    return mail, mails


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("again", LISTS)
@virtual
async def test_a_key_has_one_value_in_all_attempts(again: str, together: bool) -> None:
    app, seen = App("keys"), set[tuple[str, UUID]]()

    async def draw(item: str) -> None:
        seen.add((item, await remember(("token", item), uuid4)))

    work = in_attempts(app, partial(for_each, draw, together=together), "abc", again, "dcba")
    async with Cluster(app, nodes=1):
        await work()
    assert sorted(item for item, _ in seen) == [*"abcd"]
    assert len({value for _, value in seen}) == 4


@virtual
async def test_a_key_may_be_used_again_only_if_its_function_has_raised() -> None:
    app, calls, seen = App("keys"), itertools.count(), list[object]()

    def ask() -> int:
        return 6 // next(calls)

    async def code(_: str) -> None:
        with pytest.raises(ZeroDivisionError):
            await remember("rate", ask)
        seen.append(await remember("rate", ask))
        with pytest.raises(InvalidArgument, match=r"twice in one attempt.*must name the item"):
            await remember("rate", ask)

    work = in_attempts(app, code, "", "")
    async with Cluster(app, nodes=1):
        await work()
    assert (seen, next(calls)) == ([6, 6], 2)


@pytest.mark.parametrize("key", [[], [""], [None], [True], [1.5], [()], [("a", None)], [object()]])
@virtual
async def test_a_missing_or_unfit_key_is_refused_before_the_function_runs(key: list[Any]) -> None:
    arguments: list[Any] = [*key, pytest.fail]
    with pytest.raises(InvalidArgument, match="the key must name the item"):
        await remember(*arguments)


@pytest.mark.parametrize(("key", "refusal"), [(False, "writes of transaction"), (True, "other values")])
@virtual
async def test_a_nested_transaction_is_not_taken_for_that_of_another_item(key: bool, refusal: str) -> None:
    app = App("closures")
    paid = app.map("paid", int)

    async def pay(item: str) -> None:
        async def book(txn: Transaction) -> None:
            txn.put(paid, item, 1)

        await app.transactional(book, key=item if key else None)()

    work = in_attempts(app, pay, "a", "b")
    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match=refusal):
            await work()


@pytest.mark.parametrize("how", ["arguments", "together", "id", "attribute", "after a read"])
@pytest.mark.parametrize("again", LISTS)
@virtual
async def test_a_retry_starts_only_the_runs_that_are_new(again: str, how: str) -> None:
    app = App("starts")
    (mail, mails), texts = mailer(app), app.map("texts", str)

    async def send(row: str) -> None:
        if how == "id":
            await mail.options(id=row).start(row, time.time())
        elif how == "attribute":
            await mail.options(attributes={"row": row}).start("hello")
        else:
            await mail.start(await texts.get(row, row) if how == "after a read" else row)

    work = in_attempts(app, partial(for_each, send, together=how == "together"), "abc", again, "dcba")
    async with Cluster(app, nodes=1):
        await work()
        await asyncio.sleep(5)
    assert sorted(mails) == (["hello"] * 4 if how == "attribute" else [*"abcd"])


@pytest.mark.parametrize("how", ["signal", "with a start"])
@virtual
async def test_a_retry_sends_only_the_new_signals(how: str) -> None:
    app = App("signals")
    added = app.signal("added", str)

    @app.workflow
    async def cart() -> str:
        return "".join([await receive(added) for _ in range(5)])

    async def add(item: str) -> None:
        if how == "signal":
            await cart.handle("ann").signal(added, item)
        else:
            await cart.options(id="ann").with_signal(added, item).start()

    work = in_attempts(app, partial(for_each, add), "abc", "dcbae")
    async with Cluster(app, nodes=1):
        run = await cart.options(id="ann").start()
        await work()
        assert await run.result() == "abcde"


@virtual
async def test_a_new_message_leaves_later_reads_and_writes_in_the_journal() -> None:
    app = App("mixed")
    (mail, mails), counts = mailer(app), app.map("counts", int)

    async def code(rows: str) -> None:
        await for_each(mail.start, rows)
        await counts.put("runs", await counts.get("runs", 0) + 1)

    work = in_attempts(app, code, "ab", "bc", "dcba")
    async with Cluster(app, nodes=1):
        await work()
        await asyncio.sleep(5)
        assert (sorted(mails), await counts.get("runs")) == ([*"abcd"], 1)


@virtual
async def test_a_replay_completes_messages_in_their_recorded_order() -> None:
    app = App("turns")
    mail, mails = mailer(app)

    async def code(order: str) -> None:
        done: list[str] = []

        async def send(item: str) -> None:
            await asyncio.sleep(0.5 * order.index(item))
            await mail.start(item)
            done.append(item)
            await mail.start(f"{item}{len(done)}")

        await for_each(send, "abc", together=True)

    work = in_attempts(app, code, "abc", "cba")
    async with Cluster(app, nodes=1):
        await work()
        await asyncio.sleep(5)
    assert sorted(mails) == ["a", "a1", "b", "b2", "c", "c3"]


async def one_at_a_time(act: Callable[[str], Awaitable[object]], order: str, *, listed: str = "") -> None:
    """Act on each item in a task of its own. The tasks reach a semaphore in the given order."""
    semaphore = asyncio.Semaphore(1)

    async def branch(item: str) -> None:
        await asyncio.sleep(0.1 * order.index(item))
        async with semaphore:
            await act(item)

    await for_each(branch, listed or order, together=True)


@pytest.mark.parametrize("listed", ["abc", ""], ids=["the same tasks", "other tasks"])
@pytest.mark.parametrize("again", ["cba", "bca", "acb"])
@virtual
async def test_a_semaphore_does_not_stall_a_replay(again: str, listed: str) -> None:
    app = App("market")
    paid = app.map("paid", int)
    work = in_attempts(app, partial(one_at_a_time, partial(increment, paid), listed=listed), "abc", again)
    async with Cluster(app, nodes=1), asyncio.timeout(15):
        await work()
        assert [each.value async for each in paid.scan()] == [1, 1, 1]


@pytest.mark.parametrize("writes", [True, False])
@virtual
async def test_a_different_message_parks_an_unordered_replay_only_if_the_code_writes(writes: bool) -> None:
    app = App("numbered")
    mail, mails = mailer(app)
    counts = app.map("counts", int)

    async def code(order: str) -> None:
        if writes:
            await increment(counts, "begun")
        done: list[str] = []

        async def send(item: str) -> None:
            await mail.start(item)
            done.append(item)

        await one_at_a_time(send, order, listed="abc")
        await mail.start("".join(done))

    work = in_attempts(app, code, "abc", "cba")
    async with Cluster(app, nodes=1), asyncio.timeout(15):
        if writes:
            with pytest.raises(Parked, match="with other values"):
                await work()
        else:
            await work()
        await asyncio.sleep(1)
    assert sorted(mails) == ["a", "abc", "b", "c"] + ([] if writes else ["cba"])


@virtual
async def test_a_branch_gets_no_stale_read_in_a_replay_that_abandoned_the_recorded_order() -> None:
    app, seen = App("stale"), list[int]()
    numbers = app.map("numbers", int)

    async def code(order: str) -> None:
        async def act(item: str) -> None:
            if order == "ab":  # The retry has this in a cache.
                await numbers.get(item)
            await numbers.put(item, 1)
            seen.append(await numbers.get(item, 0))
            await numbers.put(f"{item} is done", 1)

        await one_at_a_time(act, order, listed="ab")

    work = in_attempts(app, code, "ab", "ba")
    async with Cluster(app, nodes=1), asyncio.timeout(15):
        await work()
    assert seen == [1] * 4


@pytest.mark.ci
@pytest.mark.parametrize("is_blocked", [False, True], ids=["slow", "blocked"])
@virtual
async def test_a_new_effect_in_a_retry_waits_for_a_busy_branch_and_logs_why(
    is_blocked: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app, attempts = App("slow"), itertools.count()
    paid = app.map("paid", int)

    async def code() -> None:
        if not next(attempts):
            await increment(paid, "a")
            raise ConnectionError("not yet")
        new = asyncio.create_task(increment(paid, "b"))
        await (asyncio.wait([new]) if is_blocked else asyncio.sleep(60))
        await increment(paid, "a")
        await new

    work = as_step(app, code)
    async with Cluster(app, nodes=1, lease_s=60), asyncio.timeout(630):
        with suppress(Parked):
            await work()
        assert [each.value async for each in paid.scan()] == ([1] if is_blocked else [1, 1])
    assert "a retry cannot do anything new" in caplog.text


@virtual
async def test_an_unfinished_critical_section_waits_for_earlier_holders_of_its_lock() -> None:
    app, delays = App("locks"), [{"a": 0, "b": 1}, {"a": 10, "b": 0}]
    paid = app.map("paid", int)

    async def code() -> None:
        delay_s = delays.pop(0)

        async def pay(item: str) -> None:
            await asyncio.sleep(delay_s[item])
            async with app.lock("books"):
                await increment(paid, item)
                if item == "b" and delays:
                    raise ConnectionError("not yet")
                await increment(paid, item)

        await for_each(pay, "ab", together=True)

    work = as_step(app, code)
    async with Cluster(app, nodes=1), asyncio.timeout(20):
        await work()
        assert [each.value async for each in paid.scan()] == [2, 2]
