"""Locks: leases with fencing tokens, whose holders are sometimes slower than their lease."""

import asyncio
import random
from collections.abc import Iterator

from ..target import Lock, Target
from ..workload import Action, Client, Promise, Workload

_TTL_S = 2.0
"""How long a lock lasts if its holder does not release it: the shortest lease that every engine grants."""
_KEYS = ("x", "y")
_PAUSE_SHARE = 0.12
"""The share of holders that pause for longer than their lease."""
_PAUSE_S = _TTL_S + 1.2
"""How long a holder pauses to outlast its lease. The margin is for engines that expire leases late."""
_BETWEEN_WRITES_S = 0.05


def _actions(rng: random.Random, _client: int) -> Iterator[Action]:
    while True:
        pauses = rng.random() < _PAUSE_SHARE
        yield Action("hold", rng.choice(_KEYS), {"writes": rng.randint(1, 3), "pauses": pauses})


def _recovery_actions(rng: random.Random, client: int) -> Iterator[Action]:
    for action in _actions(rng, client):
        yield Action("hold", action.key, {"writes": 1, "pauses": False})


async def _perform(client: Client, action: Action, target: Target) -> None:
    """Take the lock, write what it guards, and release it.

    A holder that pauses is like a process that its garbage collector or its machine stopped: it writes after
    its lease has expired, and does not know.
    """
    key = action.key
    locks: list[Lock] = []

    async def acquire() -> int:
        locks.append(await target.acquire(key, client.process, _TTL_S))
        return locks[0].token

    if not await client.record(Action("acquire", key), acquire):
        return
    [lock] = locks
    if action.value["pauses"]:
        await asyncio.sleep(_PAUSE_S)
    for _ in range(action.value["writes"]):
        if not await client.record(Action("write", key, lock.token), lambda: target.guarded_write(key, lock)):
            break
        await asyncio.sleep(_BETWEEN_WRITES_S)
    await client.record(Action("release", key), lambda: target.release(lock))


LOCK = Workload(
    name="lock",
    actions=_actions,
    final_reads=lambda _begun: [],
    recovery_actions=_recovery_actions,
    perform=_perform,
    promises=(
        Promise(
            name="one holder at a time",
            model="mutex",
            options={"mode": "lease"},
            never="a lease expires while its holder is paused: fence what it guards",
        ),
        Promise(name="no write of a former holder", model="mutex", options={"mode": "fenced"}),
    ),
    evidence={"acquisition": lambda op: op.f == "acquire", "write": lambda op: op.f == "write"},
)
