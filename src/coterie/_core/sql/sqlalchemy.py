"""Access to the application's SQL tables through SQLAlchemy, with a synchronous or asynchronous engine."""

import asyncio
import gc
import re
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import lru_cache, partial
from typing import Any, cast
from weakref import WeakKeyDictionary, WeakSet

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.schema import CreateIndex, CreateTable
lazy import aiomysql
lazy import asyncpg

from ..concurrency.hosts import connect_to_any
from ..concurrency.patches import run_in_forked_children
from ..concurrency.synchronous.forwarding import on_callers_loop
from ..errors import InvalidArgument, InvalidConfiguration
from .connector import AfterCommit, Connector, Dialect, Isolation, OwnSql, Probe, Sql, SqlResult, is_transient
from .schema import TABLES
from .sessions import Sessions, StepSession, asyncio_extension, is_same_database, note_error, step_of
from .silence import (
    CONNECT_TIMEOUT_S,
    as_coteries_work,
    is_coteries_work,
    limit_silence_of,
    with_connect_limits,
    with_handshake_timeout,
)

_TYPES: dict[str, sa.types.TypeEngine[Any]] = {
    "serial": sa.BigInteger().with_variant(sa.Integer(), Dialect.SQLITE.name.lower()),
    "integer": sa.BigInteger(),
    "name": sa.String(150),
    "text": sa.Text(),
    "bytes": sa.LargeBinary().with_variant(mysql.LONGBLOB(), "mysql", "mariadb"),
}
_OPTIONS: dict[str, Any] = {
    f"{dialect}_{option}": value
    for dialect in ("mysql", "mariadb")
    for option, value in {"engine": "InnoDB", "charset": "utf8mb4", "collate": "utf8mb4_bin"}.items()
}
"""Table options for MySQL, whose defaults may be limited to Latin-1 and compare case-insensitively."""
_AUTOCOMMITTED = ("DELETE", "UPDATE")
"""Statements that run in autocommit mode. A node that froze before `COMMIT` would hold on to their locks."""
_AFTER_COMMIT = "coterie_after_commit"
_HAS_COMMITTED = "coterie_has_committed"
_text = lru_cache(maxsize=64)(sa.text)
_ENGINES: WeakSet[sa.Engine] = WeakSet()
_WITH_CONNECT_TIMEOUT = {"aiomysql", "mysqldb", "psycopg", "psycopg2", "pymysql"}
_MYSQL_CANNOT_CONNECT = 2003
_IS_SUPPORTED = tuple(map(int, re.findall(r"\d+", sa.__version__)[:2])) >= (2, 1)
"""Whether SQLAlchemy is recent enough. An application may have installed it without Coterie's extra."""


def _adopt(engine: sa.Engine) -> None:
    """Prepare an engine for forks, errors and failovers, when it is first seen."""
    if engine not in _ENGINES:
        _ENGINES.add(engine)
        sa.event.listen(engine, "handle_error", note_error)
        if engine.driver == "aiomysql":
            sa.event.listen(engine, "handle_error", _detect_closed_socket)
        sa.event.listen(engine, "checkout", _SharedPool().on_checkout)
        sa.event.listen(engine, "do_connect", _limit_connecting)
        sa.event.listen(engine, "connect", _limit_new_connection, insert=True)


class _SharedPool:
    """Limits the silence on all connections of a pool, once Coterie has taken one. It may get any next.

    Waiting until it does would be too late, because `pool_pre_ping` comes before every event.
    """

    def __init__(self) -> None:
        self._is_used = False

    def on_checkout(self, _connection: object, entry: sa.pool.ConnectionPoolEntry, _proxy: object) -> None:
        self._is_used = self._is_used or is_coteries_work()
        if self._is_used:
            limit_silence_of(entry.driver_connection)


def _limit_connecting(
    dialect: sa.Dialect, _entry: object, _arguments: object, options: dict[str, Any]
) -> None:
    if not is_coteries_work():
        return
    if dialect.driver in _WITH_CONNECT_TIMEOUT:
        options |= with_connect_limits(options, Dialect.called(dialect.name))
    if dialect.driver == "pymysql":
        options |= with_handshake_timeout(options)
    elif dialect.driver == "aiomysql":
        options.setdefault("async_creator_fn", _connect_aiomysql)
    elif dialect.driver == "asyncpg":
        options.setdefault("timeout", CONNECT_TIMEOUT_S)
        if isinstance(options.get("host"), list) and isinstance(options.get("port"), list):
            options.setdefault("target_session_attrs", "read-write")
            options.setdefault("async_creator_fn", _connect_asyncpg)


def _limit_new_connection(_connection: object, entry: sa.pool.ConnectionPoolEntry) -> None:
    """Limit the silence before the first statements, which SQLAlchemy sends before the checkout."""
    if is_coteries_work():
        limit_silence_of(entry.driver_connection)


async def _connect_aiomysql(**options: Any) -> Any:
    """Connect, with a timeout that includes the handshake. aiomysql's `connect_timeout` covers only TCP."""
    connection = aiomysql.Connection(**options)
    try:
        async with asyncio.timeout(options["connect_timeout"]):
            await connection.ping(reconnect=True)
    except BaseException as error:
        connection.close()
        if isinstance(error, TimeoutError):
            message = f"timed out while connecting to the MySQL server on {connection.host!r}"
            raise aiomysql.OperationalError(_MYSQL_CANNOT_CONNECT, message) from error
        raise
    return connection


async def _connect_asyncpg(*arguments: object, host: list[str], port: list[int], **options: object) -> Any:
    """Connect to one of several hosts. asyncpg would spend its whole timeout on a silent first one."""

    async def connect(address: tuple[str, int]) -> Any:
        return await asyncpg.connect(*arguments, host=address[0], port=address[1], **options)

    addresses = list(zip(host, port, strict=True))
    try:
        return await connect_to_any(
            addresses, connect, close=asyncpg.Connection.terminate, is_outage=is_transient
        )
    except ExceptionGroup as group:
        raise group.exceptions[0] from group


def _drop_inherited_connections() -> None:
    """After a fork, drop the parent's connections, which all worker processes would otherwise share."""
    for engine in _ENGINES:
        gc.freeze()  # Avoid collecting the parent's garbage here: its finalizers may hang in the child.
        engine.dispose(close=False)


run_in_forked_children(_drop_inherited_connections)


def add_tables(metadata: sa.MetaData) -> list[sa.Table]:
    """Add Coterie's tables to `metadata`, in the default schema, and return them."""
    return [
        sa.Table(
            table,
            metadata,
            *(
                sa.Column(
                    name, _TYPES[tp], primary_key=not at, nullable=tp in {"text", "bytes"}, index=is_indexed
                )
                for at, (name, tp, is_indexed) in enumerate(columns)
            ),
            schema=sa.BLANK_SCHEMA,
            keep_existing=True,
            **_OPTIONS,
        )
        for table, columns in TABLES.items()
    ]


class _Connection:
    """Adapts a SQLAlchemy connection to the `Sql` protocol."""

    def __init__(self, connection: sa.Connection) -> None:
        self._connection = connection

    def execute(self, statement: str, **parameters: object) -> SqlResult:
        connection = self._connection
        dialect = self._connection.dialect
        if not connection.in_transaction():
            is_sqlite = Dialect.called(dialect.name) is Dialect.SQLITE
            autocommits = statement.startswith(_AUTOCOMMITTED) and not is_sqlite
            with _autocommit(connection) if autocommits else nullcontext(), connection.begin():
                return self.execute(statement, **parameters)
        if dialect.driver == "aiomysql":  # aiomysql 0.3 cannot send bytes when used with PyMySQL 1.2.
            for name, value in parameters.items():
                if isinstance(value, bytes):
                    statement = statement.replace(f":{name}", f"UNHEX(:{name})")
                    parameters[name] = value.hex()
        result = connection.execute(_text(statement), parameters)
        if result.returns_rows:
            return SqlResult(columns=[*result.keys()], rows=result.all(), changed=0)
        return SqlResult((), result.rowcount, ())


class _OwnConnection(_Connection):
    """Implements `OwnSql`."""

    def __init__(self, connection: sa.Connection, sessions: Sessions) -> None:
        super().__init__(connection)
        self._sessions = sessions
        self._step: StepSession | None = None

    @contextmanager
    def atomic(self, isolation: Isolation | None = None) -> Generator[None]:
        connection = self._connection
        if isolation is not None and Dialect.called(connection.dialect.name) is not Dialect.SQLITE:
            connection.execution_options(isolation_level=isolation)
        driver: Any = connection.connection.dbapi_connection
        if isolation is None and _is_autocommit(connection.dialect, driver):
            raise InvalidConfiguration(
                "the SQLAlchemy engine is in autocommit mode, so a step would not be atomic",
                hint="give app.sqlalchemy an engine without AUTOCOMMIT",
            )
        with connection.begin():
            try:
                yield
                if self._step is not None:  # The listeners of the session must see the commit.
                    self._step.commit()
            finally:
                if self._step is not None:
                    self._step.end()
                    self._step = None

    def call(
        self,
        function: Callable[..., Any],
        args: Sequence[object],
        kwargs: dict[str, object],
        probe: Probe | None = None,
    ) -> Any:
        name = function.__name__
        if isinstance(self._sessions.bind(), sa.Connection):
            raise InvalidConfiguration(
                f"{name} must commit, but the session factory is bound to a connection",
                hint=f"in a test that rolls back, call {name}.function(session, ...)",
            )
        driver: Any = self._connection.connection.dbapi_connection
        if probe is not None:
            sa.event.listen(self._connection, "after_cursor_execute", partial(_show_statement, probe))
            _ProbedConnection.watch(self._connection, probe)
        step = self._step = StepSession(self._sessions, self._connection, name)
        result = function(step.given, *args, **kwargs)
        if self._sessions.is_async:
            result = driver.run_async(lambda _: result)
        step.check_open()
        return result

    def before_commit(self, action: Callable[[], None]) -> None:
        cast("StepSession", self._step).before_commit(action)

    def discard(self) -> None:
        self._connection.invalidate()


class _ProbedConnection(sa.Connection):
    """Tells a probe when a function takes the driver's connection, whose statements no event shows."""

    _probe: Probe

    @classmethod
    def watch(cls, connection: sa.Connection, probe: Probe) -> None:
        """Make `connection`, which serves only one transaction, an instance of this class."""
        # The counters of other servers cover all statements.
        if Dialect.called(connection.dialect.name) is Dialect.POSTGRESQL:
            connection.__class__ = cls
            cast("_ProbedConnection", connection)._probe = probe

    @property
    def connection(self) -> sa.PoolProxiedConnection:
        self._probe.has_written = True
        return super().connection

    @property
    def info(self) -> dict[Any, Any]:
        return super().connection.info


def _show_statement(probe: Probe, _connection: object, cursor: Any, statement: str, *rest: object) -> None:
    _values, _context, is_many = rest
    probe.add(statement, -1 if is_many else cursor.rowcount)


@contextmanager
def _autocommit(connection: sa.Connection) -> Generator[None]:
    """Put a connection in autocommit mode for a block. After an error, its pool restores the mode."""
    before = connection.get_execution_options().get("isolation_level") or connection.default_isolation_level
    connection.execution_options(isolation_level="AUTOCOMMIT")
    yield
    connection.execution_options(isolation_level=before)


def _is_autocommit(dialect: sa.Dialect, driver: Any) -> bool:
    try:
        return dialect.detect_autocommit_setting(driver)
    except NotImplementedError:
        return False


def _detect_closed_socket(context: sa.engine.ExceptionContext) -> None:
    """Treat as a lost connection the `RuntimeError` that aiomysql raises on uvloop after a disconnect."""
    error = context.original_exception
    connection = context.connection
    if isinstance(error, RuntimeError) and "the handler is closed" in str(error) and connection is not None:
        driver: Any = connection.connection.driver_connection
        driver.close()
        context.is_disconnect = True
        raise sa.exc.OperationalError(None, None, error, connection_invalidated=True)


class Alchemy(Connector):
    """The `Connector` for a database that is reached through a session factory or an engine."""

    def __init__(self, sessions: object) -> None:
        if not _IS_SUPPORTED:
            raise InvalidConfiguration(
                f"app.sqlalchemy needs SQLAlchemy 2.1 or later, got {sa.__version__}",
                hint="pip install 'coterie[sqlalchemy]'",
            )
        self._sessions = Sessions(sessions)
        self.is_async: bool = self._sessions.is_async
        self._before_commit = WeakKeyDictionary[sa.Connection, set[AfterCommit]]()
        with suppress(InvalidConfiguration):  # The factory may be bound later.
            _adopt(self._sessions.bind().engine)

    def __repr__(self) -> str:
        try:
            return f"the database {self._engine.url!r}"
        except InvalidConfiguration:
            return "the database of an unbound session factory"

    @property
    def _engine(self) -> sa.Engine:
        engine = self._sessions.bind().engine
        _adopt(engine)
        return engine

    @property
    def dialect(self) -> Dialect:
        return Dialect.called(self._engine.dialect.name)

    @property
    def pool_size(self) -> int | None:
        pool = self._engine.pool
        if isinstance(pool, sa.QueuePool) and pool.size() > 0 and self.dialect is not Dialect.SQLITE:
            return pool.size()
        return None

    @property
    def remedy(self) -> str:
        tables = add_tables(sa.MetaData())
        created: list[sa.ClauseElement] = [*map(CreateTable, tables)]
        created += (CreateIndex(index) for table in tables for index in table.indexes)
        sql = "".join(f"\n{' '.join(str(each.compile(self._engine)).split())};" for each in created)
        return f"pass your metadata to app.sqlalchemy, and run create_all or Alembic; or run this SQL:{sql}"

    def create_tables(self) -> None:
        metadata = sa.MetaData()
        add_tables(metadata)
        metadata.create_all(self._engine)

    def _check_out(self, stack: ExitStack, *, outside_pool: bool) -> sa.Connection:
        """Return a connection. If it is from a pool of its own, `stack` disposes of that."""
        engine = self._engine
        with as_coteries_work():
            if not outside_pool:
                return engine.connect()
            reserve = engine.pool.recreate()  # It has the same settings and listeners.
            stack.callback(reserve.dispose)
            return sa.Connection(engine, reserve.connect())

    def connect(self) -> AbstractContextManager[OwnSql]:
        return self._connect(outside_pool=False)

    def is_pool_exhausted(self) -> bool:
        pool = self._engine.pool
        if not isinstance(pool, sa.QueuePool) or pool._max_overflow < 0:
            return False
        return pool.checkedout() >= pool.size() + pool._max_overflow

    def connect_outside_pool(self) -> AbstractContextManager[OwnSql]:
        return self._connect(outside_pool=True)

    @contextmanager
    def _connect(self, *, outside_pool: bool) -> Generator[OwnSql]:
        with ExitStack() as stack, self._check_out(stack, outside_pool=outside_pool) as connection:
            callbacks: set[AfterCommit] = set()
            connection.info[_AFTER_COMMIT] = callbacks
            yield _OwnConnection(connection, self._sessions)
        for callback in callbacks:  # Those of a step's session. They may need a connection themselves.
            callback(None)

    def joined(self, session: Any, after_commit: AfterCommit) -> Sql:
        session = session() if hasattr(session, "session_factory") else session  # Unwrap a scoped session.
        proxied = getattr(session, "sync_session", None) or getattr(session, "sync_connection", None)
        if proxied is not None and not self.is_async:
            raise InvalidArgument(
                f"an {type(session).__name__} needs tables that were declared with an async session factory"
            )
        session = proxied or session
        if isinstance(session, sa.Connection):
            return self._joined_connection(session, after_commit)
        if not isinstance(session, Session):
            raise InvalidArgument(
                f"the first argument must be a session or a connection, got {session!r:.60}"
            )
        step = step_of(session)
        if step is not None and not step.has_committed:
            self._check_same_database(step.connection.engine)
            step.connection.info[_AFTER_COMMIT].add(after_commit)
            return _Connection(step.connection)
        self._check_same_database(session.get_bind().engine)
        if _AFTER_COMMIT not in session.info:
            sa.event.listen(session, "after_commit", _note_commit)
            sa.event.listen(session, "after_transaction_end", _after_end)
        session.info.setdefault(_AFTER_COMMIT, set()).add(after_commit)
        return _Connection(session.connection())

    def _joined_connection(self, connection: sa.Connection, after_commit: AfterCommit) -> Sql:
        """Join a connection of SQLAlchemy Core, which has an event only before its commit."""
        self._check_same_database(connection.engine)
        if not connection.in_transaction():
            connection.begin()  # As any statement would. The application commits.
        if connection not in self._before_commit:
            sa.event.listen(connection, "commit", self._call_before_commit)
        self._before_commit.setdefault(connection, set()).add(after_commit)
        return _Connection(connection)

    def _call_before_commit(self, connection: sa.Connection) -> None:
        callbacks = self._before_commit[connection]
        while callbacks:
            callbacks.pop()(_Connection(connection))

    def _check_same_database(self, engine: sa.Engine) -> None:
        if not is_same_database(engine, self._engine):
            raise InvalidArgument(
                f"the session belongs to {engine.url!r}, and not to {self!r}",
                hint="in a test, bind the application's session factory to the test database, with "
                "configure(bind=...). Declare a second database with app.sqlalchemy(..., name=...)",
            )

    def is_in_test_case(self) -> bool:
        return isinstance(self._sessions.bind(), sa.Connection)

    def listener(self) -> tuple[Sql, Any, Callable[[], None]]:
        with ExitStack() as stack:
            connection = self._check_out(stack, outside_pool=self.is_pool_exhausted())
            connection.execution_options(isolation_level="AUTOCOMMIT")
            driver = connection.connection.driver_connection
            connection.detach()
        return _Connection(connection), driver, connection.close

    def bridged[T](self, work: Callable[[], T]) -> Awaitable[T]:
        return on_callers_loop(partial(asyncio_extension().AsyncSession().run_sync, lambda _: work()))


def _note_commit(session: Session) -> None:
    session.info[_HAS_COMMITTED] = not session.in_nested_transaction()


def _after_end(session: Session, transaction: SessionTransaction) -> None:
    """Run a session's callbacks if its outermost transaction has committed.

    The connection is back in the pool by now.
    """
    if transaction.parent is not None:
        return
    callbacks = session.info[_AFTER_COMMIT]
    if not session.info.pop(_HAS_COMMITTED, False):
        callbacks.clear()
    while callbacks:
        callbacks.pop()(None)
