"""The functions of SQLite that read the clock or draw numbers, as those of a host."""

from __future__ import annotations

import sqlite3
from datetime import UTC, datetime
from functools import partial
from typing import Any

from .environment import Environment

__all__ = ["make_repeatable"]

_OF_TIME = {"date": 0, "time": 0, "datetime": 0, "julianday": 0, "unixepoch": 0, "strftime": 1, "timediff": 0}
"""Which argument is the time. Without it they take the present."""
_PRESENT = {"current_date": "date", "current_time": "time", "current_timestamp": "datetime"}
_Connection = sqlite3.Connection


def make_repeatable(connection: sqlite3.Connection, here: Environment) -> None:
    """Replace the functions. They apply in defaults, views and triggers too."""
    for name in _OF_TIME:  # An index may use only what is deterministic.
        connection.create_function(name, -1, partial(_of_time, here, name), deterministic=True)
    for name, function in _PRESENT.items():
        connection.create_function(name, 0, partial(_of_time, here, function))
    connection.create_function("random", 0, lambda: int.from_bytes(here.entropy(8), signed=True))
    connection.create_function("randomblob", 1, lambda size: here.entropy(max(1, size)))


def _of_time(here: Environment, name: str, *given: Any) -> Any:
    """Ask a plain connection, with the host's time in the place of `now`."""
    now = datetime.fromtimestamp(here.clock.wall(), UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
    arguments = [now if isinstance(each, str) and each.lower() == "now" else each for each in given]
    if len(given) == _OF_TIME[name] or given[_OF_TIME[name]] in {"subsec", "subsecond"}:
        arguments.insert(_OF_TIME[name], now)
    plain = _Connection(":memory:")
    try:
        return plain.execute(f"SELECT {name}({','.join('?' * len(arguments))})", arguments).fetchone()[0]
    finally:
        plain.close()
