"""Transactions in the engine's own database, on a server that cannot prepare any."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Any, Literal, get_args
from urllib.parse import urlsplit

import asyncpg
import pytest
import pytest_asyncio
from lab import servers as lab
from lab.servers.network import Address
from lab.servers.pooler import Pooler
from money import at

from coterie import App, Transaction, step
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.effects import within_scope
from coterie._core.node.moved import Move, write_move
from coterie._core.ports.store import Fence
from coterie.errors import Fenced, InvalidConfiguration, Outcome, Unavailable
from coterie.testing import Cluster
from coterie.two_phase import Database, SqlConnection

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres"), pytest.mark.asyncio(loop_scope="module")]

app = App("shop")
sold = app.map("sold", int)
shop = Database(app, "shop")
other = Database(app, "other")
_numbers = itertools.count()


@app.transactional
async def sell(txn: Transaction, before: str = "", after: str = "") -> int:
    """Count a sale in the table and in the map."""
    tables = await shop.connection(txn)
    count = await txn.get(sold, "tea", 0) + 1
    for statement in filter(None, (before, "INSERT INTO public.sales DEFAULT VALUES", after)):
        await tables.execute(statement)
    txn.put(sold, "tea", count)
    return count


@app.transactional
async def do(txn: Transaction, body: Callable[[Transaction, SqlConnection], Awaitable[object]]) -> None:
    await body(txn, await shop.connection(txn))


@app.transactional
async def sell_in_the_table(txn: Transaction) -> None:
    await (await shop.connection(txn)).execute("INSERT INTO sales DEFAULT VALUES")


@app.workflow
async def checkout() -> int:
    return await step(sell)


@app.workflow
async def checkout_in_the_table() -> None:
    await step(sell_in_the_table)


class Shop:
    """A new database, seen from outside."""

    def __init__(self, url: str, sql: Any) -> None:
        self.url = url
        self.sql = sql

    async def counts(self) -> tuple[int, int]:
        """Return the sales in the table and in the map."""
        return await self.sql.fetchval("SELECT count(*) FROM sales"), await sold.get("tea", 0)

    async def wait_idle(self) -> None:
        """Return when no transaction has the table open."""
        while await self.sql.fetchval("SELECT count(*) FROM pg_locks WHERE relation = 'sales'::regclass"):
            await asyncio.sleep(0.01)

    def cluster(self, nodes: int = 1) -> Cluster:
        return Cluster(app, nodes=nodes, engine=self.url, lease_s=30)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server() -> AsyncIterator[str]:
    settings = {"max_prepared_transactions": "0", "wal_writer_delay": "10s"}
    async with lab.start("postgres", settings=settings) as started:
        yield started.url


async def execute(url: str, statement: str) -> None:
    connection = await asyncpg.connect(url)
    await connection.execute(statement)
    await connection.close()


@pytest_asyncio.fixture(loop_scope="module")
async def own(server: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    name = f"shop{next(_numbers)}"
    await execute(server, f"CREATE DATABASE {name}")
    sql = await asyncpg.connect(url := at(server, name))
    await sql.execute("CREATE TABLE sales (number int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    monkeypatch.setenv(shop._variable, url)
    monkeypatch.setenv(other._variable, server)
    yield Shop(url, sql)
    await sql.close()


async def test_tables_maps_and_the_record_of_a_step_are_one_transaction(own: Shop) -> None:
    async with own.cluster(), aclosing(sold.watch()) as changes:
        await own.sql.execute("CALL coterie.subscribe('', 60)")  # So that all changes are logged.
        await sold.put("coffee", 0)
        assert (await anext(changes)).key == "coffee"
        assert await checkout() == 1
        assert (await anext(changes)).key == "tea"
        together = "SELECT key FROM coterie.changes WHERE xid::xid = (SELECT xmin FROM sales)"
        kinds = {row["key"].split("/")[1] for row in await own.sql.fetch(together)}
        # The run's index entry is in "runs". It shares this commit only if the step takes under 50 ms.
        assert kinds - {"runs"} == {"map", "run"}
        await sell_in_the_table()
        await checkout_in_the_table()
        assert await own.counts() == (3, 1)


async def test_a_transaction_that_conflicts_leaves_no_row(own: Shop) -> None:
    async with own.cluster(nodes=2) as cluster:

        async def on(node: int) -> int:
            with cluster.on(cluster.nodes[node]):
                return await sell()

        assert sorted(await asyncio.gather(*(on(each % 2) for each in range(16)))) == list(range(1, 17))
        assert await own.counts() == (16, 16)


async def test_the_function_holds_no_lock_of_the_engine(own: Shop) -> None:
    attempts = 0

    async def race(txn: Transaction, tables: SqlConnection) -> None:
        nonlocal attempts
        attempts += 1
        txn.put(sold, "tea", await txn.get(sold, "tea", 0) + 1)
        await tables.execute("INSERT INTO sales DEFAULT VALUES")
        if attempts == 1:
            with within_scope(None):  # As somebody else would, meanwhile.
                await sold.put("tea", 10)

    async with own.cluster():
        await do(race)
        assert (attempts, await own.counts()) == (2, (1, 11))


async def test_a_deferred_constraint_waits_without_a_lock_of_the_engine_and_undoes_all(own: Shop) -> None:
    async with own.cluster():
        async with own.sql.transaction():
            await own.sql.execute("INSERT INTO sales VALUES (1)")
            selling = asyncio.create_task(sell("INSERT INTO sales VALUES (1)"))
            while not await own.sql.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"):
                await asyncio.sleep(0.01)
            await sold.put("tea", 7)
        with pytest.raises(asyncpg.UniqueViolationError):
            await selling
        assert await own.counts() == (1, 7)


async def test_a_fence_guards_the_table_too(own: Shop) -> None:
    def fenced(token: int) -> Awaitable[None]:
        async def body(txn: Transaction, tables: SqlConnection) -> None:
            txn.fence(Fence("till", token))
            await tables.execute("INSERT INTO sales DEFAULT VALUES")

        return do(body)

    async with own.cluster():
        await fenced(2)
        with pytest.raises(Fenced):
            await fenced(1)
        assert await own.counts() == (1, 0)


async def test_a_one_phase_commit_works_after_an_import_and_without_a_node(own: Shop) -> None:
    async with app.connect(own.url) as connection:
        await write_move(connection.runtime.ports.store, app.name, Move(1000, done=True))
    async with app.connect(own.url):
        assert [await sell(), await sell(), await own.counts()] == [1, 2, (2, 2)]


# What goes wrong on the way.

Fault = Literal["is lost", "gets no answer", "comes late", "is not heard of"]


class Wire:
    """Another address of the database. The first commit that passes it has a fault."""

    def __init__(self, url: str, fault: Fault) -> None:
        self._target = urlsplit(url)
        self._fault: Fault | None = fault
        self._tasks: list[asyncio.Task[None]] = []
        self.reached = asyncio.Event()
        self.go_on = asyncio.Event()

    @asynccontextmanager
    async def open(self, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Wire]:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._tasks.append(asyncio.create_task(self._serve(reader, writer)))

        async with await asyncio.start_server(accept, "127.0.0.1", 0) as listener:
            port = listener.sockets[0].getsockname()[1]
            monkeypatch.setenv(shop._variable, f"postgresql://postgres@127.0.0.1:{port}{self._target.path}")
            try:
                yield self
            finally:
                await cancel_and_wait(self._tasks)

    async def _serve(self, asked: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        answered, server = await asyncio.open_connection(self._target.hostname, self._target.port)

        async def answer() -> None:
            while data := await answered.read(65536):
                client.write(data)
            client.close()

        self._tasks.append(answering := asyncio.create_task(answer()))
        try:
            while data := await asked.read(65536):
                if self._fault and b"COMMIT" in data:
                    fault, self._fault = self._fault, None
                    await cancel_and_wait([answering])
                    if fault in {"gets no answer", "is not heard of"}:
                        server.write(data)
                        await answered.read(1)
                    self.reached.set()
                    if fault == "is not heard of":
                        await self.go_on.wait()
                    elif fault == "comes late":
                        client.close()
                        await self.go_on.wait()
                        server.write(data)
                        await answered.read(1)
                    return
                server.write(data)
        finally:
            client.close()
            server.close()


@pytest.mark.parametrize("fault", ["is lost", "gets no answer", "comes late"])
async def test_the_caller_gets_the_true_outcome_of_a_faulty_commit(
    own: Shop, monkeypatch: pytest.MonkeyPatch, fault: Fault
) -> None:
    async with Wire(own.url, fault).open(monkeypatch) as wire, own.cluster():
        [ended] = await asyncio.gather(sell(), return_exceptions=True)
        wire.go_on.set()
        await own.wait_idle()
        if fault == "gets no answer":
            assert (ended, await own.counts()) == (1, (1, 1))
        else:
            assert isinstance(ended, Unavailable)
            assert (ended.outcome, await own.counts()) == (Outcome.NOT_APPLIED, (0, 0))


@pytest.mark.parametrize("fault", get_args(Fault))
@pytest.mark.parametrize(("workflow", "counts"), [(checkout, (1, 1)), (checkout_in_the_table, (1, 0))])
async def test_a_step_takes_effect_once_despite_a_faulty_commit(
    own: Shop, monkeypatch: pytest.MonkeyPatch, fault: Fault, workflow: Any, counts: tuple[int, int]
) -> None:
    async with Wire(own.url, fault).open(monkeypatch) as wire, own.cluster() as cluster:
        run = await workflow.options(id="one").start()
        await wire.reached.wait()
        if fault == "is not heard of":  # It has committed, and its node dies before it knows.
            await cluster.restart(await cluster.kill(0))
        wire.go_on.set()
        await workflow.handle(run.id).result()
        await own.wait_idle()
        assert await own.counts() == counts


async def test_a_node_that_awaits_a_commit_response_blocks_no_other_transaction(
    own: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Wire(own.url, "is not heard of").open(monkeypatch) as wire, own.cluster():
        selling = asyncio.create_task(sell())
        await wire.reached.wait()
        assert await sell() == 2
        wire.go_on.set()
        assert (await selling, await own.counts()) == (1, (2, 2))


async def test_killed_connections_and_cancelled_callers_never_leave_a_partial_commit(own: Shop) -> None:
    kill = """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE datname = current_database() AND pid <> pg_backend_pid()"""
    async with own.cluster():
        done = unknown = 0
        for turn in range(40):
            selling = asyncio.create_task(sell())
            await asyncio.sleep(turn / 2000)
            await own.sql.execute(kill) if turn % 2 else selling.cancel()
            [ended] = await asyncio.gather(selling, return_exceptions=True)
            done += isinstance(ended, int)
            unknown += not isinstance(ended, int) and getattr(ended, "outcome", "") != Outcome.NOT_APPLIED
        await own.wait_idle()
        in_table, in_map = await own.counts()
        assert done <= in_table == in_map <= done + unknown


# Which database is the engine's own, and what the program may do to its connection.


async def test_a_one_phase_commit_works_with_another_user_role_and_search_path(
    own: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await own.sql.execute("""
        CREATE ROLE engine LOGIN; CREATE ROLE tenant; CREATE ROLE clerk LOGIN IN ROLE tenant;
        CREATE SCHEMA coterie AUTHORIZATION engine; GRANT INSERT ON sales TO tenant;
        CREATE FUNCTION public.nextval(regclass) RETURNS bigint LANGUAGE sql AS 'SELECT 1 / 0'
    """)
    monkeypatch.setenv(shop._variable, own.url.replace("postgres@127.0.0.1", "clerk@localhost"))
    async with Cluster(app, nodes=1, engine=own.url.replace("postgres@", "engine@"), lease_s=30):
        with pytest.raises(InvalidConfiguration, match="let clerk write in the schema coterie: GRANT"):
            await sell()
        await own.sql.execute("GRANT engine TO clerk")
        assert await sell("SET LOCAL ROLE tenant; SET LOCAL search_path = public, pg_catalog") == 1
        assert await own.counts() == (1, 1)


async def test_a_stricter_isolation_needs_two_phases(own: Shop) -> None:
    name = urlsplit(own.url).path[1:]
    await own.sql.execute(f"ALTER DATABASE {name} SET default_transaction_isolation = 'repeatable read'")
    async with own.cluster():
        with pytest.raises(InvalidConfiguration, match="READ COMMITTED, not REPEATABLE READ; or set it"):
            await sell()
        assert await sell("SET TRANSACTION ISOLATION LEVEL READ COMMITTED") == 1
        assert await own.counts() == (1, 1)


@pytest.mark.parametrize("setting", ["on", "off"])
async def test_the_commit_is_on_the_disk_even_if_it_writes_no_map(own: Shop, setting: str) -> None:
    written = []

    async def write(_: Transaction, tables: SqlConnection) -> None:
        await tables.execute(f"SET LOCAL synchronous_commit = {setting}; INSERT INTO sales DEFAULT VALUES")
        written.append(await tables.fetchval("SELECT pg_current_wal_insert_lsn()"))

    async with app.connect(own.url):
        for _ in range(5):
            await do(write)
            assert await own.sql.fetchval("SELECT pg_current_wal_flush_lsn()") >= written[-1]


async def test_a_copy_of_the_database_counts_as_another_database(
    own: Shop, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with own.cluster():
        await sell()
    await own.sql.close()
    name = urlsplit(own.url).path[1:]
    await execute(server, f"CREATE DATABASE copy TEMPLATE {name}")
    monkeypatch.setenv(shop._variable, at(server, "copy"))
    async with own.cluster():
        with pytest.raises(InvalidConfiguration, match="max_prepared_transactions is 0"):
            await sell()
        assert await sold.get("tea") == 1


async def test_only_a_second_database_that_writes_needs_two_phases(own: Shop) -> None:
    def also(statement: str) -> Awaitable[None]:
        async def body(txn: Transaction, tables: SqlConnection) -> None:
            await tables.execute("INSERT INTO sales DEFAULT VALUES")
            await (await other.connection(txn)).execute(statement)

        return do(body)

    async with own.cluster():
        await also("SELECT 1")
        with pytest.raises(InvalidConfiguration, match="max_prepared_transactions is 0"):
            await also("CREATE TABLE elsewhere ()")
        assert await own.counts() == (1, 0)


@pytest.mark.servers("pgbouncer")
async def test_the_engine_and_the_database_may_be_behind_a_pooler(
    server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await execute(server, "CREATE TABLE sales (number int)")
    async with Pooler(Address("127.0.0.1", urlsplit(server).port or 0)) as pooler:
        url = f"postgresql://postgres@{pooler.address}/coterie"
        for database in (shop, other):
            monkeypatch.setenv(database._variable, url)
        async with Cluster(app, nodes=1, engine=url, lease_s=30):
            assert [await sell(), await sell(), await checkout()] == [1, 2, 3]
