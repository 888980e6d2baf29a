"""A transaction over several databases must be a whole step: a replay could not rehearse it."""

import asyncio
from typing import Any

import pytest
import pytest_asyncio
from money import Accounts

from coterie import App, Retry, Transaction, step
from coterie._core.engines.postgres.participant import PostgresParticipant
from coterie.errors import CoterieError, InvalidArgument, Unavailable
from coterie.events import Topic
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Cluster
from coterie.two_phase import Database

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres"), pytest.mark.asyncio(loop_scope="module")]

app = App("steps")
bank = Database(app, "bank")
added = app.map("added", int)
deposits = Topic(app, "deposits", int, partitions=1)
letters = Topic(app, "letters", int, partitions=1)
REFUSAL = "part of a larger task, step or handler"
refusals: list[str] = []


async def deposit(txn: Transaction, cents: int) -> None:
    txn.put(added, "all", await txn.get(added, "all", 0) + cents)
    await (await bank.connection(txn)).execute("UPDATE account SET cents = cents + $1", cents)


add = app.transactional(deposit)
add_as_a_task = app.task(name="add")(add)


@deposits.subscribe(group="bank")
async def add_in_a_handler(cents: int, txn: Transaction) -> None:
    await deposit(txn, cents)


async def add_within(cents: int) -> None:
    await add(cents)


add_within_a_task = app.task(retry=Retry(attempts=1))(add_within)


@app.workflow
async def add_within_a_step(cents: int) -> None:
    await step(add_within, cents, retry=Retry(attempts=1))


@letters.subscribe(group="bank")
async def add_within_a_handler(cents: int) -> None:
    try:
        await add(cents)
    except InvalidArgument as error:
        refusals.append(str(error))


@service(app)
class Teller:
    @idempotent
    async def add(self, cents: int) -> None:
        await add(cents)


teller = client(app, Teller)


async def add_within_a_method(cents: int) -> None:
    with idempotency_key("once"):
        await teller.add(cents)


@pytest_asyncio.fixture(autouse=True, loop_scope="module")
async def _empty(outside: Accounts) -> None:
    await outside.connections[0].execute("UPDATE account SET cents = 0")


async def totals(outside: Accounts) -> tuple[int, int]:
    """Return what the map has, and what the bank has."""
    return await added.get("all", 0), (await outside.cents())[0]


@pytest.mark.parametrize("work", [add_within_a_task, add_within_a_step, add_within_a_method])
async def test_a_transaction_within_larger_work_is_refused(outside: Accounts, work: Any) -> None:
    async with Cluster(app, nodes=1):
        with pytest.raises(CoterieError, match=REFUSAL):
            await work(5)
        assert await totals(outside) == (0, 0)


async def test_a_transaction_within_a_larger_handler_is_refused(outside: Accounts) -> None:
    async with Cluster(app, nodes=1) as cluster:
        await letters.publish(5)
        await cluster.run_until_idle()
        assert REFUSAL in refusals.pop()
        assert await totals(outside) == (0, 0)


@pytest.fixture(params=["answers", "is away after the decision"])
def _bank(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    end = PostgresParticipant.end

    async def fail_once(*_given: Any, **_named: Any) -> None:
        monkeypatch.setattr(PostgresParticipant, "end", end)
        raise Unavailable("the bank does not answer")

    if request.param != "answers":
        monkeypatch.setattr(PostgresParticipant, "end", fail_once)


@pytest.mark.usefixtures("_bank")
async def test_a_task_that_is_one_transaction_commits_once(outside: Accounts) -> None:
    async with Cluster(app, nodes=1):
        await add_as_a_task(5)
        assert await totals(outside) == (5, 5)


@pytest.mark.usefixtures("_bank")
async def test_the_transaction_of_a_handler_commits_once_for_each_event(outside: Accounts) -> None:
    async with Cluster(app, nodes=1) as cluster:
        await asyncio.gather(*(deposits.publish(2**each) for each in range(8)))
        await cluster.run_until_idle()
        while await outside.prepared():
            await asyncio.sleep(0.01)
        assert await totals(outside) == (255, 255)
