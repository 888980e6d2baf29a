"""Refuses known clients whose C code opens sockets, where the seal cannot stop them or name their place."""

from __future__ import annotations

import functools
import socket
from types import ModuleType
from typing import Any

from .patches import Patches, current_environment
from .seal import is_bridging, is_sealed, note_attempt

__all__ = ["patch"]

_WITH_THREADS = {
    "confluent_kafka": ("Producer", "Consumer"),
    "confluent_kafka.admin": ("AdminClient",),
    "grpc": ("insecure_channel", "secure_channel"),
    "grpc.aio": ("insecure_channel", "secure_channel"),
    "zmq": ("Context",),
}
"""By module, the functions and classes that connect. These do so in threads that Python knows nothing of."""
_OTHERS = {
    "MySQLdb.connections": ("Connection",),
    "_mysql_connector": ("MySQL",),
    "mariadb": ("connect",),
    "psycopg.connection": ("conninfo_attempts",),
    "psycopg.connection_async": ("conninfo_attempts_async",),
    "psycopg2": ("_connect",),
    "pycurl": ("Curl",),
    "pylibmc": ("Client",),
    "pymssql": ("connect",),
    "pyodbc": ("connect",),
}


def patch(patches: Patches, *, always: bool = False) -> None:
    """Refuse the clients to simulated code; or `always`, and then Python's own sockets too."""

    def refusing(client: str, original: Any) -> Any:
        function = original.__new__ if isinstance(original, type) else original

        def checked(*args: Any, **options: Any) -> Any:
            if (always or current_environment() is not None) and not is_bridging():
                raise note_attempt(f"{client}{'' if is_sealed() else ' (this process has no seal)'}")
            return function(args[0]) if function is object.__new__ else function(*args, **options)

        if isinstance(original, type):
            return type(original)(original.__name__, (original,), {"__new__": checked})
        return checked

    def adapt(names: tuple[str, ...], module: ModuleType) -> None:
        client = f"a connection by {module.__name__.partition('.')[0]}"
        for name in vars(module).keys() & names:
            patches.replace(module, name, functools.partial(refusing, client))

    for name, names in (_WITH_THREADS if is_sealed() else _WITH_THREADS | _OTHERS).items():
        patches.when_imported(name, functools.partial(adapt, names))
    if always and not is_sealed():
        for name in ("connect", "connect_ex", "sendto"):
            patches.replace(socket.socket, name, functools.partial(refusing, "a real connection"))
