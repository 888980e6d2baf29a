"""Replacements for clocks, `random`, `os.urandom` and UUIDs, which make them repeatable on each host."""

import ctypes
import datetime as dt
import gc
import os
import random
import ssl
import sys
import time
import uuid
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from .environment import Environment
from .patches import Patches, Replacement, current_environment


def patch(patches: Patches) -> None:
    """Make simulated code use its host's virtual clocks and seeded randomness."""
    patches.simulate(time, _TIME)
    patches.simulate(random, {name: _of_random(name) for name in random.__all__ if name[0].islower()})
    patches.replace(random.Random, "seed", _seed)
    patches.simulate(os, dict.fromkeys(("urandom", "getrandom"), _entropy))
    patches.simulate(ssl, {"RAND_bytes": _entropy})
    patches.simulate(uuid, {"getnode": _node, "_generate_time_safe": _uuid1})
    patches.simulate(uuid, dict.fromkeys(("uuid6", "uuid7"), _rising_uuid))
    _patch_datetime(patches)


def _reads(clock: Callable[[Environment], float]) -> Replacement:
    return lambda here, _original: clock(here)


def _reads_ns(clock: Callable[[Environment], float]) -> Replacement:
    return lambda here, _original: int(clock(here) * 1e9)


def _wall(here: Environment) -> float:
    """Return the host's wall-clock time, and record if code other than Coterie or `logging` has read it."""
    if not here.clock.was_read:
        frame = sys._getframe(1)
        while (module := frame.f_globals.get("__name__", "")).startswith(__package__) and frame.f_back:
            frame = frame.f_back
        here.clock.was_read = not module.startswith(("coterie.", "logging"))
    return here.clock.wall()


def _monotonic(here: Environment) -> float:
    return here.clock.monotonic()


def _clock(here: Environment, _original: object, clock: int) -> float:
    is_wall = clock in {time.CLOCK_REALTIME, getattr(time, "CLOCK_TAI", -1)}
    return here.clock.wall() if is_wall else here.clock.monotonic()


def _broken_down(
    here: Environment, original: Callable[[float], object], seconds: float | None = None
) -> object:
    return original(_wall(here) if seconds is None else seconds)


def _formatted(here: Environment, original: Callable[..., object], *args: object) -> object:
    """Replace `strftime` and `asctime`, so that their time argument defaults to the host's time."""
    if len(args) == (1 if original.__name__ == "strftime" else 0):
        args = (*args, time.localtime())
    return original(*args)


_TIME: dict[str, Replacement] = {
    "time": _reads(_wall),
    "time_ns": _reads_ns(_wall),
    "clock_gettime": _clock,
    "clock_gettime_ns": lambda here, original, clock: int(_clock(here, original, clock) * 1e9),
    **dict.fromkeys(("monotonic", "perf_counter", "process_time", "thread_time"), _reads(_monotonic)),
    **dict.fromkeys(
        ("monotonic_ns", "perf_counter_ns", "process_time_ns", "thread_time_ns"), _reads_ns(_monotonic)
    ),
    **dict.fromkeys(("localtime", "gmtime", "ctime"), _broken_down),
    **dict.fromkeys(("strftime", "asctime"), _formatted),
}


def _of_random(name: str) -> Replacement:
    return lambda here, _original, *args, **options: getattr(here.random, name)(*args, **options)


def _seed(original: Callable[..., None]) -> Callable[..., None]:
    """Return a substitute for `Random.seed`: without a seed it takes one from the host's entropy."""

    def seed(self: object, a: object = None, version: int = 2) -> None:
        here = current_environment()
        if a is None and here is not None:
            a = here.entropy(32)
        original(self, a, version)

    return seed


def _entropy(here: Environment, _original: object, size: int, *_flags: int) -> bytes:
    return here.entropy(size)


def _node(here: Environment, _original: object) -> int:
    return 0x02_00_00_00_00_00 + here.pid


def _uuid1(here: Environment, _original: object) -> tuple[bytes, None]:
    """Generate a version 1 UUID from the host's clock, since libuuid would read the real one."""
    ticks = int(here.clock.wall() * 1e7) + 0x01B2_1DD2_1381_4000
    sequence = here.random.getrandbits(14)
    fields = (ticks & 0xFFFFFFFF, ticks >> 32 & 0xFFFF, ticks >> 48 & 0x0FFF)
    made = uuid.UUID(fields=(*fields, sequence >> 8, sequence & 0xFF, uuid.getnode()), version=1)
    return made.bytes, None


_UUID_COUNTERS = {"_last_timestamp_v6": None, "_last_timestamp_v7": None, "_last_counter_v7": 0}
_uuid_counters: WeakKeyDictionary[Environment, dict[str, object]] = WeakKeyDictionary()


def _rising_uuid(
    here: Environment, original: Callable[..., uuid.UUID], *args: object, **options: object
) -> uuid.UUID:
    """Call `uuid6` or `uuid7` with this process's own copy of the counters that keep them increasing."""
    module = vars(uuid)
    real = {name: module[name] for name in _UUID_COUNTERS}
    module.update(_uuid_counters.get(here, _UUID_COUNTERS))
    try:
        return original(*args, **options)
    finally:
        _uuid_counters[here] = {name: module[name] for name in real}
        module.update(real)


def _now(here: Environment, cls: type[dt.datetime], tz: dt.tzinfo | None = None) -> dt.datetime:
    return cls.fromtimestamp(_wall(here), tz)


def _utcnow(here: Environment, cls: type[dt.datetime]) -> dt.datetime:
    return _now(here, cls, dt.UTC).replace(tzinfo=None)


def _patch_datetime(patches: Patches) -> None:
    """Patch `now`, `utcnow` and `today` in place, because a subclass would break exact type checks.

    The classes are written in C and reject assignment, so this edits their dictionaries directly.
    """

    def patch_method(owner: type, name: str, replacement: Replacement) -> None:
        attributes = gc.get_referents(owner.__dict__)[0]
        original = attributes[name]

        def simulated(cls: Any, *args: Any, **options: Any) -> object:
            here = current_environment()
            real = original.__get__(None, cls)
            if here is None:
                return real(*args, **options)
            return replacement(here, cls, *args, **options)

        def exchange(method: object) -> None:
            attributes[name] = method
            ctypes.pythonapi.PyType_Modified(ctypes.py_object(owner))

        # A step takes its name and the type of its result from the function.
        simulated.__annotations__ = {}
        simulated.__name__, simulated.__qualname__ = name, f"{owner.__name__}.{name}"
        exchange(classmethod(simulated))
        patches.on_close(exchange, original)

    patch_method(dt.datetime, "now", _now)
    patch_method(dt.datetime, "utcnow", _utcnow)
    patch_method(dt.date, "today", lambda _here, cls: cls.fromtimestamp(time.time()))
