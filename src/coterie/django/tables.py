"""The handle through which Coterie uses one of the project's databases."""

from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any, Protocol, overload

from asgiref.sync import sync_to_async

from coterie import App, Handle, Signal
from coterie._core.maps.staged import Staged
from coterie._core.sql.connector import Isolation
from coterie._core.sql.steps import SqlStep
from coterie._core.sql.tables import AnyHandle, AnyWorkflow, BaseTables

from .connector import DjangoConnector
from .framework import django_of


class _Declaring(Protocol):
    def __call__[**P, R](self, function: Callable[P, R], /) -> SqlStep[P, R]: ...


class DjangoTables(BaseTables):
    """The database with the alias `using`. `coterie.django.db` is the instance for `default`."""

    def __init__(self, app: App, using: str = "default") -> None:
        framework = django_of(app)
        super().__init__(app, using, DjangoConnector(using))
        framework.databases[using] = self

    @overload
    def transaction[**P, R](self, function: Callable[P, R], /) -> SqlStep[P, R]: ...
    @overload
    def transaction(
        self, *, isolation: Isolation | None = None, idle_s: float | timedelta = 30.0
    ) -> _Declaring: ...
    def transaction(
        self, function: Any = None, *, isolation: Isolation | None = None, idle_s: float | timedelta = 30.0
    ) -> Any:
        """Declare a plain function that runs within `atomic()`, and whose changes commit exactly once.

        Use the function as a step, an undo, a task or a handler. It may read other databases, but not change
        them. In all other respects this works like `Tables.transaction`.
        """
        return self._transaction(function, isolation, idle_s)

    def start[**P, R](self, run: AnyWorkflow[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Start a task or a workflow if and only if the open transaction commits.

        If no transaction is open, the start is committed immediately. This method inserts one row, and
        needs no other connection. Pass options with `run.options(...)`.

        Raises `InvalidArgument` for an invalid argument, or if the only open transaction belongs to another
        database. Raises `PermissionDenied` or `TooLarge` as `task.start` would.
        """
        return self._start(None, run, args, kwargs)

    def start_many[R](
        self, run: AnyWorkflow[..., R], many: Iterable[tuple[object, ...]], /
    ) -> list[Handle[R]]:
        """Like `start`, but start a run for each tuple of arguments, with one statement for 100 runs.

        Each run gets a generated id. If any arguments are refused, no run is started.
        """
        return self._start_many(None, run, many)

    def add(self, message: Staged) -> None:
        """Send `message` once, if and only if the open transaction commits.

        If no transaction is open, the message is committed immediately. Extensions create such messages, as
        in `db.add(topic.event(value))`.
        """
        self._add(None, message)

    def signal[A](self, run: AnyHandle, signal: Signal[A], value: A, *, id: str = "") -> None:  # noqa: A002
        """Send a signal to a run once, if and only if the open transaction commits.

        If no transaction is open, the signal is committed immediately.
        """
        self._signal(None, run, signal, value, id)

    async def astart[**P, R](self, run: AnyWorkflow[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """The async version of `start`, for async views."""
        return await sync_to_async(self._start)(None, run, args, kwargs)

    async def aadd(self, message: Staged) -> None:
        """The async version of `add`, for async views."""
        await sync_to_async(self._add)(None, message)

    async def asignal[A](self, run: AnyHandle, signal: Signal[A], value: A, *, id: str = "") -> None:  # noqa: A002
        """The async version of `signal`, for async views."""
        await sync_to_async(self._signal)(None, run, signal, value, id)
