"""The handles through which an application uses its own SQL database with Coterie."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import (
    Any,
    Concatenate,
    Generic,
    NoReturn,
    ParamSpec,
    Protocol,
    TypeAlias,
    TypeVar,
    get_args,
    overload,
)

from ..concurrency.synchronous import sync_types, unwrapped
from ..errors import InvalidArgument, InvalidConfiguration
from ..kernel.declarations import Declarations, checked_name
from ..locks.leaders import LeaderFunction
from ..maps.staged import Destinations, Staged
from ..ports.context import bound
from ..ranges import Range
from ..system import SystemClock
from ..tasks.handle import Handle, WorkflowOfHandle
from ..tasks.signals import Signal
from ..tasks.updates import message_of
from ..tasks.workflow import Starter, Workflow
from .binding import TablesBinding
from .connector import Connector, Connectors, Dialect, Isolation
from .outbox import OutboxRow, of_message, of_signal, of_start
from .relay import CHANNEL, Relay
from .steps import SqlStep

__all__ = ["AnyHandle", "AnyWorkflow", "AsyncTables", "BaseTables", "Tables"]

A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S")
S_co = TypeVar("S_co", covariant=True)

AnyWorkflow: TypeAlias = (
    "Workflow[P, R] | Starter[P, R] | sync_types.BlockingWorkflow[P, R] | sync_types.BlockingStarter[P, R]"
)
AnyHandle: TypeAlias = "Handle[Any] | sync_types.BlockingHandle[Any]"

_log = logging.getLogger("coterie.tables")

_INSERT = (
    "INSERT INTO coterie_outbox (source, token, lane, subject, body, retry_at) "
    "VALUES (:source, :token, :lane, :subject, :body, 0)"
)
_QUIET_S = 0.02
"""After sending a notification, a process sends no other for this long."""


class BaseTables:
    """One of the application's databases, with any SQL library. Creating it declares it in `app`."""

    def __init__(self, app: Declarations, name: str, connector: Connector) -> None:
        self.name: str = checked_name("a database", name)
        self.connector: Connector = connector
        self.source: str = f"{app.name}/{name}"
        """The value that marks the rows of this app and database in Coterie's tables."""
        self._app = app
        self._wakers: set[Callable[[], object]] = set()
        self._clock = SystemClock()
        self._notified = -math.inf
        app.declare("own tables", self, BaseTables)
        app.state(Connectors)[name] = connector
        app.declare("leader", LeaderFunction(checked_name("its relay", f"outbox-{name}"), self._relay))

    def __repr__(self) -> str:
        return f"<tables {self.name}>"

    async def _relay(self, _lease: object) -> NoReturn:
        await Relay(bound(TablesBinding, self.connector), self._wakers).run()

    def _transaction(self, function: Any, isolation: Isolation | None, idle_s: float) -> Any:
        if isolation not in {None, *get_args(Isolation)}:
            raise InvalidConfiguration(f"isolation must be one of {get_args(Isolation)}, not {isolation!r}")
        Range(1, 86_400).number("idle_s of a transaction", idle_s)

        def declare(function: Callable[..., Any]) -> SqlStep[..., Any]:
            step = SqlStep[..., Any](
                self._app, self.source, self.connector, function, isolation=isolation, idle_s=idle_s
            )
            return self._app.presence.adopt(step)

        return declare if function is None else declare(function)

    def _start(self, session: Any, run: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Handle[Any]:
        starter = run.options() if isinstance(run := unwrapped(run), Workflow) else run
        if not isinstance(starter, Starter):
            raise InvalidArgument(
                f"start takes a task or a workflow, and then its arguments; not {run!r:.60}"
            )
        row, handle = of_start(self._app.authorizer.enforce, starter, args, kwargs)
        self._insert(session, row, starter.workflow)
        return handle

    def _signal(self, session: Any, run: AnyHandle, signal: Signal[A], value: A, id_: str) -> None:
        handle: Handle[Any] = unwrapped(run)
        self._insert(session, of_signal(handle, message_of(signal, value, id_)), handle.workflow)

    def _add(self, session: Any, message: Staged) -> None:
        serialized = message.serialize(self._app.authorizer.enforce)
        if self._app.state(Destinations).get(serialized.destination.address) is not serialized.destination:
            raise InvalidArgument(f"{serialized.destination!r} is not declared by the app {self._app.name!r}")
        self._insert(session, of_message(self._app.payload_hook, serialized))

    def _insert(self, session: Any, row: OutboxRow, workflow: WorkflowOfHandle[object] | None = None) -> None:
        if workflow is not None and workflow.presence is not self._app.presence:
            raise InvalidArgument(f"{workflow!r} is not declared by the app {self._app.name!r}")
        with self.connector.needing_tables():
            self.connector.joined(session, self._notify_relay).execute(
                _INSERT, source=self.source, **row._asdict()
            )

    def _notify_relay(self) -> None:
        """Wake the relay after a commit. A `NOTIFY` inside the transaction would serialize all commits."""
        for wake in (wakers := tuple(self._wakers)):
            with suppress(RuntimeError):  # The relay's event loop has closed.
                wake()
        now = self._clock.monotonic()
        if self.connector.dialect is Dialect.POSTGRESQL and not wakers and now > self._notified + _QUIET_S:
            self._notified = now
            try:
                with self.connector.connect() as sql:
                    sql.execute(
                        f"SELECT set_config('synchronous_commit', 'off', true), pg_notify('{CHANNEL}', '')"
                    )
            except Exception as error:  # noqa: BLE001 - the caller has committed, and the relay also polls
                _log.info("the relay could not be notified: %s", error)


class _Declaring(Protocol[S_co]):
    def __call__(self, function: Callable[Concatenate[S_co, P], R], /) -> SqlStep[P, R]: ...


class _DeclaringAsync(Protocol[S_co]):
    def __call__(self, function: Callable[Concatenate[S_co, P], Awaitable[R]], /) -> SqlStep[P, R]: ...


class Tables(BaseTables, Generic[S]):
    """The application's SQL tables, for synchronous code with sessions of type `S`. See `App.sqlalchemy`."""

    @overload
    def transaction(self, function: Callable[Concatenate[S, P], R], /) -> SqlStep[P, R]: ...
    @overload
    def transaction(self, *, isolation: Isolation | None = None, idle_s: float = 30.0) -> _Declaring[S]: ...
    def transaction(
        self, function: Any = None, *, isolation: Isolation | None = None, idle_s: float = 30.0
    ) -> Any:
        """Declare a function that takes a session, and whose changes to the tables commit exactly once.

        Use the function as a step, an undo, a task or a handler, or await it inside one of those. Callers
        leave out the session. The transaction commits when the function returns and rolls back when it
        raises. After a deadlock or a serialization failure, the function runs again. A step that has failed
        has certainly not committed, and never will.

        The server aborts the transaction after `idle_s` seconds without a statement, so that a frozen node
        releases its locks. Effects outside the transaction may happen more than once.
        """
        return self._transaction(function, isolation, idle_s)

    def start(self, session: S, run: AnyWorkflow[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Start a task or a workflow if, and only if, the session's transaction commits.

        This inserts an outbox row and does not contact the engine. Pass options with `run.options(...)`. The
        returned handle works once the transaction has committed. Raises `InvalidArgument` for an invalid
        argument or a session of another database, and `PermissionDenied` or `TooLarge` as a direct start
        would.
        """
        return self._start(session, run, args, kwargs)

    def add(self, session: S, message: Staged) -> None:
        """Send `message` once if, and only if, the session's transaction commits.

        Messages are created by extensions. Messages with the same key keep their order, both within a
        transaction and from one transaction to the next.
        """
        self._add(session, message)

    def signal(self, session: S, run: AnyHandle, signal: Signal[A], value: A, *, id: str = "") -> None:  # noqa: A002
        """Send a signal to a run once if, and only if, the session's transaction commits.

        If the run has finished by then, the row stays in the outbox and `coterie doctor` reports it.
        """
        self._signal(session, run, signal, value, id)


class AsyncTables(BaseTables, Generic[S]):
    """The application's SQL tables, for asynchronous code. See `Tables` for details of the methods."""

    @overload
    def transaction(self, function: Callable[Concatenate[S, P], Awaitable[R]], /) -> SqlStep[P, R]: ...
    @overload
    def transaction(
        self, *, isolation: Isolation | None = None, idle_s: float = 30.0
    ) -> _DeclaringAsync[S]: ...
    def transaction(
        self, function: Any = None, *, isolation: Isolation | None = None, idle_s: float = 30.0
    ) -> Any:
        """Declare an `async def` that takes a session, and whose table changes commit exactly once."""
        return self._transaction(function, isolation, idle_s)

    async def start(
        self, session: S, run: AnyWorkflow[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Handle[R]:
        """Start a task or a workflow if, and only if, the session's transaction commits."""
        return await self.connector.bridged(partial(self._start, session, run, args, kwargs))

    async def add(self, session: S, message: Staged) -> None:
        """Send `message` once if, and only if, the session's transaction commits."""
        await self.connector.bridged(partial(self._add, session, message))

    async def signal(
        self,
        session: S,
        run: AnyHandle,
        signal: Signal[A],
        value: A,
        *,
        id: str = "",  # noqa: A002
    ) -> None:
        """Send a signal to a run once if, and only if, the session's transaction commits."""
        await self.connector.bridged(partial(self._signal, session, run, signal, value, id))
