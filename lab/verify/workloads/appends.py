"""Transactions that append to lists and read them: the lists show in which order all happened."""

import random
from collections.abc import Iterator, Sequence
from itertools import count

from coterie.testing.history import Interval

from ..target import MicroOperation, Target
from ..workload import Action, Client, Promise, Workload, distinct

_LEVELS = ("strict serializable", "serializable", "snapshot isolation", "read committed")
"""The isolation levels, the strongest first."""
_ACTIONS_PER_LIST = 25
"""After this many transactions a client goes on to new lists, since each read returns a whole one."""
_LISTS = 3
_READS_AT_ONCE = 64


def _actions(rng: random.Random, client: int) -> Iterator[Action]:
    for number in count():
        age = number // _ACTIONS_PER_LIST
        steps: list[MicroOperation] = []
        for index in range(rng.randint(1, 4)):
            key = f"{age}.{rng.randrange(_LISTS)}"
            if rng.random() < 0.5:
                steps.append(("append", key, distinct(client, number * 4 + index)))
            else:
                steps.append(("r", key, None))
        yield Action("txn", value=steps)


def _final_reads(begun: Sequence[Action]) -> list[Action]:
    touched: set[str] = set()
    for action in begun:
        touched.update(key for _, key, _ in action.value)
    keys = sorted(touched)
    transactions = []
    for start in range(0, len(keys), _READS_AT_ONCE):
        reads = [("r", key, None) for key in keys[start : start + _READS_AT_ONCE]]
        transactions.append(Action("txn", value=reads))
    return transactions


async def _perform(client: Client, action: Action, target: Target) -> None:
    await client.record(action, lambda: target.transact(action.value))


def _has(txn: Interval, kind: str) -> bool:
    return any(step[0] == kind for step in txn.result)


APPEND = Workload(
    name="append",
    actions=_actions,
    final_reads=_final_reads,
    perform=_perform,
    promises=tuple(
        Promise(name=level, model="append", options={"isolation": level.replace(" ", "-")})
        for level in _LEVELS
    ),
    evidence={"append": lambda op: _has(op, "append"), "read": lambda op: _has(op, "r")},
)
