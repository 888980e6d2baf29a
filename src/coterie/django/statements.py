"""Shows a probe the statements that a function runs on one of Django's connections."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

from coterie._core.sql.connector import Dialect, Probe

_RUNNING_METHODS = ("execute", "executemany", "callproc", "stream")
"""The methods by which a cursor of psycopg 2 or 3 runs a statement. The server counts `COPY` by itself."""
_UNSEEN_BY: ContextVar[Probe | None] = ContextVar("coterie_unseen_by", default=None)
"""The probe that would miss a statement now. It is None while Django itself runs one."""


@contextmanager
def showing_statements(connection: BaseDatabaseWrapper, probe: Probe) -> Generator[None]:
    """Show `probe` each statement. On PostgreSQL, one that bypasses Django's `execute` counts as a write."""
    with connection.execute_wrapper(partial(_show_statement, probe)):
        if Dialect.called(connection.vendor) is not Dialect.POSTGRESQL:
            yield  # The counters of other servers cover all statements.
            return
        driver = connection.connection
        usual = driver.cursor_factory
        driver.cursor_factory = _reporting(usual)
        try:
            with _UNSEEN_BY.set(probe):
                yield
        finally:
            driver.cursor_factory = usual


def _show_statement(probe: Probe, execute: Callable[..., object], statement: object, *rest: Any) -> object:
    with _UNSEEN_BY.set(None):
        result = execute(statement, *rest)
    _values, is_many, context = rest
    text = statement
    if hasattr(statement, "as_string"):
        text = statement.as_string(context["connection"].connection)
    probe.add(str(text), -1 if is_many else context["cursor"].rowcount)
    return result


@cache
def _reporting(cursor: type) -> type:
    """Return a subclass of the driver's cursor that reports the statements which the probe does not see."""
    methods = {name: _reported(getattr(cursor, name)) for name in _RUNNING_METHODS if hasattr(cursor, name)}
    return type(cursor.__name__, (cursor,), methods)


def _reported(method: Callable[..., object]) -> Callable[..., object]:
    def report_and_run(*args: object, **kwargs: object) -> object:
        if (probe := _UNSEEN_BY.get()) is not None:
            probe.has_written = True
        return method(*args, **kwargs)

    return report_and_run
