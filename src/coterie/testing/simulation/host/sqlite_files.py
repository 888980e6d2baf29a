"""The SQLite files of one simulation. All hosts share them, and the program's real files are untouched.

They are real files in a folder of their own, so locks and journals behave as they always do. SQLite itself
never waits: a thread that meets a lock sleeps in virtual time, and tries again.
"""

import itertools
import os
import shutil
import sqlite3
import tempfile
import weakref
from _thread import get_ident
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self
from urllib.parse import parse_qs, unquote, urlsplit

from coterie._core.kernel.settings.config import DEFAULT_URL

from ..errors import own_place, refuse
from ..loop.threads import running_thread
from ..network.loop import SimulationLoop
from .environment import Environment
from .patches import Patches, current_environment, outside
from .process import Process
from .sqlite_functions import make_repeatable

if TYPE_CHECKING:
    from _typeshed import StrOrBytesPath


class _Touched(NamedTuple):
    """The tables that a statement reads or writes (`used`), and the subset that it writes."""

    used: frozenset[str]
    written: frozenset[str]


_NOTHING = _Touched(frozenset(), frozenset())

_DEFAULT = "simulated.sqlite3"
URL = f"{urlsplit(DEFAULT_URL).scheme}:///{_DEFAULT}"
"""The URL of the default simulated database. Other files start as its copy, unless they have a template."""
_PARAMETERS = (
    "timeout",
    "detect_types",
    "isolation_level",
    "check_same_thread",
    "factory",
    "cached_statements",
)
_WRITES = frozenset({sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE})
_RETRY_S = (0.001, 0.002, 0.005, 0.01, 0.015, 0.02, 0.025, 0.025, 0.025, 0.05, 0.05)
"""The pauses of SQLite's own busy handler. All later ones take 0.1 s."""

_Connection = sqlite3.Connection
_Cursor = sqlite3.Cursor
_files_by_loop: dict[object, SqliteFiles] = {}


def patch(patches: Patches, *, always: bool = False) -> None:
    """Redirect `sqlite3` to the simulation's files. With `always`, other code gets in-memory databases."""

    def connect(
        original: Callable[..., object], database: StrOrBytesPath, *args: object, **options: object
    ) -> object:
        options.update(zip((*_PARAMETERS, "uri"), args, strict=False))
        here = current_environment()
        name = _name_of(os.fsdecode(database), options)
        if here is not None:
            return _files_by_loop[here.loop].connect(here, name, database, options)
        if name is None or not always:
            return original(database, **options)
        return original(f"file:{name.encode().hex()}?mode=memory&cache=shared", **options | {"uri": True})

    patches.replace(sqlite3, "connect", lambda original: partial(connect, original))
    patches.simulate_class(
        sqlite3,
        "Connection",
        lambda _, *args, **more: connect(_Connection, *args, **more),
        _Connection,
        always=always,
    )


def _name_of(database: str, options: dict[str, object]) -> str | None:
    """Return the path of a connection's database, or None if it is in memory, temporary or immutable."""
    query: dict[str, list[str]] = {}
    if database.startswith("file:") and options.get("uri"):
        uri = urlsplit(database)
        database = unquote(uri.path)
        query = parse_qs(uri.query)
    if database in {"", ":memory:"} or query.get("mode") == ["memory"] or query.get("immutable") == ["1"]:
        return None
    return _DEFAULT if database.endswith(_DEFAULT) else os.path.abspath(database)  # noqa: PTH100 - not on disk


def _folders() -> Path:
    return Path("/dev/shm" if os.access("/dev/shm", os.W_OK) else tempfile.gettempdir())  # noqa: S108 - by mkdtemp


def remove_folders(group: int) -> None:
    """Delete the temporary SQLite folders that the killed simulations of a process group left behind."""
    for folder in _folders().glob(f"coterie-sqlite-{group}-*"):
        shutil.rmtree(folder, ignore_errors=True)


class SqliteFiles:
    """The temporary SQLite files of one simulation, by the paths under which the program opens them."""

    def __init__(self, loop: SimulationLoop) -> None:
        self.template: Mapping[str, bytes] = {}
        """The initial contents of the database files, by path."""
        self.changes: int = 0
        """How many commits have changed something."""
        self.on_statement: Callable[[str, frozenset[str], str, str], None] = lambda *_: None
        """Called after a statement, with the host, the tables, the SQL and the calling source line."""
        self.around_commit: Callable[[str, str, bool], AbstractContextManager[None]]
        self.around_commit = lambda *_: nullcontext()
        """Wraps each commit. Takes the host, the changed tables, and whether the commit is already done."""
        self.touched: dict[str, _Touched] = {}
        """The tables of each statement, by its SQL. SQLite reports them only while it prepares one."""
        self._loop = loop
        self._folder: Path | None = None
        self._paths: dict[str, Path] = {}
        self._numbers = itertools.count(1)
        self._open: weakref.WeakValueDictionary[int, _SimulatedConnection] = weakref.WeakValueDictionary()
        _files_by_loop[loop] = self

    def connect(
        self, here: Environment, name: str | None, given: StrOrBytesPath, options: dict[str, Any]
    ) -> Any:
        """Connect to the simulated file `name`. If `name` is None, pass `given` to SQLite unchanged."""
        factory = options.pop("factory", _Connection)
        timeout_s = options.pop("timeout", 5.0)
        if name is None:
            with outside():
                connection = factory(given, **options)
        else:
            only_thread = get_ident() if options.pop("check_same_thread", True) else None
            session = _Session(self, here, next(self._numbers), timeout_s, only_thread)
            options |= {"timeout": 0, "check_same_thread": False}
            kind = _mixed(_SimulatedConnection, factory)
            connection = self._open[session.number] = kind.__new__(kind)
            connection.session = session  # The program's own `__init__` may run statements.
            connection.__init__(self._path(name), **options)
            connection.set_authorizer(session.authorize)
        make_repeatable(connection, here)
        return connection

    def _path(self, name: str) -> Path:
        if name not in self._paths:
            with outside():
                prefix = f"coterie-sqlite-{os.getpgrp()}-{os.getpid()}-"
                self._folder = self._folder or Path(tempfile.mkdtemp(prefix=prefix, dir=_folders()))
                content = self.template.get(name) or self._content(_DEFAULT)
                self._paths[name] = self._folder / str(len(self._paths))
                self._paths[name].write_bytes(content)
        return self._paths[name]

    def _content(self, name: str) -> bytes:
        if name not in self._paths:
            return self.template.get(name, b"")
        connection = _Connection(self._paths[name], timeout=0)
        try:
            if connection.execute("PRAGMA page_count").fetchone()[0]:
                return connection.serialize()
            return b""
        finally:
            connection.close()

    def reset_default(self) -> None:
        """Begin a new, empty default database. The files that were copied from the old one stay."""
        if _DEFAULT in self._paths:
            self._close(lambda _: True)
            with outside():
                self._paths[_DEFAULT].write_bytes(b"")

    def contents(self) -> dict[str, bytes]:
        """Close all connections and return each file's committed bytes, as a template for later runs."""
        self._close(lambda _: True)
        return {name: self._content(name) for name in self._paths}

    def close_dead(self) -> bool:
        """Close the connections of ended processes, rolling them back. Return whether there were any."""
        running = self._loop.environment
        return self._close(lambda here: isinstance(here, Process) and not here.alive and here is not running)

    def _close(self, whose: Callable[[Environment], bool]) -> bool:
        numbers = [number for number, connection in self._open.items() if whose(connection.session.here)]
        for number in numbers:
            _Connection.close(self._open.pop(number))
        return bool(numbers)

    def close(self) -> None:
        """Remove the files."""
        self._close(lambda _: True)
        _files_by_loop.pop(self._loop, None)
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)


class _Session:
    """The simulator's state for one SQLite connection.

    It has no reference to the connection, so that a connection that the program drops is closed at once.
    """

    def __init__(
        self, files: SqliteFiles, here: Environment, number: int, timeout_s: float, only_thread: int | None
    ) -> None:
        self.here = here
        self.number = number
        self._files = files
        self._timeout_s = timeout_s
        self._only_thread = only_thread
        self._sql = ""
        self._used: frozenset[str] = frozenset()
        """The tables of the open transaction."""
        self._written: frozenset[str] = frozenset()

    def authorize(self, action: int, first: str | None, second: str | None, *_: object) -> int:
        """SQLite's authorizer callback: record the tables used, deny ATTACH, and capture `busy_timeout`."""
        if action == sqlite3.SQLITE_ATTACH and first not in {"", ":memory:"}:
            refuse("ATTACH or VACUUM INTO with a file", "open a connection for each file")
            return sqlite3.SQLITE_DENY
        if action == sqlite3.SQLITE_PRAGMA and second and str(first).lower() == "busy_timeout":
            self._timeout_s = float(second) / 1000
            return sqlite3.SQLITE_IGNORE
        if first and (action in _WRITES or action == sqlite3.SQLITE_READ):
            used, written = self._files.touched.get(self._sql, _NOTHING)
            if action in _WRITES:
                written |= {first}
            self._files.touched[self._sql] = _Touched(used | {first}, written)
        return sqlite3.SQLITE_OK

    def run[T](
        self, connection: sqlite3.Connection, sql: str, act: Callable[[], T], values: object = ()
    ) -> T:
        """Execute the statement `sql` by calling `act`, with simulated latency and lock waits."""
        if self._only_thread not in {None, get_ident()}:
            raise sqlite3.ProgrammingError(
                "SQLite objects created in a thread can only be used in that thread"
            )
        verb = sql.lstrip()[:8].upper()
        is_commit = verb.startswith(("COMMIT", "END"))
        is_rollback = verb == "ROLLBACK" and " TO " not in sql.upper()
        self._add_latency(verb)
        changes = connection.total_changes
        try:
            with self._committing(self._written if is_commit else frozenset(), is_done=False):
                result = self._when_unlocked(sql, act, may_wait=is_commit or not self._used)
                used, written = self._record(sql, values)
                if is_commit and self._written:
                    self._files.changes += 1
        except sqlite3.Error as error:
            self._record(sql, values, f": {error}")
            raise
        finally:
            if not connection.in_transaction:
                self._used = self._written = frozenset()
        if is_commit or is_rollback:
            self._used = self._written = frozenset()
        elif connection.in_transaction:
            self._used = self._used | used
            self._written = self._written | written
        elif connection.total_changes != changes:
            with self._committing(written, is_done=True):
                self._files.changes += 1
        return result

    def _committing(self, tables: frozenset[str], *, is_done: bool) -> AbstractContextManager[None]:
        names = ", ".join(sorted(tables))
        if names:
            return self._files.around_commit(self.here.hostname, names, is_done)
        return nullcontext()

    def _add_latency(self, verb: str) -> None:
        """Sleep before a statement so that other threads can interleave, unless we hold the write lock."""
        thread = running_thread()
        if thread and not self._written and not verb.startswith(("PRAGMA", "ROLLBACK")):
            stream = self.here.fabric.tape._stream(f"sql/latency/{self.here.hostname}")
            thread.wait(stream.spread(0.005, 0.3, calm=0.005) if stream.chance(0.1) else 0.0002)

    def _when_unlocked[T](self, sql: str, act: Callable[[], T], *, may_wait: bool) -> T:
        """Call `act`, and retry in virtual time while the database is locked, if `may_wait`.

        A transaction that has read must not wait to write, since two such transactions would deadlock.
        """
        pauses = itertools.chain(_RETRY_S, itertools.repeat(0.1))
        left_s = self._timeout_s if may_wait else 0.0
        while True:
            self._sql = sql
            try:
                return act()
            except sqlite3.OperationalError as error:
                if getattr(error, "sqlite_errorcode", 0) & 0xFF != sqlite3.SQLITE_BUSY:
                    raise
                if self._files.close_dead():
                    continue
                if left_s <= 0:
                    raise
            thread = running_thread()
            if thread is None:
                raise refuse("waiting for a lock of SQLite on the event loop", "use a thread, or aiosqlite")
            pause_s = min(next(pauses), left_s)
            thread.wait(pause_s)
            left_s -= pause_s

    def _record(self, sql: str, values: object, failure: str = "") -> _Touched:
        touched = self._files.touched.get(sql, _NOTHING)
        tables = touched.used or self._written
        if tables:
            given = f" with {values!r:.200}" if values else ""
            text = f"[{self.number}] {' '.join(sql[:1000].split())}{given}{failure}"
            self._files.on_statement(self.here.hostname, tables, text, own_place())
        return touched


class _SimulatedConnection(_Connection):
    """A SQLite connection whose statements are delayed, retried and recorded by a `_Session`."""

    session: _Session

    def cursor(self, factory: Any = _Cursor) -> Any:
        return super().cursor(_mixed(_SimulatedCursor, factory))

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Any:
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str, /) -> Any:
        return self.cursor().executescript(script)

    def commit(self) -> None:
        if self.in_transaction:
            self.session.run(self, "COMMIT", super().commit)

    def rollback(self) -> None:
        if self.in_transaction:
            self.session.run(self, "ROLLBACK", super().rollback)

    def __exit__(self, kind: object, *_: object) -> Any:
        try:
            if kind is None:
                self.commit()
            else:
                self.rollback()
        except sqlite3.Error:
            self.rollback()
            raise


class _SimulatedCursor(_Cursor):
    """A cursor that fetches all rows at once. It holds no read lock, and only `execute` can block."""

    _rows: Iterator[object] = iter(())

    def _run(self, sql: str, act: Callable[[], object], values: object = ()) -> Self:
        def fetch() -> list[object]:
            act()
            return _Cursor.fetchall(self)

        connection: Any = self.connection
        self._rows = iter(connection.session.run(connection, sql, fetch, values))
        return self

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        return self._run(sql, partial(_Cursor.execute, self, sql, parameters), parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Self:
        rows = list(parameters)
        return self._run(sql, partial(_Cursor.executemany, self, sql, rows), rows)

    def executescript(self, script: str, /) -> Self:
        def act() -> None:
            _Connection.rollback(self.connection)  # An earlier attempt may have met a lock half-way.
            _Cursor.executescript(self, script)

        self.connection.commit()
        return self._run(script, act)

    def __next__(self) -> object:
        return next(self._rows)

    def fetchone(self) -> object:
        return next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> list[object]:
        return list(itertools.islice(self._rows, self.arraysize if size is None else size))

    def fetchall(self) -> list[object]:
        return list(self._rows)


@cache
def _mixed(ours: type, theirs: type) -> Any:
    """Combine the program's connection or cursor class with the simulator's. The program's methods win."""
    if issubclass(ours, theirs):
        return ours
    return type(theirs)(theirs.__name__, (theirs, ours), {})
