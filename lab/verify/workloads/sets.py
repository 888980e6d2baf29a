"""Sets: elements are added and must be in every later read.

In a large map, they are added with `durable=True` and read with `fresh=True`.
"""

import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import count

from ..target import Target
from ..workload import Action, Client, Promise, Workload, distinct

_ACTIONS_PER_SET = 50
"""After this many actions a client goes on to the next set, since each read returns a whole one."""


def _actions(rng: random.Random, client: int) -> Iterator[Action]:
    for number in count():
        key = f"s{number // _ACTIONS_PER_SET}"
        if rng.random() < 0.8:
            yield Action("add", key, distinct(client, number + 1))
        else:
            yield Action("read", key)


def _final_reads(begun: Sequence[Action]) -> list[Action]:
    return [Action("read", key) for key in sorted({action.key for action in begun})]


async def _perform(client: Client, action: Action, target: Target, *, large: bool = False) -> None:
    add = target.add_to_large if large else target.add
    members = target.members_of_large if large else target.members
    if action.f == "add":
        await client.record(action, lambda: add(action.key, action.value))
    else:
        await client.record(action, lambda: members(action.key))


SET = Workload(
    name="set",
    actions=_actions,
    final_reads=_final_reads,
    perform=_perform,
    promises=(Promise(name="no element lost", model="set"),),
    evidence={"add": lambda op: op.f == "add", "read": lambda op: op.f == "read"},
)
LARGE = replace(
    SET,
    name="large",
    perform=partial(_perform, large=True),
    promises=(Promise(name="no durable write missed", model="set", options={"ordered": False}),),
)
