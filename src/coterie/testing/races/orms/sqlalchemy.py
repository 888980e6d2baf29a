"""The adapter for SQLAlchemy, with synchronous and async drivers.

A project may have any number of engines, so nothing is chosen in advance. The fork finds out which pool or
connection of the test a call would use, and names it by its `id()`, which is the same in both processes.
"""

import asyncio
import gc
import os
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from operator import call as call_here
from typing import Any, NamedTuple
from unittest.mock import patch
from weakref import WeakValueDictionary

from sqlalchemy import Connection, Engine, NullPool, Pool, StaticPool, event, orm
from sqlalchemy.util import concurrency

from ..connection import Cursor, RemoteDatabase, TrialConnection
from ..database import BorrowedConnection, Result, check_vendor, execute_on
from ..outcomes import Answer, NotTried
from . import BEFORE_SUCCESS, Orm
from . import sqlalchemy_internals as internals

_by_id: WeakValueDictionary[int, Pool | Connection] = WeakValueDictionary()


class _Source(NamedTuple):
    """A pool or a connection of the test."""

    cls: type[Pool | Connection]
    id: int
    vendor: str
    is_async: bool

    def find(self) -> Pool | Connection:
        if self.id not in _by_id:
            _by_id.update((id(each), each) for each in gc.get_referrers(self.cls) if type(each) is self.cls)
        if self.id not in _by_id:
            raise NotTried("it creates its own engine")
        return _by_id[self.id]


class SqlAlchemy(Orm):
    """Implements `Orm`, which documents the methods."""

    @contextmanager
    def borrow(self, source: _Source) -> Generator[BorrowedConnection]:
        check_vendor(source.vendor)
        owner = source.find()
        is_postgres = source.vendor == "postgresql"
        with ExitStack() as stack:
            run: Callable[..., Any] = call_here
            # While the test's loop stands still, none of its tasks can commit on the same connection.
            if source.is_async and not (is_postgres and concurrency.in_greenlet()):
                run = stack.enter_context(_other_loop())
                if is_postgres:
                    owner = _copy_of_pool(owner)
                    stack.callback(run, owner.dispose)
            driver = _driver_connection(owner, run, stack)
            execute = partial(run, execute_on, driver.cursor)
            if is_postgres and getattr(driver, "autocommit", False):
                execute("BEGIN")
                stack.callback(execute, "ROLLBACK")
            yield BorrowedConnection(source.vendor, execute)

    def redirect(self, database: RemoteDatabase, before_message: Callable[[str], None]) -> None:
        self._database = database
        self._shared = [internals.SharedSession(each) for each in internals.all_sessions()]
        self._unflushed = list(filter(_unflushed_in, internals.all_sessions()))
        internals.drop_pool_listeners()
        internals.intercept_binds(self._own_bind)
        patch.object(Engine, "raw_connection", lambda engine: self._connect(engine)).start()  # noqa: PLW0108
        event.listen(Engine, "before_execute", self._check_is_forwarded, named=True)
        event.listen(Engine, "before_cursor_execute", self._describe_statement, named=True)

    def run_call(self, call: Callable[[], Answer]) -> Answer:
        with ExitStack() as stack:
            for shared in self._shared:
                stack.enter_context(shared.renewed())
            BEFORE_SUCCESS.set(self._commit_shared)
            answer = call()
            if not answer.is_refusal:
                self._commit_shared()
            return answer

    def _commit_shared(self) -> None:
        """Commit as the dependency would that a test has replaced. The test itself needs no commit."""
        for shared in self._shared:
            if shared.session.in_transaction() and shared.session.is_active:
                shared.session.commit()

    def unflushed_tables(self) -> set[str]:
        changed = [each for session in internals.all_sessions() for each in _unflushed_in(session)]
        return {table.name.lower() for each in changed for table in orm.object_mapper(each).tables}

    def _open(self, engine: Engine, candidates: list[Connection]) -> None:
        """Use the first of the test's connections that belongs to `engine`, or else its pool."""
        fitting = (each for each in candidates if each.engine.pool is engine.pool and not each.closed)
        owner = next(fitting, engine.pool)
        source = _Source(type(owner), id(owner), engine.dialect.name, engine.dialect.is_async)
        self._database.open("sqlalchemy", engine.pool, source)

    def _own_bind(self, session: orm.Session, bind: Engine | Connection) -> Engine | Connection:
        """Give a session its own connection, even if the test has bound it to a transaction."""
        if session in self._unflushed:
            self._database.channel.refuse("its session has pending changes of the test; call flush() first")
        if isinstance(bind, Connection) and not isinstance(bind.connection.dbapi_connection, _Connection):
            self._open(bind.engine, [bind])
            return bind.engine
        for shared in self._shared:
            if shared.session is session:
                self._open(bind.engine, shared.connections)
        return bind

    def _connect(self, engine: Engine) -> object:
        # A scoped session has another instance on the call's thread than in the real request.
        candidates = [each for shared in self._shared for each in shared.connections]
        self._open(engine, [] if engine.dialect.is_async else candidates)
        vars(engine.dialect).update(set_isolation_level=lambda *_: None, is_disconnect=lambda *_: False)
        connection: Any = _Connection(self._database, is_async=engine.dialect.is_async)
        return NullPool(lambda: connection).connect()

    def _check_is_forwarded(self, conn: Connection, **_: object) -> _Connection:
        connection: object = conn.connection.dbapi_connection
        if not isinstance(connection, _Connection):
            self._database.channel.refuse("it uses a Connection that the test has opened, and not a Session")
        return connection

    def _describe_statement(self, conn: Connection, context: object, **_: object) -> None:
        connection = self._check_is_forwarded(conn)
        level = conn.get_execution_options().get("isolation_level") or internals.configured_isolation(
            conn.engine
        )
        if conn.dialect.name == "sqlite":
            connection.next_read_locks = internals.locks_rows(context)
        else:
            level = level or getattr(conn.dialect, "default_isolation_level", None)
        name = str(level).upper().replace("_", " ")
        connection.is_autocommit = name == "AUTOCOMMIT"
        connection.is_isolated = name in {"REPEATABLE READ", "SERIALIZABLE"}


def _unflushed_in(session: orm.Session) -> list[object]:
    return [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]


def _driver_connection(owner: Pool | Connection, run: Callable[..., Any], stack: ExitStack) -> Any:
    """Return a DB-API connection, which closing `stack` leaves as it was."""
    if isinstance(owner, StaticPool):  # Returning its only connection would roll back the test's fixtures.
        return run(lambda: owner.connection.dbapi_connection)
    if isinstance(owner, Pool):
        pooled = run(owner.connect)
        stack.callback(run, pooled.close)
        return pooled.dbapi_connection
    if not owner.in_transaction() and owner.dialect.name == "postgresql":
        stack.callback(run, owner.connection.rollback)
    return owner.connection.dbapi_connection


def _copy_of_pool(owner: Pool | Connection) -> Pool:
    """Return a pool for another event loop, which cannot use the test's connections to PostgreSQL."""
    if isinstance(owner, Connection):
        raise NotTried("its async session is in a transaction of the test; commit the test's data first")
    return owner.recreate()


@contextmanager
def _other_loop() -> Generator[Callable[..., Any]]:
    """Yield a function that runs blocking code of an async driver on an event loop in another thread."""

    def run(function: Callable[..., object], *args: object) -> object:
        return thread.submit(runner.run, concurrency.greenlet_spawn(function, *args)).result()

    thread = _other_thread(os.getpid())
    runner = asyncio.Runner()
    try:
        yield run
    finally:
        thread.submit(runner.close).result()


@cache
def _other_thread(_pid: int) -> ThreadPoolExecutor:
    """Return a thread that lasts as long as the process.

    A thread that has used greenlets takes a mutex of that library as it exits, even after `join` has
    returned. If the next trial forks at that moment, its child waits for the mutex for ever.
    """
    return ThreadPoolExecutor(1, thread_name_prefix="coterie-races")


class _Cursor(Cursor, internals.SoftClosing):
    pass


class _Connection(TrialConnection):
    """A DB-API connection."""

    notices = ()  # The dialect for psycopg2 logs them.

    def __init__(self, database: RemoteDatabase, *, is_async: bool) -> None:
        super().__init__(database)
        self._is_async = is_async

    def cursor(self, *_: object, **__: object) -> _Cursor:
        return _Cursor(self.run_statement, self, self.database.channel)

    def run_statement(self, sql: str, parameters: object) -> Result:
        if self._is_async and concurrency.in_greenlet():  # SQLAlchemy checks that an async driver awaits.
            concurrency.await_only(asyncio.sleep(0))
        return super().run_statement(sql, parameters)

    def close(self) -> None:
        pass
