"""Bounds how long Coterie waits for a vanished server, on connections that belong to the application.

No setting of a session changes, and whatever the application has configured takes precedence.
"""

import os
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count
from typing import Any
from weakref import WeakSet

from ..ports.context import CURRENT, is_detached
from ..system.keepalives import LIBPQ_OPTIONS, Keepalives, limit_silence
from ..system.libpq import pair_hosts
from .connector import Dialect

CONNECT_TIMEOUT_S = 5
"""For each host. By default, the drivers wait one or two minutes before they try the next host or address."""
_PYMYSQL_TIMEOUTS = ("read_timeout", "write_timeout")
_LIMITED: WeakSet[object] = WeakSet()
_LAST_REACHED: dict[tuple[str, str], int] = {}
"""By host and port, the number of the last connection that libpq has opened."""
_NUMBERS = count(1)
_IS_COTERIES_WORK: ContextVar[bool] = ContextVar("coterie_uses_connections", default=False)


def is_coteries_work() -> bool:
    """Return whether the current code is Coterie's, or is called by Coterie, as a task or a handler is."""
    call = CURRENT.get(None)
    return _IS_COTERIES_WORK.get() or (call is not None and not is_detached(call))


@contextmanager
def as_coteries_work() -> Generator[None]:
    """Make `is_coteries_work` true, for code that runs outside any call of a node."""
    with _IS_COTERIES_WORK.set(True):
        yield


def with_connect_limits(options: Mapping[str, Any], dialect: Dialect) -> dict[str, Any]:
    """Complete the options of libpq or a MySQL driver, so that connecting soon reaches the primary."""
    completed = dict(options)
    if dialect is Dialect.MYSQL or "PGCONNECT_TIMEOUT" not in os.environ:
        completed.setdefault("connect_timeout", CONNECT_TIMEOUT_S)
    if "," in str(options.get("host")) and "hostaddr" not in options:
        wanted = os.environ.get("PGTARGETSESSIONATTRS", "read-write")
        if completed.setdefault("target_session_attrs", wanted) in {"read-write", "primary"}:
            completed |= _last_reached_first(options)
    return completed


def _last_reached_first(options: Mapping[str, Any]) -> dict[str, str]:
    """Reorder libpq's hosts. Otherwise each new connection would first wait for a silent one."""
    pairs = pair_hosts(options["host"], str(options.get("port") or ""))
    if pairs is None:
        return {}  # libpq reports that.
    default_port = os.environ.get("PGPORT", "5432")
    addresses = [(host, port or default_port) for host, port in pairs]
    addresses.sort(key=lambda address: _LAST_REACHED.get(address, 0), reverse=True)
    return {"host": ",".join(host for host, _ in addresses), "port": ",".join(port for _, port in addresses)}


class _HandshakeTimeout(float):
    """A timeout that is removed once PyMySQL has connected."""


def with_handshake_timeout(options: Mapping[str, Any]) -> dict[str, Any]:
    """Extend PyMySQL's `connect_timeout`, which covers only TCP, to the handshake.

    Pass the new connection to `limit_silence_of`. Until then, the timeout also limits its statements.
    """
    completed = dict(options)
    timeout_s = options.get("connect_timeout")
    for name in _PYMYSQL_TIMEOUTS:
        if timeout_s is not None and options.get(name) is None:
            completed[name] = _HandshakeTimeout(timeout_s)
    return completed


def with_keepalives(options: Mapping[str, Any]) -> dict[str, Any]:
    """Complete libpq's options, so that they have the effect of `limit_silence_of`."""
    keepalives = Keepalives.from_libpq(options)
    if keepalives is None:
        return dict(options)
    return dict(zip(LIBPQ_OPTIONS, keepalives.with_user_timeout(), strict=True)) | dict(options)


def limit_silence_of(driver: Any) -> bool:
    """Apply `limit_silence` to a connection, remove its handshake timeout, and note its host.

    Return whether the connection was new. Ignores SQLite and unknown drivers.
    """
    if driver in _LIMITED:
        return False
    descriptor = _descriptor_of(driver)
    if descriptor is None:
        return False
    for name in _PYMYSQL_TIMEOUTS:
        if isinstance(getattr(driver, f"_{name}", None), _HandshakeTimeout):
            setattr(driver, f"_{name}", None)  # PyMySQL has no public way to change it.
    # libpq turns keepalives on by default. If they are off, the user has said so.
    uses_libpq = any(base.__module__.startswith("psycopg") for base in type(driver).__mro__)
    limit_silence(descriptor, enable=not uses_libpq)
    _LIMITED.add(driver)
    if uses_libpq:
        _LAST_REACHED[driver.info.host, str(driver.info.port)] = next(_NUMBERS)
    return True


def _descriptor_of(driver: Any) -> int | None:
    if getattr(driver, "closed", False):
        return None
    owner = getattr(driver, "_sock", driver)  # PyMySQL. psycopg, psycopg2 and mysqlclient have `fileno`.
    stream = getattr(driver, "_transport", None) or getattr(driver, "_writer", None)  # asyncpg, aiomysql
    if stream is not None and not stream.is_closing():
        owner = stream.get_extra_info("socket")
    return int(owner.fileno()) if hasattr(owner, "fileno") else None
