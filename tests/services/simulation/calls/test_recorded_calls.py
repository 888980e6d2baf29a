"""What a replay gets from streams, quorums, rate limits and configurations."""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from virtual import FaultyCluster, until, virtual

from coterie import App, SchedulePolicy
from coterie._core.schedules import TickRecord
from coterie.errors import RemoteError
from coterie.services import client, quorum, service

pytestmark = pytest.mark.ci


class Office(FaultyCluster):
    def __init__(self) -> None:
        app = App("office")
        self.paid = paid = app.map("paid", int)
        self.open = invoices = ["a", "b", "c"]
        self.attempts = 0
        self.function: Callable[[], Awaitable[object]]

        @service(app)
        class Books:
            async def invoices(self) -> AsyncIterator[str]:
                for each in tuple(invoices):
                    yield each

            async def count(self) -> int:
                return len(invoices)

            async def pay_each(self) -> AsyncIterator[int]:
                yield await paid.update("all", lambda n: n + 1, default=0)

            async def pay(self) -> int:
                return await paid.update("all", lambda n: n + 1, default=0)

            async def leave(self) -> None:
                sys.exit(3)

            async def leave_later(self) -> AsyncIterator[int]:
                yield 1
                sys.exit(3)

        @app.every(1e6, policy=SchedulePolicy(tries=2))
        async def job() -> None:
            self.attempts += 1
            await self.function()

        self.books, self.job = client(app, Books), job
        super().__init__(app)

    async def pay(self, invoice: str) -> None:
        await self.paid.update(invoice, lambda n: n + 1, default=0)

    def fail_once(self) -> None:
        if self.attempts == 1:
            raise ValueError("once")

    async def tick(self, function: Callable[[], Awaitable[object]]) -> TickRecord:
        """Run `function` as an execution, and return how it has ended."""

        async def ended() -> list[TickRecord]:
            return [run for run in await self.job.history() if run.ended or run.status == "parked"]

        self.function = function
        await self.job.trigger()
        await until(ended)
        return (await ended())[0]

    async def payments(self) -> dict[str, int]:
        return {item.key: item.value async for item in self.paid.scan()}


@virtual
async def test_a_stream_that_was_read_to_its_end_is_replayed() -> None:
    async with Office() as c:

        async def pay_all() -> None:
            for invoice in [each async for each in c.books.invoices()]:
                await c.pay(invoice)
                c.open[:] = ["x"]
                c.fail_once()

        assert (await c.tick(pay_all)).status == "done"
        assert await c.payments() == {"a": 1, "b": 1, "c": 1}


@pytest.mark.parametrize(("then", "paid"), [("abd", "abd"), ("bc", "a"), ("", "a")])
@virtual
async def test_an_interrupted_stream_continues_only_if_it_begins_as_before(then: str, paid: str) -> None:
    async with Office() as c:

        async def pay_each() -> None:
            async for invoice in c.books.invoices():
                await c.pay(invoice)
                c.open[:] = then
                c.fail_once()

        assert ("Diverged" in (await c.tick(pay_each)).error) == (paid == "a")
        assert await c.payments() == dict.fromkeys(paid, 1)


@virtual
async def test_the_answer_of_a_quorum_is_replayed() -> None:
    async with Office() as c:

        async def note() -> None:
            await c.pay(str(await quorum(c.books, 1, of=1).count()))
            c.open.clear()
            c.fail_once()

        assert (await c.tick(note)).status == "done"
        assert await c.payments() == {"3": 1}


@pytest.mark.parametrize("streams", [True, False])
@virtual
async def test_a_stream_or_a_quorum_writes_only_for_a_caller_that_does_not_run_again(streams: bool) -> None:
    async with Office() as c:

        async def pay() -> object:
            return [n async for n in c.books.pay_each()] if streams else await quorum(c.books, 1, of=1).pay()

        assert "may only read" in (await c.tick(pay)).error
        await pay()
        assert await c.payments() == {"all": 1}


@virtual
async def test_a_method_that_exits_fails_and_its_node_keeps_running() -> None:
    async with Office() as c:
        with pytest.raises(RemoteError, match="SystemExit"):
            await c.books.leave()
        with pytest.raises(RemoteError, match="SystemExit"):
            _ = [each async for each in c.books.leave_later()]
        assert await quorum(c.books, 1, of=1).count() == 3
