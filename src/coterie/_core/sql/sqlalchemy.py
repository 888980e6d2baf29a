"""Access to the application's SQL tables through SQLAlchemy, with a synchronous or asynchronous engine."""

from __future__ import annotations

import gc
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from importlib import import_module
from typing import Any, NoReturn, TypeVar
from weakref import WeakSet

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.schema import CreateIndex, CreateTable

from ..concurrency.patches import run_in_forked_children
from ..errors import InvalidArgument, InvalidConfiguration
from .connector import Connector, Dialect, Isolation, OwnSql, Sql, SqlResult
from .schema import TABLES

__all__ = ["Alchemy", "add_tables"]

T = TypeVar("T")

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
_text = lru_cache(maxsize=64)(sa.text)
_ENGINES: WeakSet[sa.Engine] = WeakSet()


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


class _StepSession(Session):
    """The session passed to a step's function. Its transaction ends when the function returns or raises."""

    def commit(self) -> NoReturn:
        raise InvalidArgument(
            "a transaction of Coterie commits when its function returns",
            hint="leave out commit(); to get a generated id, call flush()",
        )

    def rollback(self) -> NoReturn:
        raise InvalidArgument(
            "a transaction of Coterie rolls back when its function raises",
            hint="to undo only a part, use `with session.begin_nested():`",
        )


class _Connection:
    """Adapts a SQLAlchemy connection to the `OwnSql` protocol."""

    def __init__(self, connection: sa.Connection, *, is_async: bool = False) -> None:
        self._connection = connection
        self._is_async = is_async

    def execute(self, statement: str, **parameters: object) -> SqlResult:
        connection = self._connection
        dialect = self._connection.dialect
        if not connection.in_transaction():
            if statement.startswith(_AUTOCOMMITTED) and Dialect.called(dialect.name) is not Dialect.SQLITE:
                connection.execution_options(isolation_level="AUTOCOMMIT")
            with connection.begin():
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

    def atomic(self, isolation: Isolation | None = None) -> sa.RootTransaction:
        connection = self._connection
        if isolation is not None and Dialect.called(connection.dialect.name) is not Dialect.SQLITE:
            connection.execution_options(isolation_level=isolation)
        driver: Any = connection.connection.dbapi_connection
        if isolation is None and _is_autocommit(connection.dialect, driver):
            raise InvalidConfiguration(
                "the engine commits each statement at once, so a step would not be atomic",
                hint="give app.sqlalchemy an engine without AUTOCOMMIT",
            )
        return connection.begin()

    def call(self, function: Callable[..., Any], args: Sequence[object], kwargs: dict[str, object]) -> Any:
        if self._is_async:
            outer = _asyncio().AsyncSession(sync_session_class=lambda **_: _StepSession(self._connection))
            session: Session = outer.sync_session
        else:
            outer = session = _StepSession(self._connection)
        with session:
            result = function(outer, *args, **kwargs)
            if self._is_async:
                driver: Any = self._connection.connection.dbapi_connection
                result = driver.run_async(lambda _: result)
            session.flush()
        return result

    def discard(self) -> None:
        self._connection.invalidate()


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


def _asyncio() -> Any:
    # Imported lazily because it needs greenlet, which a synchronous application may not have installed.
    return import_module("sqlalchemy.ext.asyncio")


class Alchemy(Connector):
    """The `Connector` for a database that is reached through a SQLAlchemy engine."""

    def __init__(self, engine: Any) -> None:
        self.is_async: bool = hasattr(engine, "sync_engine")
        found = engine.sync_engine if self.is_async else engine
        if not isinstance(found, sa.Engine):
            raise InvalidConfiguration(
                f"app.sqlalchemy takes an engine, not a {type(engine).__name__}",
                hint="pass what create_engine or create_async_engine has returned",
            )
        self._engine = found
        _ENGINES.add(found)
        self.dialect: Dialect = Dialect.called(found.dialect.name)
        if found.driver == "aiomysql":
            sa.event.listen(found, "handle_error", _detect_closed_socket)

    def __repr__(self) -> str:
        return f"the database {self._engine.url!r}"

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

    @contextmanager
    def connect(self) -> Generator[OwnSql, None, None]:
        with self._engine.connect() as connection:
            callbacks: set[Callable[[], None]] = set()
            connection.info[_AFTER_COMMIT] = callbacks
            yield _Connection(connection, is_async=self.is_async)
        for callback in callbacks:  # Those of a step's session. They may need a connection themselves.
            callback()

    def joined(self, session: Any, after_commit: Callable[[], None]) -> Sql:
        session = session() if hasattr(session, "session_factory") else session  # Unwrap a scoped session.
        if hasattr(session, "sync_session") and not self.is_async:
            raise InvalidArgument(
                "an AsyncSession needs the tables of an AsyncEngine: app.sqlalchemy(engine)"
            )
        session = getattr(session, "sync_session", session)
        if not isinstance(session, Session):
            raise InvalidArgument(f"the first argument must be a session, not {session!r:.60}")
        bind = session.get_bind().engine
        if bind.pool is not self._engine.pool and _location(bind.url) != _location(self._engine.url):
            raise InvalidArgument(
                f"the session belongs to {bind.url!r}, and not to {self!r}",
                hint="no commit spans two databases: declare each with app.sqlalchemy(engine, name=...)",
            )
        if isinstance(session, _StepSession):
            session.connection().info[_AFTER_COMMIT].add(after_commit)
            return _Connection(session.connection())
        if _AFTER_COMMIT not in session.info:
            sa.event.listen(session, "after_transaction_end", _after_end)
        session.info.setdefault(_AFTER_COMMIT, set()).add(after_commit)
        return _Connection(session.connection())

    def listener(self) -> tuple[Sql, Any, Callable[[], None]]:
        connection = self._engine.connect().execution_options(isolation_level="AUTOCOMMIT")
        driver = connection.connection.driver_connection
        connection.detach()
        return _Connection(connection), driver, connection.close

    def bridged(self, work: Callable[[], T]) -> Awaitable[T]:
        running: Awaitable[T] = _asyncio().AsyncSession().run_sync(lambda _: work())
        return running


def _location(url: sa.URL) -> tuple[object, ...]:
    """Return the parts of a URL that identify the database, ignoring the driver and the user."""
    return url.get_backend_name(), url.host, url.port, url.database


def _after_end(session: Session, transaction: SessionTransaction) -> None:
    """Run a session's callbacks after its outermost transaction.

    The connection is back in the pool by now.
    """
    callbacks = session.info[_AFTER_COMMIT]
    while transaction.parent is None and callbacks:
        callbacks.pop()()
