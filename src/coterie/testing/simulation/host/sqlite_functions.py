"""Replaces SQLite's date, time and random functions with versions that use the simulated host."""

import sqlite3
from datetime import UTC, datetime
from functools import partial
from typing import Any

from .environment import Environment

_TIME_ARGUMENT = {
    "date": 0,
    "time": 0,
    "datetime": 0,
    "julianday": 0,
    "unixepoch": 0,
    "strftime": 1,
    "timediff": 0,
}
"""The index of the time argument of each SQLite date function. If it is omitted, it defaults to now."""
_PRESENT = {"current_date": "date", "current_time": "time", "current_timestamp": "datetime"}
_Connection = sqlite3.Connection


def make_repeatable(connection: sqlite3.Connection, here: Environment) -> None:
    """Make a connection's SQL use the host's clock and entropy, including in defaults, views and triggers."""
    for name in _TIME_ARGUMENT:  # An index may use only what is deterministic.
        connection.create_function(name, -1, partial(_call_date_function, here, name), deterministic=True)
    for name, function in _PRESENT.items():
        connection.create_function(name, 0, partial(_call_date_function, here, function))
    connection.create_function("random", 0, lambda: int.from_bytes(here.entropy(8), signed=True))
    connection.create_function("randomblob", 1, lambda size: here.entropy(max(1, size)))


def _call_date_function(here: Environment, name: str, *given: object) -> Any:
    """Evaluate the SQLite date function `name`, with the host's time in place of `now`."""
    now = datetime.fromtimestamp(here.clock.wall(), UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
    arguments = [now if isinstance(each, str) and each.lower() == "now" else each for each in given]
    if len(given) == _TIME_ARGUMENT[name] or given[_TIME_ARGUMENT[name]] in {"subsec", "subsecond"}:
        arguments.insert(_TIME_ARGUMENT[name], now)
    plain = _Connection(":memory:")
    try:
        return plain.execute(f"SELECT {name}({','.join('?' * len(arguments))})", arguments).fetchone()[0]
    finally:
        plain.close()
