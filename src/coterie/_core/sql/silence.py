"""Bounds how long Coterie waits for a vanished server, on connections that belong to the application.

No setting of a session changes, and whatever the application has configured takes precedence.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

from ..ports.context import CURRENT, is_detached
from ..system.keepalives import LIBPQ_OPTIONS, Keepalives, limit_silence

__all__ = [
    "CONNECT_TIMEOUT_S",
    "as_coteries_work",
    "default_connect_timeout",
    "default_limits",
    "is_coteries_work",
    "limit_silence_of",
]

CONNECT_TIMEOUT_S = 5
"""For each host. By default, the drivers wait one or two minutes before they try the next host or address."""
_LIMITED: WeakSet[object] = WeakSet()
_IS_COTERIES_WORK: ContextVar[bool] = ContextVar("coterie_uses_connections", default=False)


def is_coteries_work() -> bool:
    """Return whether the current code is Coterie's, or is called by Coterie, as a task or a handler is."""
    call = CURRENT.get(None)
    return _IS_COTERIES_WORK.get() or (call is not None and not is_detached(call))


@contextmanager
def as_coteries_work() -> Generator[None, None, None]:
    """Make `is_coteries_work` true, for code that runs outside any call of a node."""
    token = _IS_COTERIES_WORK.set(True)
    try:
        yield
    finally:
        _IS_COTERIES_WORK.reset(token)


def default_connect_timeout(options: Mapping[str, object]) -> dict[str, object]:
    """Return the option to add to those of libpq or a MySQL driver, unless the user has set it."""
    if "connect_timeout" in options or "PGCONNECT_TIMEOUT" in os.environ:
        return {}
    return {"connect_timeout": CONNECT_TIMEOUT_S}


def default_limits(options: Mapping[str, object]) -> dict[str, object]:
    """Return libpq's options for all of these limits, given the user's own `options`."""
    limits = default_connect_timeout(options)
    keepalives = Keepalives.from_libpq(options)
    if keepalives is not None:
        limits.update(zip(LIBPQ_OPTIONS, keepalives.with_user_timeout(), strict=True))
    return limits


def limit_silence_of(driver: Any) -> None:
    """Apply `limit_silence` to a driver's connection. Does nothing for SQLite, or for an unknown driver."""
    if driver in _LIMITED:
        return
    descriptor = _descriptor_of(driver)
    if descriptor is not None:
        # libpq turns keepalives on by default. If they are off, the user has said so.
        uses_libpq = any(base.__module__.startswith("psycopg") for base in type(driver).__mro__)
        limit_silence(descriptor, enable=not uses_libpq)
        _LIMITED.add(driver)


def _descriptor_of(driver: Any) -> int | None:
    if getattr(driver, "closed", False):
        return None
    owner = getattr(driver, "_sock", driver)  # PyMySQL. psycopg, psycopg2 and mysqlclient have `fileno`.
    stream = getattr(driver, "_transport", None) or getattr(driver, "_writer", None)  # asyncpg, aiomysql
    if stream is not None and not stream.is_closing():
        owner = stream.get_extra_info("socket")
    return int(owner.fileno()) if hasattr(owner, "fileno") else None
