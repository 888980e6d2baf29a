"""A transaction runs in a session of the application's factory, and still commits all or nothing."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as aio

from coterie import App, CoterieError, Retry
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.testing import Cluster

Urls = tuple[sa.URL, sa.URL]
ONCE = Retry(attempts=1)
on_sqlite = pytest.mark.parametrize("urls", ["sqlite+pysqlite", "sqlite+aiosqlite"], indirect=True)
on_sync_sqlite = pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)


class Base(orm.DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    name: orm.Mapped[str] = orm.mapped_column(sa.String(50), primary_key=True)
    is_deleted: orm.Mapped[bool] = orm.mapped_column(default=False)


class Declined(Exception):
    pass


class Site:
    """An application with a scoped session. `listened` is the target for its listeners."""

    def __init__(self, urls: Urls) -> None:
        self.is_async = urls[0].get_dialect().is_async
        self.outside = sa.create_engine(urls[1], poolclass=sa.NullPool)
        self.app = App("site")
        self.engine: Any
        self.scoped: Any
        if self.is_async:
            self.engine = aio.create_async_engine(urls[0])
            self.listened = orm.sessionmaker()
            factory = aio.async_sessionmaker(self.engine, sync_session_class=self.listened, info={"site": 1})
            self.scoped = aio.async_scoped_session(factory, asyncio.current_task)
        else:
            self.engine = sa.create_engine(urls[0])
            self.listened = orm.sessionmaker(self.engine, info={"site": 1})
            self.scoped = orm.scoped_session(self.listened)
        self.db: Any = self.app.sqlalchemy(self.scoped, Base.metadata)
        Base.metadata.create_all(self.outside)

    def transaction(self, function: Callable[[orm.Session], object]) -> Any:
        def plain(session: orm.Session) -> None:
            function(session)

        async def awaited(session: aio.AsyncSession) -> None:
            await session.run_sync(function)

        return self.db.transaction(awaited if self.is_async else plain)

    def task(self, function: Callable[[orm.Session], object], retry: Retry = ONCE) -> Any:
        return self.app.task(name=function.__name__, retry=retry)(self.transaction(function))

    @property
    def names(self) -> list[str]:
        with self.outside.connect() as connection:
            return sorted(connection.scalars(sa.select(Customer.name)))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Cluster]:
        try:
            async with Cluster(self.app, nodes=1, lease_s=30) as cluster:
                yield cluster
        finally:
            await self.engine.dispose() if self.is_async else self.engine.dispose()


async def test_the_factorys_options_and_listeners_apply(urls: Urls) -> None:
    site = Site(urls)
    seen: list[object] = []

    @sa.event.listens_for(site.listened, "do_orm_execute")
    def hide_deleted(state: orm.ORMExecuteState) -> None:
        state.statement = state.statement.options(orm.with_loader_criteria(Customer, ~Customer.is_deleted))

    sa.event.listen(site.listened, "before_commit", lambda session: session.add(Customer(name="audit")))
    sa.event.listen(site.listened, "after_commit", lambda _: seen.append(site.names))

    def register(session: orm.Session) -> None:
        session.add_all([Customer(name="ann"), Customer(name="bob", is_deleted=True)])
        session.commit()
        with session.begin():
            session.add(Customer(name="eve"))
        seen.extend([session.info["site"], sorted(session.scalars(sa.select(Customer.name))), site.names])

    task = site.task(register)
    async with site.running():
        await task()
    assert seen == [1, ["ann", "eve"], [], ["ann", "audit", "bob", "eve"]]


async def test_a_helpers_commit_and_close_neither_commit_nor_lose_anything(urls: Urls) -> None:
    site = Site(urls)

    def helper(session: orm.Session, name: str) -> None:
        with session:
            session.add(Customer(name=name))
            session.commit()

    def succeed(session: orm.Session) -> None:
        helper(session, "ann")
        session.add(Customer(name="bob"))
        session.close()

    def fail(session: orm.Session) -> None:
        helper(session, "eve")
        raise KeyError

    tasks = site.task(succeed), site.task(fail)
    async with site.running():
        await tasks[0]()
        with pytest.raises(CoterieError, match="KeyError"):
            await tasks[1]()
    assert site.names == ["ann", "bob"]


def roll_back(session: orm.Session) -> None:
    session.rollback()


def fail_a_flush(session: orm.Session) -> None:
    session.add(Customer(name="x", is_deleted="no boolean"))
    session.flush()


def fail_a_block(session: orm.Session) -> None:
    with session.begin():
        raise KeyError


def roll_back_the_connection(session: orm.Session) -> None:
    session.connection().rollback()


@pytest.mark.parametrize("mistake", [roll_back, fail_a_flush, fail_a_block, roll_back_the_connection])
@pytest.mark.parametrize("is_a_task", [True, False])
async def test_a_caught_error_does_not_let_a_transaction_succeed_without_its_writes(
    urls: Urls, mistake: Callable[[orm.Session], None], is_a_task: bool
) -> None:
    site = Site(urls)

    def careless(session: orm.Session) -> None:
        session.add(Customer(name="ann"))
        session.commit()
        with suppress(Exception):
            mistake(session)

    call = site.task(careless) if is_a_task else site.transaction(careless)
    async with site.running():
        with pytest.raises(InvalidArgument, match="begin_nested"):
            await call()
    assert site.names == []


@contextmanager
def rolling_back(session: orm.Session) -> Iterator[None]:
    try:
        yield
    except Exception:
        session.rollback()
        raise


async def test_a_helper_that_rolls_back_keeps_the_real_error_and_its_retries(urls: Urls) -> None:
    site = Site(urls)
    errors = [site.app.error(Declined)(), ConnectionError("the mail server is busy")]
    logged: list[str] = []

    def register(session: orm.Session) -> None:
        customer = Customer(name="ann")
        try:
            with rolling_back(session):
                session.add(customer)
                session.commit()
                session.add(Customer(name="bob"))
                raise errors.pop()
        finally:
            logged.append(customer.name)  # The commit has expired it, so this reads the row.
            logged.append(session.get_bind().name)

    task = site.task(register, Retry(base_s=0))
    async with site.running():
        with pytest.raises(Declined):
            await task()
    assert logged == ["ann", urls[0].get_backend_name()] * 2
    assert site.names == []


async def test_a_helper_that_rolls_back_after_a_failed_flush_keeps_that_error(urls: Urls) -> None:
    site = Site(urls)

    def register(session: orm.Session) -> None:
        session.execute(sa.insert(Customer).values(name="ann"))
        try:
            with rolling_back(session):
                session.add(Customer(name="ann"))
                session.commit()
        finally:
            session.get_bind(Customer)
            session.execute(sa.text("SELECT 1"))

    task = site.task(register)
    async with site.running():
        with pytest.raises(CoterieError, match="IntegrityError"):
            await task()


def add_and_commit(session: orm.Session, _held: sa.Connection) -> None:
    session.add(Customer(name="audit"))
    session.commit()


def insert(session: orm.Session, _held: sa.Connection) -> None:
    session.execute(sa.insert(Customer).values(name="audit"))
    session.commit()


def insert_on_the_connection(session: orm.Session, held: sa.Connection) -> None:
    held.execute(sa.insert(Customer).values(name="audit"))
    session.commit()


@pytest.mark.parametrize("write", [add_and_commit, insert, insert_on_the_connection])
async def test_a_commit_after_a_rollback_is_refused_and_names_the_cause(
    urls: Urls, write: Callable[[orm.Session, sa.Connection], None]
) -> None:
    site = Site(urls)
    site.app.error(Declined)

    def register(session: orm.Session) -> None:
        held = session.connection()
        try:
            raise Declined
        except Declined:
            session.rollback()
            write(session, held)
            raise

    task = site.task(register)
    async with site.running():
        with pytest.raises(InvalidArgument, match=r"after a rollback\(\) due to Declined"):
            await task()
    assert site.names == []


@pytest.mark.ci
@pytest.mark.servers("postgres")
@pytest.mark.parametrize("urls", ["postgresql+psycopg", "postgresql+asyncpg"], indirect=True)
async def test_a_helpers_own_retry_after_a_deadlock_runs_the_whole_function_again(urls: Urls) -> None:
    site = Site(urls)
    statements = ["SELECT 1", "DO $$ BEGIN RAISE deadlock_detected; END $$"]

    def register(session: orm.Session) -> None:
        session.add(Customer(name="ann"))
        session.commit()
        while True:
            with suppress(sa.exc.DBAPIError), rolling_back(session):
                session.execute(sa.text(statements[-1]))
                return
            del statements[1:]
            session.add(Customer(name="bob"))
            session.commit()

    task = site.task(register)
    async with site.running():
        await task()
    assert site.names == ["ann"]


async def test_get_bind_returns_the_engine_and_the_session_stays_in_the_transaction(urls: Urls) -> None:
    site = Site(urls)
    engine = getattr(site.engine, "sync_engine", site.engine)
    binds: list[object] = []
    sa.event.listen(site.listened, "after_begin", lambda _s, _t, open_: open_.exec_driver_sql("SELECT 1"))

    def register(session: orm.Session) -> None:
        binds.extend([session.get_bind(), session.get_bind(sa.inspect(Customer))])
        options = session.connection(execution_options={"logging_token": "acme"}).get_execution_options()
        assert options["logging_token"] == "acme"
        session.execute(sa.insert(Customer).values(name="ann"), bind_arguments={"bind": session.get_bind()})
        session.add(Customer(name="bob"))
        session.commit()
        raise KeyError

    async def ask(session: aio.AsyncSession) -> None:
        binds.append(session.get_bind())

    task = site.task(register)
    async with site.running():
        with pytest.raises(CoterieError, match="KeyError"):
            await task()
        if site.is_async:
            await site.db.transaction(ask)()
    assert binds == [engine] * (3 if site.is_async else 2)
    assert site.names == []


@pytest.mark.ci
@pytest.mark.servers("postgres")
@pytest.mark.parametrize("urls", ["postgresql+psycopg2", "postgresql+asyncpg"], indirect=True)
@pytest.mark.parametrize("caught_by", ["function", "listener"])
async def test_a_caught_error_of_postgresql_fails_the_transaction(urls: Urls, caught_by: str) -> None:
    site = Site(urls)

    def try_something(session: orm.Session) -> None:
        with suppress(sa.exc.DBAPIError):
            session.execute(sa.text("SELECT 1 / 0"))

    def register(session: orm.Session) -> None:
        session.add(Customer(name="ann"))
        session.flush()
        if caught_by == "function":
            try_something(session)

    if caught_by == "listener":
        sa.event.listen(site.listened, "before_commit", try_something)
    task = site.task(register)
    async with site.running():
        for call in (task, site.transaction(register)):
            with pytest.raises(Exception, match="aborted"):
                await call()


@pytest.mark.parametrize(
    "urls",
    ["sqlite+aiosqlite", pytest.param("postgresql+asyncpg", marks=pytest.mark.servers("postgres"))],
    indirect=True,
)
async def test_concurrent_use_of_the_session_is_refused_and_commits_nothing(urls: Urls) -> None:
    site = Site(urls)

    async def register(name: str) -> None:
        await site.scoped.execute(sa.text("SELECT 1"))
        site.scoped.add(Customer(name=name))
        await site.scoped.commit()

    @site.app.task(retry=ONCE)
    @site.db.transaction
    async def careless(session: aio.AsyncSession) -> None:
        await asyncio.gather(*map(register, "abc"))

    async with site.running():
        with pytest.raises(InvalidArgument, match="several asyncio tasks"):
            await careless()
    assert site.names == []


@on_sqlite
async def test_before_commit_sees_the_pending_objects(urls: Urls) -> None:
    site = Site(urls)
    seen: list[str] = []
    sa.event.listen(site.listened, "before_commit", lambda session: seen.extend(x.name for x in session.new))

    def register(session: orm.Session) -> None:
        session.add(Customer(name="ann"))

    task = site.task(register)
    async with site.running():
        await task()
    assert seen == site.names == ["ann"]


@on_sqlite
async def test_a_hook_cannot_fail_or_repeat_a_step_that_has_committed(urls: Urls) -> None:
    site = Site(urls)
    runs = []

    @site.app.around_attempt
    def broken(run: object) -> Iterator[None]:
        runs.append(run)
        yield
        raise KeyError

    def register(session: orm.Session) -> None:
        session.add(Customer(name="ann"))

    task = site.task(register)
    async with site.running():
        await task()
    assert (site.names, len(runs)) == (["ann"], 1)


@on_sync_sqlite
async def test_an_engine_with_other_options_is_refused(urls: Urls) -> None:
    site = Site(urls)
    site.scoped.configure(
        binds={Customer: site.engine.execution_options(schema_translate_map={None: "acme"})}
    )

    def register(session: orm.Session) -> None:
        session.add(Customer(name="ann"))

    task = site.task(register)
    async with site.running():
        with pytest.raises(InvalidArgument, match="after_begin"):
            await task()


async def test_a_savepoint_may_fail(urls: Urls) -> None:
    site = Site(urls)

    def careful(session: orm.Session) -> None:
        session.add(Customer(name="ann"))
        with suppress(sa.exc.StatementError), session.begin_nested():
            fail_a_flush(session)

    task = site.task(careful)
    async with site.running():
        await task()
    assert site.names == ["ann"]


@pytest.mark.parametrize(("event", "names"), [("before_commit", []), ("after_commit", ["ann"])])
async def test_only_a_listener_before_the_commit_can_fail_the_step(
    urls: Urls, event: str, names: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    site = Site(urls)
    calls = []

    @sa.event.listens_for(site.listened, event)
    def broken(_: orm.Session) -> None:
        calls.append(event)
        raise KeyError("the cache is down")

    def register(session: orm.Session) -> None:
        session.add(Customer(name="ann"))

    task = site.task(register)
    async with site.running():
        with suppress(CoterieError):
            await task.options(id="only").run()
        assert (await task.handle("only").status()).status == ("done" if names else "failed")
    assert (site.names, calls) == (names, [event])
    assert "the cache is down" in caplog.text


@on_sync_sqlite
async def test_listeners_can_start_tasks(urls: Urls) -> None:
    site = Site(urls)

    @site.app.task
    async def note(when: str) -> None: ...

    sa.event.listen(site.listened, "before_commit", lambda session: site.db.start(session, note, "before"))
    sa.event.listen(site.listened, "after_commit", lambda _: note.sync.start("after"))

    def nothing(session: orm.Session) -> None: ...

    task = site.task(nothing)
    async with site.running() as cluster:
        await task()
        assert sorted(each["when"] for each in await cluster.started(note)) == ["after", "before"]


@on_sqlite
async def test_a_scoped_session_is_the_steps_session(urls: Urls) -> None:
    site = Site(urls)
    scoped = site.scoped

    def plain(session: orm.Session, name: str) -> None:
        scoped.add(Customer(name=name))
        scoped.commit()
        scoped.remove()
        assert scoped() is session
        assert name == "ann"

    async def awaited(session: aio.AsyncSession, name: str) -> None:
        scoped.add(Customer(name=name))
        await asyncio.create_task(scoped.commit())
        await scoped.remove()
        assert scoped() is session
        assert name == "ann"

    task = site.app.task(retry=ONCE)(site.db.transaction(awaited if site.is_async else plain))
    async with site.running():
        await task("ann")
        with pytest.raises(CoterieError, match="AssertionError"):
            await task("bob")
    assert site.names == ["ann"]


@on_sync_sqlite
async def test_a_model_of_another_database_is_refused(urls: Urls, tmp_path: Path) -> None:
    site = Site(urls)
    other = sa.create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=sa.NullPool)
    site.scoped.configure(binds={Customer: other})

    def register(session: orm.Session) -> None:
        session.add(Customer(name="ann"))

    task = site.task(register)
    async with site.running():
        with pytest.raises(InvalidArgument, match=r"other\.db"):
            await task()


async def test_the_factory_may_be_bound_late_and_again(tmp_path: Path) -> None:
    app = App("site")
    sessions = orm.sessionmaker()
    db = app.sqlalchemy(sessions, Base.metadata)

    @app.task
    @db.transaction
    def register(session: orm.Session, name: str) -> None:
        session.add(Customer(name=name))

    with pytest.raises(InvalidConfiguration, match=r"configure\(bind=engine\)"):
        await Cluster(app, nodes=1).__aenter__()
    for name in ("ann", "bob"):
        engine = sa.create_engine(f"sqlite:///{tmp_path}/{name}.db", poolclass=sa.NullPool)
        Base.metadata.create_all(engine)
        sessions.configure(bind=engine)
        async with Cluster(app, nodes=1, lease_s=30) as cluster:
            with sessions.begin() as session:
                db.start(session, register, name)
            await cluster.run_until_idle()
        with sessions() as session:
            assert list(session.scalars(sa.select(Customer.name))) == [name]


async def test_a_core_connection_starts_a_task_only_if_it_commits(urls: Urls) -> None:
    site = Site(urls)

    @site.app.task
    async def note(how: str) -> None: ...

    async with site.running() as cluster:
        for how in ("commit", "rollback", "close"):
            if site.is_async:
                async with site.engine.connect() as connection:
                    await site.db.start(connection, note, how)
                    if how != "close":
                        await getattr(connection, how)()
            else:
                with site.engine.connect() as connection:
                    site.db.start(connection, note, how)
                    getattr(connection, how)()
        assert await cluster.started(note) == [{"how": "commit"}]


def test_a_test_that_rolls_back_leaves_nothing(urls: Urls) -> None:
    site = Site((urls[1], urls[1]))

    def register(session: orm.Session) -> None:
        session.add(Customer(name="ann"))

    transaction = site.transaction(register)
    task = site.task(register)
    with site.outside.connect() as connection:
        connection.execute(sa.delete(Customer))  # Python's sqlite3 begins only at the first write.
        site.listened.configure(bind=connection, join_transaction_mode="create_savepoint")
        with site.listened.begin() as session:
            site.db.start(session, task)
            transaction.function(session)
        assert connection.scalar(sa.text("SELECT count(*) FROM coterie_outbox")) == 1
        with pytest.raises(InvalidConfiguration, match=r"\.function\(session"):
            transaction()
    assert site.names == []


@pytest.mark.ci
def test_a_version_of_sqlalchemy_that_shares_options_between_connections_is_refused() -> None:
    program = (
        "import coterie, sqlalchemy\n"
        "sqlalchemy.__version__ = '2.0.48'\n"
        "coterie.App('shop').sqlalchemy(sqlalchemy.create_engine('sqlite:///shop.db'))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "InvalidConfiguration" in done.stderr
    assert "needs SQLAlchemy 2.1 or later, got 2.0.48" in done.stderr
