"""Registers: read, write and compare-and-set on a few keys for which all clients contend."""

import random
from collections.abc import Iterator
from itertools import count

from ..target import Target
from ..workload import Action, Client, Promise, Workload, distinct

_KEYS = ("a", "b", "c")


def _actions(rng: random.Random, client: int) -> Iterator[Action]:
    for number in count(1):
        key = rng.choice(_KEYS)
        f = rng.choices(("read", "write", "cas"), (5, 2, 3))[0]
        yield Action(f, key, None if f == "read" else distinct(client, number))


async def _perform(client: Client, action: Action, target: Target) -> None:
    key = action.key
    value = action.value
    if action.f == "write":
        await client.record(action, lambda: target.write(key, value))
    elif action.f == "cas" and key in client.seen:
        old = client.seen.pop(key)
        swap = Action("cas", key, [old, value])
        await client.record(swap, lambda: target.compare_and_set(key, old, value))
    elif await client.record(Action("read", key), lambda: target.read(key)):
        # Also in place of a compare-and-set: before the first read the client knows no value to compare.
        client.seen[key] = client.succeeded[-1].result


REGISTER = Workload(
    name="register",
    actions=_actions,
    final_reads=lambda _begun: [Action("read", key) for key in _KEYS],
    perform=_perform,
    promises=(Promise(name="linearizable", model="register"),),
    evidence={"write": lambda op: op.f in {"write", "cas"}, "read": lambda op: op.f == "read"},
)
