"""Makes `.sync.start`, `.sync.publish` and `.sync.signal` part of the thread's open `atomic()` block."""

import inspect
import threading
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol
from weakref import WeakSet

from django.db import DEFAULT_DB_ALIAS, connections

from coterie import App, Handle, Signal, Workflow
from coterie._core.maps.staged import Staged, StagedForms
from coterie._core.runs.state import checked_id
from coterie._core.tasks.workflow import Starter
from coterie.errors import InvalidArgument, NotFound

from .connections import in_any_transaction, in_test_case, in_transaction


class Database(Protocol):
    """What a call needs from the `DjangoTables` whose transaction it joins."""

    name: str

    def start(self, run: Any, /, *args: Any, **kwargs: Any) -> Handle[Any]: ...
    def add(self, message: Staged) -> None: ...
    def signal(self, run: Any, signal: Signal[Any], value: Any, *, id: str = "") -> None: ...  # noqa: A002


class _Uncommitted(threading.local):
    """The handles of the runs that this thread has started in a transaction that has not committed."""

    def __init__(self) -> None:
        self.handles: WeakSet[Handle[Any]] = WeakSet()


_uncommitted = _Uncommitted()


def joining(app: App, databases: dict[str, Database], method: object) -> Callable[..., object] | None:
    """Return the function that does the work of `method` in the open transaction, or None."""
    if not inspect.ismethod(method) or not databases or not in_any_transaction():
        return None
    db = with_open_transaction(databases)
    match method.__self__, method.__name__:
        case (Workflow() | Starter()) as starter, "start":
            return partial(_start, db, starter)
        case Workflow() as workflow, "start_many":
            return partial(_start_many, db, workflow)
        case Workflow() as task, "map":
            raise InvalidArgument(
                f"{task.name}.sync.map was called inside atomic(), but a batch cannot be rolled back",
                hint="call it outside atomic(), or in a task that you start here",
            )
        case Handle() as run, "signal":
            return partial(db.signal, run)
        case Handle() as run, name if run in _uncommitted.handles:
            raise NotFound(
                f"{name}() was called before the commit: the run {run.path} was started inside atomic(), "
                "and exists only once that transaction has committed",
                hint="call it after the atomic() block. To run a task at once and wait, use task.sync(...)",
            )
        case _:
            staged_form = app.state(StagedForms).get(method)
            return None if staged_form is None else partial(_add, db, staged_form)


def with_open_transaction[D: Database](databases: dict[str, D]) -> D:
    """Return a database with an open transaction, preferably `default`. Any other one refuses the work."""
    aliases = sorted(databases, key=lambda alias: alias != DEFAULT_DB_ALIAS)
    are_open = (alias for alias in aliases if alias in connections and in_transaction(connections[alias]))
    return databases[next(are_open, aliases[0])]


def _start(db: Database, starter: object, /, *args: object, **kwargs: object) -> Handle[Any]:
    run = db.start(starter, *args, **kwargs)
    connection = connections[db.name]
    if connection.in_atomic_block:
        _uncommitted.handles.add(run)
        if not in_test_case(connection):
            connection.on_commit(partial(_uncommitted.handles.discard, run))
    return run


def _start_many(
    db: Database,
    workflow: Workflow[..., Any],
    /,
    many: Iterable[tuple[object, ...]],
    *,
    id: Callable[..., str],  # noqa: A002
    key: Callable[..., str] | None = None,
    **options: Any,
) -> list[Handle[Any]]:
    handles = []
    for args in many:
        id_ = checked_id("a run", id(*args))
        starter = workflow.options(id=id_, key=key(*args) if key else "", **options)
        handles.append(_start(db, starter, *args))
    return handles


def _add(db: Database, staged_form: Callable[..., Iterable[Staged]], /, *args: Any, **kwargs: Any) -> None:
    for message in staged_form(*args, **kwargs):
        db.add(message)
