"""Logs: some operations append records, others read on from where the client stopped."""

import random
from collections.abc import Iterator
from itertools import count

from ..target import PARTITIONS, Target
from ..workload import Action, Client, Promise, Workload, distinct

_MARK_CLIENT = 999


def _actions(rng: random.Random, client: int) -> Iterator[Action]:
    for number in count(1):
        key = rng.choice(PARTITIONS)
        if rng.random() < 0.65:
            yield Action("append", key, distinct(client, number))
        else:
            yield Action("read", key)


def _end_markers(attempt: int) -> list[Action]:
    # All clients read this last record, so the loss of a record before it shows as a hole.
    first = attempt * len(PARTITIONS)
    return [
        Action("append", key, distinct(_MARK_CLIENT, first + index)) for index, key in enumerate(PARTITIONS)
    ]


async def _perform(client: Client, action: Action, target: Target) -> None:
    key = action.key
    if action.f == "append":
        await client.record(action, lambda: target.append(key, action.value))
    elif action.value is None:
        start = client.seen.get(key, 0)
        client.seen[key] = await _read(client, key, start, target)
    else:
        start = action.value
        while (after := await _read(client, key, start, target)) > start:
            start = after


async def _read(client: Client, key: str, start: int, target: Target) -> int:
    """Read records from an offset on, and return the offset after the last; `start` if there was none."""
    done = await client.record(Action("read", key, start), lambda: target.records(key, start))
    records = client.succeeded[-1].result if done else []
    return int(records[-1][0]) + 1 if records else start


LOG = Workload(
    name="log",
    actions=_actions,
    final_reads=lambda _begun: [Action("read", key, 0) for key in PARTITIONS],
    end_markers=_end_markers,
    perform=_perform,
    promises=(
        Promise(name="no record lost, repeated or out of order", model="log", options={"fresh": True}),
    ),
    evidence={"append": lambda op: op.f == "append", "read": lambda op: op.f == "read" and bool(op.result)},
)
