"""`DjangoTables`: the handle of one of the project's databases."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ParamSpec, Protocol, TypeVar, overload

from asgiref.sync import sync_to_async

from coterie import App, Handle, Signal
from coterie.lowlevel import AnyHandle, AnyWorkflow, BaseTables, Isolation, SqlStep, Staged

from .connector import DjangoConnector

__all__ = ["DjangoTables"]

A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")


class _Declaring(Protocol):
    def __call__(self, function: Callable[P, R], /) -> SqlStep[P, R]: ...


class DjangoTables(BaseTables):
    """The database that the settings call `using`. `coterie.django.db` is the one for `default`."""

    def __init__(self, app: App, using: str = "default") -> None:
        super().__init__(app, using, DjangoConnector(using))

    @overload
    def transaction(self, function: Callable[P, R], /) -> SqlStep[P, R]: ...
    @overload
    def transaction(self, *, isolation: Isolation | None = None, idle_s: float = 30.0) -> _Declaring: ...
    def transaction(
        self, function: Any = None, *, isolation: Isolation | None = None, idle_s: float = 30.0
    ) -> Any:
        """Declare a plain function that runs within `atomic()`, and whose changes commit exactly once.

        Use it as a step, an undo, a task or a handler. It may read other databases, but not change them. All
        else is as for `Tables.transaction`.
        """
        return self._transaction(function, isolation, idle_s)

    def start(self, run: AnyWorkflow[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Start a task or a workflow if the open transaction commits, and only then; without one, now.

        This inserts a row, and does not contact the engine. Options come from `run.options(...)`. Raises
        `InvalidArgument` for a wrong argument, or if only another database has an open transaction, and
        `PermissionDenied` or `TooLarge` as a direct start would.
        """
        return self._start(None, run, args, kwargs)

    def add(self, message: Staged) -> None:
        """Send `message` once if the open transaction commits, and only then; without one, now.

        Extensions make such messages, as in `db.add(topic.event(value))`.
        """
        self._add(None, message)

    def signal(self, run: AnyHandle, signal: Signal[A], value: A, *, id: str = "") -> None:  # noqa: A002
        """Send a run a signal once if the open transaction commits, and only then; without one, now."""
        self._signal(None, run, signal, value, id)

    async def astart(self, run: AnyWorkflow[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Do as `start`, in an async view."""
        return await sync_to_async(self._start)(None, run, args, kwargs)

    async def aadd(self, message: Staged) -> None:
        """Do as `add`, in an async view."""
        await sync_to_async(self._add)(None, message)

    async def asignal(self, run: AnyHandle, signal: Signal[A], value: A, *, id: str = "") -> None:  # noqa: A002
        """Do as `signal`, in an async view."""
        await sync_to_async(self._signal)(None, run, signal, value, id)
