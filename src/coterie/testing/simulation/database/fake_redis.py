"""Connects the synchronous clients of redis-py to one Redis in memory, if fakeredis is installed."""

import sys
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from ..host.environment import Environment
from ..host.patched_threads import after_round_trip
from ..host.patches import Patches

_KEPT = ("db", "decode_responses", "encoding", "encoding_errors", "protocol")
"""The redis-py options that are passed on to fakeredis. Addresses and credentials are dropped."""


def import_ahead() -> None:
    """Import fakeredis once before the simulations are forked, if the program has imported redis-py."""
    if "redis" in sys.modules and find_spec("fakeredis"):
        import_module("fakeredis")


def patch(patches: Patches) -> None:
    """Let every address lead to the same Redis, until `patches` is closed."""
    if find_spec("fakeredis"):
        patches.when_imported("redis", partial(_redirect, patches))
        patches.when_imported("fakeredis", partial(_delay_commands, patches))


def _redirect(patches: Patches, redis: ModuleType) -> None:
    for pool in (redis.ConnectionPool, redis.BlockingConnectionPool):
        patches.simulate(pool, {"make_connection": _connect})


def _delay_commands(patches: Patches, fakeredis: ModuleType) -> None:
    patches.simulate(fakeredis.FakeRedisConnection, {"send_packed_command": after_round_trip})


def _connect(_here: Environment, _original: object, pool: Any) -> object:
    options = {name: value for name, value in pool.connection_kwargs.items() if name in _KEPT}
    return import_module("fakeredis").FakeRedisConnection(host="redis", port=6379, **options)
