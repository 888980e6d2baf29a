"""A retry repeats neither the commits of its threads, nor the messages of its own transactions."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from core.node.postbox import Postbox
from core.sql.own_shop import QUICK, Shop, sell
from sqlalchemy.orm import Session

from coterie import receive
from coterie._core.sql.once import committing_once

SQLITE = pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)


async def test_the_messages_of_a_transaction_outside_a_step_are_sent_once(urls) -> None:
    shop, attempts, received = Shop(urls), [], []
    news, number = Postbox(shop.app, "news"), shop.app.signal("number", int)

    @shop.app.task
    async def mail(to: str) -> None:
        received.append(to)

    @shop.app.workflow
    async def first_two() -> list[int]:
        return [await receive(number), await receive(number)]

    @shop.app.task(retry=QUICK)
    async def announce() -> None:
        async with shop.session() as call:
            await call("start", mail, "ann")
            await call("rollback")
            attempts.append((await call("start", mail, "ann")).id)
            await call("start_many", mail, [("bob",), ("bob",)])
            await call("signal", first_two.handle("1"), number, 1)
            await call("add", news.letter("sale"))
            await call("commit")
        if len(attempts) == 1:
            raise OSError("after the commit")

    async with shop.running() as cluster:
        run = await first_two.options(id="1").start()
        await announce()
        async with shop.session() as call:
            await call("signal", run, number, 2)
            await call("commit")
        assert await run.result() == [1, 2]
        while shop.sql("SELECT token FROM coterie_outbox"):
            await asyncio.sleep(0.01)
        received += await news.deliver()
        await cluster.run_until_idle()
    assert sorted(received) == ["ann", "bob", "bob", "sale"]
    assert attempts[0] == attempts[1]


@SQLITE
async def test_a_unique_start_is_not_repeated_once_its_id_is_free_again(urls) -> None:
    shop, attempts, mails = Shop(urls), [], []

    @shop.app.task
    async def mail() -> None:
        mails.append(1)

    @shop.app.task(retry=QUICK)
    async def announce() -> None:
        async with shop.session() as call:
            await call("start", mail.options(id="news", unique=True))
            await call("commit")
        while not mails or shop.sql("SELECT token FROM coterie_outbox"):
            await asyncio.sleep(0.01)
        await mail.handle("news").result()
        attempts.append(1)
        if len(attempts) == 1:
            raise OSError("after the commit")

    async with shop.running():
        await announce()
    assert (len(attempts), len(mails)) == (2, 1)


@SQLITE
@pytest.mark.parametrize(
    ("counts", "expected"), [([3], 3), ([1, 1], 1), ([1, 2], 2), ([2, 1], 3), ([2, 3], 5)]
)
async def test_a_retry_repeats_only_what_several_transactions_have_sent(urls, counts, expected) -> None:
    shop, left, received = Shop(urls), list(counts), []
    news, number = Postbox(shop.app, "news"), shop.app.signal("number", int)

    @shop.app.task
    async def mail() -> None:
        received.append("mail")

    @shop.app.workflow
    async def count_signals() -> int:
        count = 0
        while await receive(number):
            count += 1
        return count

    @shop.app.task(retry=QUICK)
    def send_for_each_row() -> None:
        for _ in range(left.pop(0)):
            with Session(shop.engine) as session, session.begin():
                shop.db.start(session, mail)
                shop.db.signal(session, count_signals.handle("1"), number, 1)
                shop.db.add(session, news.letter("sale"))
        if left:
            raise OSError("after the commits")

    async with shop.running() as cluster:
        counting = await count_signals.options(id="1").start()
        await send_for_each_row()
        while shop.sql("SELECT token FROM coterie_outbox"):
            await asyncio.sleep(0.01)
        await counting.signal(number, 0)
        assert await counting.result() == expected
        assert await news.deliver() == ["sale"] * expected
        await cluster.run_until_idle()
    assert received == ["mail"] * expected


@SQLITE
async def test_a_thread_belongs_to_its_attempt_for_as_long_as_that_goes_on(urls) -> None:
    shop, attempts, may_go_on = Shop(urls), [], threading.Event()
    sale = shop.transaction(sell)
    mail = shop.app.task(name="mail")(sale)

    def sell_on_a_thread() -> None:
        inner = threading.Thread(target=sale, args=("inner",))
        inner.start()
        sale("outer")
        mail.sync.start("mail")
        inner.join()

    def serve_for_ever() -> None:
        may_go_on.wait(10)
        sale("later")
        mail.sync.start("later mail")

    @shop.app.task(retry=QUICK)
    def with_threads() -> None:
        attempts.append(threading.Thread(target=sell_on_a_thread))
        attempts[-1].start()
        attempts[-1].join()
        if len(attempts) == 1:
            server.start()
            raise OSError("after the commits")

    server = threading.Thread(target=serve_for_ever)
    async with shop.running() as cluster:
        await with_threads()
        may_go_on.set()
        await asyncio.to_thread(server.join)
        await cluster.run_until_idle()
    assert shop.sales == ["inner", "later", "later mail", "mail", "outer"]


@SQLITE
def test_the_threads_of_code_without_a_journal_commit_once_while_it_goes_on(urls) -> None:
    shop = Shop(urls)
    sale = shop.transaction(sell)
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            has_ended = threading.Event()
            with committing_once("key", "task/1"):
                pool.submit(sale, "pool").result()
                thread = threading.Thread(target=sale, args=("thread",))
                thread.start()
                thread.join()
                server = threading.Thread(target=lambda ended=has_ended: ended.wait(10) and sale("later"))
                server.start()
            has_ended.set()
            server.join()
    shop.engine.dispose()
    assert shop.sales == ["later", "later", "pool", "thread"]
