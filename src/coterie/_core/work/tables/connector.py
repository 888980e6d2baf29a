"""What Coterie needs of a library that speaks SQL, and what it makes of that library's errors.

All of it is written once, as blocking code. An asynchronous library runs that code in a greenlet.
"""

from __future__ import annotations

import enum
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Literal, NamedTuple, Protocol, TypeAlias, TypeVar

from ...errors import InvalidConfiguration, Outcome, Unavailable

__all__ = ["Connector", "Dialect", "Isolation", "OwnSql", "Sql", "SqlResult", "Trouble", "trouble_of"]

T = TypeVar("T")

Isolation: TypeAlias = Literal["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]


class Dialect(enum.Enum):
    """The kind of a database. `MYSQL` stands for MariaDB as well."""

    POSTGRESQL = enum.auto()
    MYSQL = enum.auto()
    SQLITE = enum.auto()

    @classmethod
    def called(cls, name: str) -> Dialect:
        """Return the dialect that SQLAlchemy or Django has this name for."""
        if (found := cls.__members__.get(name.upper().replace("MARIADB", "MYSQL"))) is None:
            raise InvalidConfiguration(f"own tables can be in PostgreSQL, MySQL or SQLite, and not in {name}")
        return found


class SqlResult(NamedTuple):
    """What a statement has returned."""

    rows: Sequence[Sequence[Any]]
    changed: int
    columns: Sequence[str]


class Sql(Protocol):
    """A connection."""

    def execute(self, statement: str, **parameters: object) -> SqlResult:
        """Run a statement with parameters such as `:name`. Outside of a transaction, it commits at once."""
        ...


class OwnSql(Sql, Protocol):
    """A connection that Coterie has opened."""

    def atomic(self, isolation: Isolation | None = None) -> AbstractContextManager[object]:
        """Return a transaction, which commits unless the `with` raises."""
        ...

    def call(self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Call the program's function within the transaction, and send what it has left unsent."""
        ...

    def discard(self) -> None:
        """Close the connection, and keep any pool from handing it out again."""
        ...


class Connector(ABC):
    """One database, through one library."""

    dialect: Dialect
    is_async: bool = False
    takes_session: bool = True
    """Whether the first parameter of a step is for the library's session."""

    @property
    @abstractmethod
    def remedy(self) -> str:
        """How to create Coterie's tables."""

    @abstractmethod
    def create_tables(self) -> None:
        """Create Coterie's tables unless they exist. Only the simulator does, in a database of its own."""

    @abstractmethod
    def connect(self) -> AbstractContextManager[OwnSql]:
        """Return a connection for the running thread."""

    @abstractmethod
    def joined(self, session: Any, after_commit: Callable[[], None]) -> Sql:
        """Return the connection of the program's `session`, and call `after_commit` when that has committed.

        Raises `InvalidArgument` if it belongs to another database.
        """

    @abstractmethod
    def listener(self, statement: str) -> tuple[Any, Callable[[], None]]:
        """Open a connection outside of any pool, and commit a statement on it.

        Return the object that the driver has for it, and what closes it.
        """

    def bridged(self, work: Callable[[], T]) -> Awaitable[T]:
        """Run blocking code without a thread, if `is_async`."""
        raise NotImplementedError

    def is_in_transaction(self) -> bool:
        """Return whether the running thread has an open transaction. Most libraries cannot tell."""
        return False

    @contextmanager
    def connected(self) -> Generator[OwnSql, None, None]:
        """Do as `connect`, but raise `Unavailable` if the database is away, or says to try again."""
        with ExitStack() as stack:
            try:
                sql = stack.enter_context(self.connect())
            except InvalidConfiguration:
                raise
            except Exception as error:
                raise _away(error, Outcome.NOT_APPLIED) from error
            try:
                yield sql
            except Exception as error:
                if (trouble := trouble_of(error)) is Trouble.AWAY:
                    sql.discard()  # After a failover it may still answer, but only as a read-only replica.
                if trouble in {Trouble.AWAY, Trouble.CONTENTION}:
                    raise _away(error, Outcome.UNKNOWN) from error
                raise

    @contextmanager
    def needing_tables(self) -> Generator[None, None, None]:
        """Within the `with`, a missing table is one of Coterie's: say how to create it."""
        try:
            yield
        except Exception as error:
            if trouble_of(error) is Trouble.NO_TABLE:
                raise InvalidConfiguration("the database lacks Coterie's tables", hint=self.remedy) from error
            raise


def _away(error: Exception, outcome: Outcome) -> Unavailable:
    reason = str(error).partition("\n")[0]  # The rest may quote the statement with its values.
    return Unavailable(f"the database cannot be used now: {reason}", outcome=outcome)


class Trouble(enum.Enum):
    """What an error of a driver means."""

    AWAY = enum.auto()
    CONTENTION = enum.auto()
    """A deadlock, or a transaction that could not be serialized. It has been rolled back."""
    NO_TABLE = enum.auto()


_BY_CODE: dict[object, Trouble] = {
    **dict.fromkeys(("40001", "40P01", 1205, 1213, 1020, "SQLITE_BUSY"), Trouble.CONTENTION),
    **dict.fromkeys(("25006", "25P03", "53300", "57P01", "57P02", "57P03"), Trouble.AWAY),
    **dict.fromkeys((1053, 1290, 1836, 1927, 2002, 2003, 2006, 2013, 2055, 4031), Trouble.AWAY),
    **dict.fromkeys(("42P01", 1146), Trouble.NO_TABLE),
}
"""The SQLSTATEs of PostgreSQL, the numbers of MySQL and the names of SQLite."""
_DRIVERS = ("psycopg", "asyncpg", "pg8000", "pymysql", "MySQLdb", "mysql", "mariadb", "asyncmy", "sqlite3")


def trouble_of(raised: BaseException) -> Trouble | None:
    """Return what an error means, if the library says that its cause is one of a driver."""
    for error in _causes(raised):
        if getattr(error, "connection_invalidated", False):
            return Trouble.AWAY
        if type(error).__module__.startswith(_DRIVERS):
            return _trouble_of_driver(error)
    return None


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error, and its causes as long as it is a library's. The program's own errors stand."""
    while error is not None:
        yield error
        is_wrapper = type(error).__module__.startswith(("sqlalchemy.", "django."))
        error = error.__cause__ if is_wrapper else None


def _trouble_of_driver(error: BaseException) -> Trouble | None:
    if name := getattr(error, "sqlite_errorname", None):
        return Trouble.NO_TABLE if "no such table" in str(error) else _BY_CODE.get(name[: len("SQLITE_BUSY")])
    if error.args and type(error.args[0]) is int and error.args[0]:
        return _BY_CODE.get(error.args[0])
    if state := getattr(error, "sqlstate", None) or getattr(error, "pgcode", None):
        return Trouble.AWAY if state.startswith("08") and state != "08P01" else _BY_CODE.get(state)
    return Trouble.AWAY if type(error).__name__ in {"OperationalError", "InterfaceError"} else None
