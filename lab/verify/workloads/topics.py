"""Topics: events for consumer groups on nodes that are killed and paused, as the engine is."""

import random
from collections.abc import Iterator, Sequence
from itertools import count

from coterie.errors import Outcome, Unavailable

from ..parcels import WITH_IDS
from ..target import Target
from ..workload import Action, Client, Promise, Workload, distinct

_ACTIONS_PER_KEY = 200
"""After this many publishes a client moves on to new keys, so that each key's list of events stays short."""


def _actions(rng: random.Random, client: int) -> Iterator[Action]:
    for number in count():
        route = rng.choice(("direct", WITH_IDS))
        key = f"{route}-{number // _ACTIONS_PER_KEY}-{rng.randrange(6)}"
        size = 1 if route == WITH_IDS else rng.randint(1, 3)
        yield Action("publish", key, [f"{distinct(client, number)}.{index}" for index in range(size)])
        if rng.random() < 0.2:
            yield Action("read", key)


def _final_reads(begun: Sequence[Action]) -> list[Action]:
    return [Action("drain", key) for key in sorted({action.key for action in begun})]


async def _perform(client: Client, action: Action, target: Target) -> None:
    parcels = target.parcels
    if parcels is None:
        raise Unavailable("there are no nodes", outcome=Outcome.NOT_APPLIED)
    if action.f == "publish":
        await client.record(action, lambda: parcels.publish(action.key, action.value))
    else:
        read = parcels.drain if action.f == "drain" else parcels.read
        await client.record(action, lambda: read(action.key))


TOPICS = Workload(
    name="topics",
    actions=_actions,
    final_reads=_final_reads,
    perform=_perform,
    promises=(Promise(name="each acknowledged event takes effect once, in order", model="topic"),),
    evidence={"publish": lambda op: op.f == "publish", "read": lambda op: op.f == "read"},
)
