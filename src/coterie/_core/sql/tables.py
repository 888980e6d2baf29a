"""The handles through which an application uses its own SQL database with Coterie."""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import (
    Any,
    Concatenate,
    NoReturn,
    Protocol,
    get_args,
    overload,
)

from msgspec.structs import replace
lazy from sqlalchemy import Connection
lazy from sqlalchemy.ext.asyncio import AsyncConnection, async_scoped_session
lazy from sqlalchemy.orm import scoped_session

from ..concurrency.synchronous import sync_types, unwrapped
from ..errors import InvalidArgument, InvalidConfiguration
from ..kernel.declarations import Declarations, checked_name
from ..maps.staged import Destinations, Staged
from ..ports.context import bound
from ..ranges import Range, in_seconds
from ..runs.queues import run_queues_of
from ..runs.starting import Start
from ..system import SystemClock
from ..tasks.handle import DebouncedHandle, Handle, WorkflowOfHandle
from ..tasks.signals import Signal
from ..tasks.updates import message_of
from ..tasks.workflow import AnyTemplate, Starter, Workflow
from .binding import TablesBinding
from .connector import Connector, Connectors, Dialect, Isolation, Sql
from .direct_starts import DirectStarts, Insertion, can_insert
from .outbox import OutboxRow, checked_start, of_message, of_signal, of_start
from .relay import CHANNEL
from .relay_duty import RelayDuty
from .resends import Resends
from .steps import SqlStep

type _Joinable = Connection | scoped_session[Any]
type _JoinableAsync = AsyncConnection | async_scoped_session[Any]
type AnyWorkflow[**P, R] = (
    Workflow[P, R] | Starter[P, R] | sync_types.BlockingWorkflow[P, R] | sync_types.BlockingStarter[P, R]
)
type AnyHandle = Handle[Any] | sync_types.BlockingHandle[Any]

_log = logging.getLogger("coterie.tables")

_INSERT = "INSERT INTO coterie_outbox (source, token, lane, subject, body, retry_at) VALUES "
_ROW = "(:source, :token_{0}_, :lane_{0}_, :subject_{0}_, :body_{0}_, 0)"
_ROWS_PER_STATEMENT = 100
_NOTIFY = "SELECT set_config('synchronous_commit', 'off', true), pg_notify(:channel, :text)"
# A transaction that notifies holds a server-wide lock while it commits. So of those that commit at the same
# time, only one does.
_NOTIFY_IN_COMMIT = """
SELECT pg_notify(:channel, :text) WHERE pg_try_advisory_xact_lock(hashtextextended('commit ' || :channel, 7))
"""
_QUIET_S = 0.02
"""After sending a notification, a process sends no other for this long."""


class BaseTables:
    """One of the application's databases, with any SQL library. Creating it declares it in `app`."""

    def __init__(self, app: Declarations, name: str, connector: Connector) -> None:
        """Only Coterie calls this constructor."""
        self.name: str = checked_name("a database", name)
        """The name of the database in the app."""
        self._connector: Connector = connector
        self._source: str = f"{app.name}/{name}"
        """The value that marks the rows of this app and database in Coterie's tables."""
        self._app = app
        self._wakers: set[Callable[[], object]] = set()
        self._clock = SystemClock()
        self._notified_at: dict[str, float] = {}
        self._direct = DirectStarts(app, connector, self._source)
        app.declare("own tables", self, BaseTables)
        app.state(Connectors)[name] = connector

    def __repr__(self) -> str:
        return f"<tables {self.name}>"

    async def _relay(self) -> NoReturn:
        """Drain the outbox whenever this node is needed for that, until cancelled."""
        await RelayDuty(bound(TablesBinding, self._connector), self._wakers).run()

    def _transaction(
        self, function: Callable[..., object] | None, isolation: Isolation | None, idle_s: float | timedelta
    ) -> Any:
        idle_s = in_seconds(idle_s)
        if isolation not in {None, *get_args(Isolation)}:
            raise InvalidConfiguration(f"isolation must be one of {get_args(Isolation)}, got {isolation!r}")
        Range(1, 86_400).number("idle_s of a transaction", idle_s)

        def declare(function: Callable[..., object]) -> SqlStep[..., Any]:
            step = SqlStep[..., Any](
                self._app, self._source, self._connector, function, isolation=isolation, idle_s=idle_s
            )
            return self._app._presence.adopt(step)

        return declare if function is None else declare(function)

    def _start(
        self, session: object, run: object, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> Handle[Any]:
        template = self._template_of(run)
        resends = Resends()
        start = _identified(checked_start(self._app.authorizer._enforce, template, args, kwargs), resends)
        self._insert_starts(session, [start], resends)
        if start.options.debounce_s:
            return DebouncedHandle(template.workflow, start.id)
        return Handle(template.workflow, start.id)

    def _start_with_new_id(self, session: object, run: object, *args: object) -> None:
        """Like `start`, for an id that the caller has just generated, and that needs no deduplication."""
        start = checked_start(self._app.authorizer._enforce, self._template_of(run), args, {})
        self._insert_starts(session, [replace(start, is_unique=True)], Resends())

    def _start_many(self, session: object, run: object, many: Iterable[object]) -> list[Handle[Any]]:
        template = self._template_of(run)
        if template.options.id:
            raise InvalidArgument(
                "start_many does not accept an id, because it generates an id for each run",
                hint="to choose ids, call start",
            )
        starts = []
        resends = Resends()
        for args in many:  # Check all of them first, so that an error leaves no rows behind.
            if not isinstance(args, tuple):
                raise InvalidArgument(
                    f"start_many requires a tuple of arguments for each run, got {args!r:.60}",
                    hint="write [(user.id,) for user in users]",
                )
            starts.append(
                _identified(checked_start(self._app.authorizer._enforce, template, args, {}), resends)
            )
        for first in range(0, len(starts), _ROWS_PER_STATEMENT):
            self._insert_starts(session, starts[first : first + _ROWS_PER_STATEMENT], resends)
        return [Handle(template.workflow, start.id) for start in starts]

    def _template_of(self, run: object) -> AnyTemplate:
        starter = unwrapped(run)
        if isinstance(starter, Workflow):
            starter = starter.options()
        if not isinstance(starter, Starter):
            raise InvalidArgument(
                f"start requires a task or a workflow, and then its arguments, got {starter!r:.60}"
            )
        template = starter._template
        self._check_declared(template.workflow)
        queue = template.options.queue
        if queue is not None and queue.name not in run_queues_of(self._app):
            raise InvalidArgument(f"{queue!r} is not declared by the app {self._app.name!r}")
        return template

    def _check_declared(self, workflow: WorkflowOfHandle[object]) -> None:
        if workflow.presence is not self._app._presence:
            raise InvalidArgument(f"{workflow!r} is not declared by the app {self._app.name!r}")

    def _insert_starts(self, session: object, starts: Sequence[Start], resends: Resends) -> None:
        if all(can_insert(start) for start in starts) and self._insert_runs(session, starts):
            return
        rows = [of_start(self._app._payload_hook, start, resends) for start in starts]
        if all(start.is_simple for start in starts):
            self._insert(session, rows, resends)
            return
        for row in rows:  # Together they may exceed the size limit of a statement.
            self._insert(session, [row], resends)

    def _insert_runs(self, session: object, starts: Sequence[Start]) -> bool:
        """Insert runs into the engine's own table. Return False if this database is not the engine."""
        insertion = Insertion.REFUSED
        has_committed = False

        def after_commit(sql: Sql | None) -> None:
            nonlocal has_committed
            has_committed = True
            if insertion is Insertion.UNANNOUNCED and self._direct.schema:
                self._notify(self._direct.schema, "inserting", sql)

        if self._direct.may_be_possible():
            with self._connector.needing_tables():
                insertion = self._direct.insert(self._connector.joined(session, after_commit), starts)
        if has_committed:  # With autocommit, the callback has run before the outcome was known.
            after_commit(None)
        return insertion is not Insertion.REFUSED

    def _signal[A](self, session: object, run: AnyHandle, signal: Signal[A], value: A, id_: str) -> None:
        handle: Handle[Any] = unwrapped(run)
        self._check_declared(handle._workflow)
        message = message_of(signal, value, id_)
        resends = Resends()
        message = replace(
            message, id=id_ or resends.id_of(f"signal {signal.name} to {handle.path}", message.digest)
        )
        self._insert(session, [of_signal(handle, message, resends)], resends)

    def _add(self, session: object, message: Staged) -> None:
        serialized = message.serialize(self._app.authorizer._enforce)
        if self._app.state(Destinations).get(serialized.destination.address) is not serialized.destination:
            raise InvalidArgument(f"{serialized.destination!r} is not declared by the app {self._app.name!r}")
        resends = Resends()
        name = f"send to {serialized.destination.address}"
        id_ = "" if serialized.has_id else resends.id_of(name, serialized.payload)
        self._insert(session, [of_message(self._app._payload_hook, serialized, id_, resends)], resends)

    def _insert(self, session: object, rows: Sequence[OutboxRow], resends: Resends) -> None:
        values = ", ".join(_ROW.format(number) for number in range(len(rows)))
        parameters = {}
        for number, row in enumerate(rows):
            for column, value in row._asdict().items():
                parameters[f"{column}_{number}_"] = value

        def note_and_notify(sql: Sql | None) -> None:
            resends.note_commit()
            self._notify_relay(sql)

        with self._connector.needing_tables():
            sql = self._connector.joined(
                session, note_and_notify if resends.are_possible else self._notify_relay
            )
            sql.execute(_INSERT + values, source=self._source, **parameters)

    def _notify_relay(self, sql: Sql | None) -> None:
        """Wake the relay after a commit. A `NOTIFY` inside the transaction would serialize all commits."""
        wakers = tuple(self._wakers)
        for wake in wakers:
            with suppress(RuntimeError):  # The relay's event loop has closed.
                wake()
        if self._connector.dialect is Dialect.POSTGRESQL and not wakers:
            self._notify(CHANNEL, "", sql)

    def _notify(self, channel: str, text: str, committing: Sql | None) -> None:
        now = self._clock.monotonic()
        if now <= self._notified_at.get(channel, -math.inf) + _QUIET_S:
            return
        self._notified_at[channel] = now
        if committing is not None:  # The pool may have no second connection.
            committing.execute(_NOTIFY_IN_COMMIT, channel=channel, text=text)
            return
        try:
            with self._connector.connect() as sql:
                sql.execute(_NOTIFY, channel=channel, text=text)
        except Exception as error:  # noqa: BLE001 - the caller has committed, and the nodes also poll
            _log.info("the nodes could not be notified: %s", error)


def _identified(start: Start, resends: Resends) -> Start:
    """Give a start, and the signal that it sends, the ids that they would have in any other attempt."""
    if not resends.are_possible:
        return start
    name = f"start {start.workflow.name}"
    if start.options.unique or start.options.debounce_s:  # Its own id may be free again.
        return replace(start, receipt=resends.id_of(name, start.identity))
    if start.is_unique:
        id_ = resends.id_of(name, start.identity)
        return replace(start, id=id_, is_unique=False)
    if start.message is None or start.message.id:
        return start
    return replace(start, message=replace(start.message, id=resends.id_of(name, start.identity)))


class _Declaring[S](Protocol):
    def __call__[**P, R](self, function: Callable[Concatenate[S, P], R], /) -> SqlStep[P, R]: ...


class _DeclaringAsync[S](Protocol):
    def __call__[**P, R](self, function: Callable[Concatenate[S, P], Awaitable[R]], /) -> SqlStep[P, R]: ...


class Tables[S](BaseTables):
    """The application's SQL tables, for synchronous code with sessions of type `S`. See `App.sqlalchemy`."""

    @overload
    def transaction[**P, R](self, function: Callable[Concatenate[S, P], R], /) -> SqlStep[P, R]: ...
    @overload
    def transaction(
        self, *, isolation: Isolation | None = None, idle_s: float | timedelta = 30.0
    ) -> _Declaring[S]: ...
    def transaction(
        self,
        function: Callable[..., object] | None = None,
        *,
        isolation: Isolation | None = None,
        idle_s: float | timedelta = 30.0,
    ) -> Any:
        """Declare a function that takes a session, and whose changes to the tables commit exactly once.

        Use the function as a step, an undo, a task or a handler, or call it inside one of those. Callers
        leave out the session. The transaction commits when the function returns and rolls back when it
        raises. After a deadlock or a serialization failure, the function runs again. A step that has failed
        has certainly not committed, and never will.

        The session comes from the application's factory. In it, `commit()` only flushes, `close()` does
        nothing, and `rollback()` fails the attempt. The `before_commit` and `after_commit` listeners run at
        the real commit. An error in `after_commit` is logged.

        Effects outside the transaction may happen more than once.

        Args:
            function: A function that takes the session first.
            isolation: The isolation level. By default, that of the application's connections.
            idle_s: The server aborts the transaction after this many seconds without a statement, so that a
                frozen node releases its locks.
        """
        return self._transaction(function, isolation, idle_s)

    def start[**P, R](
        self, session: S | _Joinable, run: AnyWorkflow[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Handle[R]:
        """Start a task or a workflow if, and only if, the session's transaction commits.

        `session` may also be a scoped session, or a connection of SQLAlchemy Core.

        This inserts one row, and needs no other connection. Pass options with `run.options(...)`. The
        returned handle works once the transaction has committed. Raises `InvalidArgument` for an invalid
        argument or a session of another database, and `PermissionDenied` or `TooLarge` as `task.start`
        would.
        """
        return self._start(session, run, args, kwargs)

    def start_many[R](
        self, session: S | _Joinable, run: AnyWorkflow[..., R], many: Iterable[tuple[object, ...]], /
    ) -> list[Handle[R]]:
        """Like `start`, but start a run for each tuple of arguments, with one statement for 100 runs.

        Each run gets a generated id. If any arguments are refused, no run is started.
        """
        return self._start_many(session, run, many)

    def add(self, session: S | _Joinable, message: Staged) -> None:
        """Send `message` once if, and only if, the session's transaction commits.

        Messages are created by extensions. Messages with the same key keep their order, both within a
        transaction and from one transaction to the next.
        """
        self._add(session, message)

    def signal[A](
        self,
        session: S | _Joinable,
        run: AnyHandle,
        signal: Signal[A],
        value: A,
        *,
        id: str = "",  # noqa: A002
    ) -> None:
        """Send a signal to a run once if, and only if, the session's transaction commits.

        If the run has finished by then, the row stays in the outbox and `coterie doctor` reports it.

        Args:
            session: The session whose transaction carries the signal.
            run: The handle of the run.
            signal: A signal from `app.signal`.
            value: A value of the signal's type.
            id: Identifies the message, so that sending it again has no effect.
        """
        self._signal(session, run, signal, value, id)


class AsyncTables[S](BaseTables):
    """The application's SQL tables, for asynchronous code. See `Tables` for details of the methods."""

    @overload
    def transaction[**P, R](
        self, function: Callable[Concatenate[S, P], Awaitable[R]], /
    ) -> SqlStep[P, R]: ...
    @overload
    def transaction(
        self, *, isolation: Isolation | None = None, idle_s: float | timedelta = 30.0
    ) -> _DeclaringAsync[S]: ...
    def transaction(
        self,
        function: Callable[..., object] | None = None,
        *,
        isolation: Isolation | None = None,
        idle_s: float | timedelta = 30.0,
    ) -> Any:
        """Declare an `async def` that takes a session, and whose table changes commit exactly once.

        Args:
            function: A function that takes the session first.
            isolation: The isolation level. By default, that of the application's connections.
            idle_s: The server aborts the transaction after this many seconds without a statement, so that a
                frozen node releases its locks.
        """
        return self._transaction(function, isolation, idle_s)

    async def start[**P, R](
        self, session: S | _JoinableAsync, run: AnyWorkflow[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Handle[R]:
        """Start a task or a workflow if, and only if, the session's transaction commits."""
        return await self._connector.bridged(partial(self._start, session, run, args, kwargs))

    async def start_many[R](
        self, session: S | _JoinableAsync, run: AnyWorkflow[..., R], many: Iterable[tuple[object, ...]], /
    ) -> list[Handle[R]]:
        """Like `start`, but start a run for each tuple of arguments."""
        return await self._connector.bridged(partial(self._start_many, session, run, many))

    async def add(self, session: S | _JoinableAsync, message: Staged) -> None:
        """Send `message` once if, and only if, the session's transaction commits."""
        await self._connector.bridged(partial(self._add, session, message))

    async def signal[A](
        self,
        session: S | _JoinableAsync,
        run: AnyHandle,
        signal: Signal[A],
        value: A,
        *,
        id: str = "",  # noqa: A002
    ) -> None:
        """Send a signal to a run once if, and only if, the session's transaction commits.

        Args:
            session: The session whose transaction carries the signal.
            run: The handle of the run.
            signal: A signal from `app.signal`.
            value: A value of the signal's type.
            id: Identifies the message, so that sending it again has no effect.
        """
        await self._connector.bridged(partial(self._signal, session, run, signal, value, id))
