"""Refuses known client libraries whose C code opens real sockets.

This covers the cases in which the network sandbox in `seal` is unavailable, or cannot name the calling line.
"""

import functools
import socket
from types import ModuleType
from typing import Any

from .patches import Patches, current_environment
from .seal import is_bridging, is_sealed, note_attempt

_WITH_THREADS = {
    "confluent_kafka": ("Producer", "Consumer"),
    "confluent_kafka.admin": ("AdminClient",),
    "grpc": ("insecure_channel", "secure_channel"),
    "grpc.aio": ("insecure_channel", "secure_channel"),
    "zmq": ("Context",),
}
"""The functions and classes that connect from C threads, which have no Python stack, by module."""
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
    """Make the clients raise `Refused` in simulated code.

    With `always`, they raise in all code, and so do Python's own sockets if there is no network sandbox.
    """

    def refusing(client: str, original: Any) -> object:
        function = original.__new__ if isinstance(original, type) else original

        def checked(*args: Any, **options: Any) -> object:
            if (always or current_environment() is not None) and not is_bridging():
                remark = "" if is_sealed() else " (this process has no network sandbox)"
                raise note_attempt(f"{client}{remark}")
            if function is object.__new__:
                return function(args[0])
            return function(*args, **options)

        if isinstance(original, type):
            return type(original)(original.__name__, (original,), {"__new__": checked})
        return checked

    def adapt(names: tuple[str, ...], module: ModuleType) -> None:
        client = f"a connection by {module.__name__.partition('.')[0]}"
        for name in vars(module).keys() & names:
            patches.replace(module, name, functools.partial(refusing, client))

    clients = _WITH_THREADS if is_sealed() else _WITH_THREADS | _OTHERS
    for name, names in clients.items():
        patches.when_imported(name, functools.partial(adapt, names))
    if always and not is_sealed():
        for name in ("connect", "connect_ex", "sendto"):
            patches.replace(socket.socket, name, functools.partial(refusing, "a real connection"))
