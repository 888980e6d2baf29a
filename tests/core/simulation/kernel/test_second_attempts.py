"""What a second attempt finds: other orders, other holders, newer code, and things that have expired."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from types import MappingProxyType, SimpleNamespace
from typing import Any

import pytest
from payload_codecs import Encrypting
from virtual import FaultyCluster, deploy, entries, increment, until, virtual

from coterie import App, Principal, Retry, Transaction, acting_as, deadline, once, services, sleep, step
from coterie._core.kernel import NodeConfig
from coterie._core.kernel.commits import erase
from coterie._core.node import Node
from coterie._core.node.moved import Move, write_move
from coterie.actors import Actor, actor
from coterie.errors import Conflict, DeadlineExceeded, InvalidArgument, Parked, TimedOut, Unavailable
from coterie.events import Event, Topic, Tumbling, View
from coterie.events.dead_letters import DeadLetters
from coterie.replicated import AddWinsSet, EventualMap, PNCounter
from coterie.services import idempotency_key, idempotent, service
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
        await step(code, retry=Retry(base_s=4), name="code")

    return work


async def replay_letters(cluster: Cluster, topic: Topic[Any]) -> list[str]:
    """Replay all dead letters; return the errors of those that are open ten seconds later."""
    letters = DeadLetters(cluster.nodes[0].runtime, topic)
    for letter in [each async for each in letters.open()]:
        await letters.replay(letter)
    await asyncio.sleep(10)
    return [dict(each.stored.record.headers)["error"] async for each in letters.open()]


class Forgetful(Cluster):
    """Keeps replies for a minute."""

    async def _start(self, config: NodeConfig) -> Node:
        return await super()._start(dataclasses.replace(config, replies_s=60))


@virtual
async def test_a_scan_does_not_find_what_the_code_has_written_behind_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie._core.kernel.executions.steps._SCAN_ITEMS", 4)
    app, fail, seen = App("scans"), failing_once(), list[str]()
    merged = EventualMap(app, "merged", PNCounter)

    async def code() -> None:
        seen.clear()
        async for each in merged.scan():
            seen.append(each.key)
            await merged.put("a", 1)
            fail()

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        for key in "bcdefg":
            await merged.put(key, 1)
        await work()
    assert seen == list("bcdefg")


@virtual
async def test_one_removal_from_an_eventual_map_is_not_taken_for_another() -> None:
    app, fail, orders = App("roles"), failing_once(), [("ann", "bob"), ("bob", "ann")]
    roles = EventualMap(app, "roles", AddWinsSet[str])

    async def revoke() -> None:
        for who in orders.pop(0):
            await roles.update("admins", lambda admins: admins.remove(who))  # noqa: B023
            fail()

    work = as_step(app, revoke)
    async with Cluster(app, nodes=1):
        await roles.put("admins", ["ann", "bob"])
        with pytest.raises(Parked, match="with other values"):
            await work()


@pytest.mark.parametrize(
    "item",
    [lambda name: {"id": name}, lambda name: [name], lambda name: SimpleNamespace(id=name)],
    ids=["dict", "list", "row"],
)
@pytest.mark.parametrize("how", ["lambda", "partial"])
@virtual
async def test_once_gives_no_item_the_value_of_another(item: Callable[[str], Any], how: str) -> None:
    app, fail, unpaid = App("orders"), failing_once(), [item("a"), item("b")]

    async def charge(order: object) -> None:
        unpaid.remove(order)

    async def collect() -> None:
        for order in tuple(unpaid):
            await once(partial(charge, order) if how == "partial" else lambda: charge(order))  # noqa: B023
            fail()

    work = as_step(app, collect)
    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match="with other values"):
            await work()


@virtual
async def test_a_new_lambda_does_not_get_the_value_of_an_old_one() -> None:
    app, attempts = App("versions"), itertools.count()

    async def code() -> None:
        if next(attempts):
            await once(lambda: len("new"))
        await once(lambda: "old".upper())  # noqa: PLW0108
        raise Unavailable("not now")

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match="with other values"):
            await work()


@pytest.mark.parametrize("reasons", [["ab", "cd"], {"ab", "cd"}], ids=["kept", "not kept"])
@virtual
async def test_a_replayed_error_of_once_has_no_other_values(reasons: object) -> None:
    app, fail = App("errors"), failing_once()
    counts = app.map("counts", int)

    def submit() -> None:
        raise ValueError(reasons)

    async def code() -> None:
        try:
            await once(submit)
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
async def test_a_section_only_goes_on_if_no_writer_has_been_there(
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
async def test_a_task_that_a_failed_attempt_has_left_behind_is_no_other_holder() -> None:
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


@virtual
async def test_a_handler_that_becomes_a_transaction_does_not_repeat_its_effect() -> None:
    old, new = App("bank"), App("bank")
    paid, paid_now = old.map("paid", int), new.map("paid", int)
    topic, topic_now = old.topic("orders", int), Topic(new, "orders", int)

    @topic.subscribe(group="billing")
    async def bill(cents: int) -> None:
        await paid.update("ann", lambda before: before + cents, default=0)
        raise Unavailable("not now")

    @topic_now.subscribe(group="billing")
    async def bill_at_once(cents: int, txn: Transaction) -> None:
        txn.put(paid_now, "ann", await txn.get(paid_now, "ann", 0) + cents)

    async with Cluster(old, nodes=1) as cluster:
        await topic.publish(10)
        await asyncio.sleep(3)
        await deploy(cluster, new)
        await asyncio.sleep(30)
        (error,) = await replay_letters(cluster, topic_now)
        assert "takes a transaction now" in error
        assert await paid_now.get("ann") == 10


@virtual
async def test_a_call_whose_key_has_expired_is_not_sent_again() -> None:
    app, bugs = App("bank"), [KeyError("a bug")]
    paid, topic = app.map("paid", int), Topic(app, "orders", int)

    @service(app)
    class Bank:
        @idempotent
        async def pay(self, cents: int) -> None:
            await increment(paid, "ann", cents)
            if bugs:
                raise bugs[0]

    @topic.subscribe(group="billing")
    async def bill(cents: int) -> None:
        with idempotency_key("order-1"):
            await services.client(app, Bank).pay(cents)

    async with Forgetful(app, nodes=1) as cluster:
        await topic.publish(10)
        await asyncio.sleep(300)
        bugs.clear()
        (error,) = await replay_letters(cluster, topic)
        assert "has expired" in error
        assert await paid.get("ann") == 10


@virtual
async def test_a_dead_letter_keeps_its_time_offset_and_headers_and_the_result_of_a_run() -> None:
    app, bugs = App("bank"), [KeyError("a bug")]
    notes, topic = app.map("notes", str), Topic(app, "orders", int)

    @app.workflow
    async def charge() -> str:
        return "receipt"

    @topic.subscribe_events(group="billing")
    async def bill(event: Event[int]) -> None:
        await notes.put("event", f"{event.time} {event.offset} {event.headers}")
        receipt = await charge()
        if bugs:
            raise bugs[0]
        await notes.put("receipt", receipt)

    async with FaultyCluster(app) as cluster:
        await topic.publish(10)
        await asyncio.sleep(100)
        runs = [each.key for each in await entries(cluster.store, app) if "/workflow/" in each.key]
        await erase(cluster.store, runs)  # As a week later.
        bugs.clear()
        assert await replay_letters(cluster, topic) == []
        assert await notes.get("receipt") == "receipt"


@virtual
async def test_the_journal_of_an_encrypted_event_is_encrypted() -> None:
    app = App("cards", payload_codec=Encrypting())
    seen, topic = app.map("seen", int), Topic(app, "orders", int)

    @service(app)
    class Vault:
        async def card(self) -> str:
            return "4111-secret"

        async def cards(self) -> AsyncIterator[str]:
            yield "4111-secret"

    @topic.subscribe(group="billing")
    async def bill(_cents: int) -> None:
        await services.client(app, Vault).card()
        assert [card async for card in services.client(app, Vault).cards()]
        await increment(seen, "cards")
        await asyncio.sleep(10)

    async with FaultyCluster(app) as cluster:
        await topic.publish(10)
        await until(lambda: seen.get("cards"))
        stored = b"".join(each.value for each in await entries(cluster.store, app))
    assert b"effect" in stored, "a page is stored"
    assert b"4111-secret" not in stored


@virtual
async def test_a_callback_of_a_view_that_exits_does_not_end_its_node() -> None:
    app, exits = App("windows"), [SystemExit()]
    topic, closed = Topic(app, "clicks", str, key=lambda page: page), app.map("closed", int)

    def close(txn: Transaction, key: str, count: int) -> None:
        if exits:
            raise exits.pop()
        txn.put(closed, key, count)

    into = app.map("counts", int)
    View(app, topic, into=into, fold=lambda count, _: count + 1, initial=0, window=Tumbling(10), then=close)
    async with Cluster(app, nodes=1):
        for _ in range(5):
            await topic.publish("home")
            await asyncio.sleep(30)
        assert not exits
        assert [each async for each in closed.scan()]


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


@pytest.mark.parametrize("what", ["principal", "header", "attribute", "class"])
@virtual
async def test_effects_that_differ_in_a_detail_are_not_taken_for_each_other(what: str) -> None:
    app, fail, orders = App("details"), failing_once(), ["ab", "ba"]
    counts, topic = app.map("counts", int), Topic(app, "events", int)

    @app.workflow
    async def child() -> None: ...

    @app.transactional
    async def book(txn: Transaction, entry: object) -> None:
        txn.put(counts, type(entry).__name__, 1)

    async def as_user(name: str) -> None:
        with acting_as(Principal("user", name)):
            await increment(counts, "times")

    effects: dict[str, Callable[[str], Awaitable[object]]] = {
        "principal": as_user,
        "header": lambda name: topic.publish(1, headers=MappingProxyType({"to": name})),
        "attribute": lambda name: child.options(attributes={"for": name}).start(),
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
async def test_a_write_after_a_passing_error_is_explained() -> None:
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
        with pytest.raises(InvalidArgument, match=r"go through \.sync"):
            asyncio.run(increment(counts, "times"))

    work = as_step(app, lambda: asyncio.to_thread(blocking))
    async with Cluster(app, nodes=1):
        await work()
        assert await counts.get("times") == 1


@pytest.mark.parametrize("wait_s", [0, 0.5])
@virtual
async def test_the_lock_of_an_earlier_attempt_is_not_taken_for_somebody_at_work(wait_s: float) -> None:
    app, attempts = App("locks"), itertools.count()
    done, lock = app.map("done", int), app.lock("work", wait_s=wait_s)

    async def code() -> None:
        with suppress(DeadlineExceeded):
            lease = await lock.acquire()
            if not next(attempts):  # As after a crash, its entry stays for a while.
                lease.end()
                lease.node_lease.detach(lease.key)
                asyncio.get_running_loop().call_later(8, lease.node_lease.delete, lease.key)
                raise ConnectionError
            await done.put("work", 1)
            await lock.release(lease)

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
        assert await done.get("work") == 1


@pytest.mark.parametrize("how", ["actor", "actor that calls", "eventual"])
@virtual
async def test_a_write_that_does_no_harm_twice_makes_earlier_reads_final(how: str) -> None:
    app, fail = App("bonus"), failing_once()
    numbers, seen = app.map("numbers", int), EventualMap(app, "seen", PNCounter)

    @service(app)
    class Marks:
        async def mark(self) -> None:
            await numbers.put("marked", 1)

    @actor(app, repeatable=True)
    class Marker(Actor[int]):
        async def mark(self) -> None:
            await (numbers.put("marked", 1) if how == "actor" else services.client(app, Marks).mark())

    async def code() -> None:
        if not await numbers.get("marked") and not (await seen.get("ann")).value:
            if how == "eventual":
                await seen.update("ann", lambda count: count.add(1), once=False)
            else:
                await services.client(app, Marker).for_key("ann").mark()
            fail()
            await numbers.put("bonus", 10)

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
        assert await numbers.get("bonus") == 10


@virtual
async def test_a_run_that_was_terminated_is_not_retried_and_a_match_validates() -> None:
    app = App("runs")
    code = app.signal("code", str, validate=lambda text: re.fullmatch(r"\d+", text))

    @app.workflow
    async def work() -> None:
        await sleep(100)

    async with Cluster(app, nodes=1):
        run = await work.start()
        await run.signal(code, "17")
        with pytest.raises(InvalidArgument, match="refuses"):
            await run.signal(code, "abc")
        await run.terminate()
        with pytest.raises(Conflict, match="would repeat its effects"):
            await run.retry()


class Order:
    def __init__(self, name: str, unpaid: list[str]) -> None:
        self._name, self._unpaid = name, unpaid

    async def charge(self) -> None:
        self._unpaid.remove(self._name)


@pytest.mark.parametrize("how", ["method", "inner function", "keyword"])
@virtual
async def test_once_knows_an_item_however_the_function_has_got_it(how: str) -> None:
    app, fail, unpaid = App("orders"), failing_once(), ["a", "b"]

    async def collect_one(order: Order) -> None:
        def inner() -> Awaitable[None]:
            return order.charge()

        functions: dict[str, Any] = {
            "method": order.charge,
            "inner function": lambda: inner(),  # noqa: PLW0108
            "keyword": lambda *, each=order: each.charge(),
        }
        await once(functions[how])

    async def collect() -> None:
        for name in tuple(unpaid):
            await collect_one(Order(name, unpaid))
            fail()

    work = as_step(app, collect)
    async with Cluster(app, nodes=1):
        with pytest.raises(Parked, match="with other values"):
            await work()


@virtual
async def test_once_may_use_the_event_the_service_a_lease_and_a_client_that_logs_in() -> None:
    app, fail, fail_too = App("shop"), failing_once(), failing_once()
    done, topic = app.map("done", int), Topic(app, "orders", int)

    @service(app)
    class Bank:
        served = 0

        async def pay(self) -> None:
            self.served += 1
            await once(lambda: self.served)
            fail()

    @topic.subscribe_events(group="billing")
    async def bill(event: Event[int]) -> None:
        client = SimpleNamespace(token="")
        async with app.lock("orders") as lease:
            await once(lambda: setattr(client, "token", "new"))
            await once(lambda: f"{event.value} {lease.token} {client.token}")
            await services.client(app, Bank).pay()
            fail_too()
        await done.put("attempts", event.attempt)

    async with Cluster(app, nodes=1):
        await topic.publish(10)
        await asyncio.sleep(10)
        assert await done.get("attempts") == 3


@virtual
async def test_a_replayed_error_of_once_keeps_its_members_its_cause_and_its_file() -> None:
    app, fail, seen = App("errors"), failing_once(), list[object]()
    counts = app.map("counts", int)

    async def read() -> None:
        raise FileNotFoundError(2, "no such file", "notes") from KeyError("why")

    async def read_all() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(read())

    async def code() -> None:
        try:
            await once(read_all)
        except* FileNotFoundError as group:
            error: Any = group.exceptions[0]
            seen.append((error.filename, repr(error.__cause__)))
        await increment(counts, "errors")
        fail()

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
    assert seen == [("notes", "KeyError('why')")] * 2


@pytest.mark.slow
@pytest.mark.parametrize("sides", [("write", "read"), ("read", "write")])
@virtual
async def test_the_replay_of_an_earlier_section_is_no_other_holder(sides: tuple[str, str]) -> None:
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
async def test_a_recorded_timeout_is_not_waited_out() -> None:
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


@virtual
async def test_many_failing_calls_do_not_cost_a_healthy_one_its_claim() -> None:
    app = App("bank")

    @service(app)
    class Bank:
        @idempotent
        async def pay(self, seconds: float) -> None:
            if not seconds:
                raise ConnectionError("the bank is closed")
            await asyncio.sleep(seconds)

    async def pay(key: int, seconds: float) -> None:
        with idempotency_key(str(key)):
            await services.client(app, Bank).pay(seconds)

    async with FaultyCluster(app) as cluster:
        cluster.fault = lambda _: ("slow", 0.02)
        ends = await asyncio.gather(
            pay(0, 4), *(pay(key, 0) for key in range(1, 100)), return_exceptions=True
        )
        assert ends[0] is None
