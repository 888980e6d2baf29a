"""Tokens that change nodes with every call, on all kinds of merged maps. The simulator is the only judge.

    coterie sim tests/replicated/simulation/causal/wanderers.py --universes 10000 --time 1.5s --intensity 40

Universes are short, so this program shrinks Coterie's limits and delays replication.
Never import it into a process of the tests.
"""

import asyncio
import inspect
import itertools
import random
import socket
from contextlib import suppress
from functools import wraps
from typing import Any

from coterie import App, CoterieError, deadline
from coterie.replicated import (
    AddWinsSet,
    CausalMap,
    EventualMap,
    PNCounter,
    Record,
    Register,
    RemoveWinsSet,
    Seen,
)
from coterie.replicated.merged.access import frontier
from coterie.replicated.merged.persistence import compactor, follower, journal
from coterie.replicated.merged.persistence.follower import ReplicaFollower
from coterie.replicated.merged.state import changes, replica
from coterie.services import client, service
from coterie.testing import Simulation

app = App("wanderers")
simulation = Simulation(app)
SMALL_LIMITS: tuple[tuple[Any, dict[str, float]], ...] = (
    (changes, {"_BATCH_BYTES": 1}),  # Changes arrive one by one.
    (follower, {"_PAGE": 2}),
    (follower, {"_STUCK_S": 0.05}),  # Nodes gossip although the engine is only slow.
    (replica, {"_RECENT_BYTES": 1500}),  # A peer that is behind needs the engine.
    (journal, {"MIN_CHECKPOINT_BYTES": 500}),
    (compactor, {"COMPACT_EVERY_S": 0.3, "MIN_LOG_BYTES": 0}),  # A node that is behind needs a snapshot.
    (frontier, {"_MAX_DOTS": 1}),
)


def delay_replication(longest_s: float) -> None:
    """Let tokens overtake their changes all the time, and not only during a partition."""
    wait = inspect.unwrap(ReplicaFollower._wait)

    @wraps(wait)
    async def delayed(self: ReplicaFollower) -> Any:
        until = await wait(self)
        if random.random() < 0.4:
            await asyncio.sleep(random.uniform(0, longest_s))
        return until

    ReplicaFollower._wait = delayed if longest_s else wait


class Item(Record):
    tags: AddWinsSet[int]
    bans: RemoveWinsSet[int]
    votes: PNCounter
    title: Register[int]


posts = CausalMap(app, "posts", Item, wait_s=0.1)
replies = CausalMap(app, "replies", Item, wait_s=0)
everywhere = EventualMap(app, "everywhere", Item)


def change(item: Item) -> None:
    edits = (
        item.tags.add,
        item.tags.remove,
        item.bans.add,
        item.bans.remove,
        item.votes.add,
        item.title.set,
    )
    random.choice(edits)(random.randint(1, 2))


async def use(mapping: Any, *, with_engine: bool, **after: str) -> Any:
    """Make a random operation, and return its result, or None if it fails."""
    key, dice = random.choice("aab"), random.random()
    with suppress(CoterieError), deadline(0.15):
        if dice < 0.45:
            return await mapping.get(key, fresh=with_engine, **after)
        if dice < 0.9:
            return await mapping.update(key, change, durable=with_engine, **after)
        return await mapping.delete(key, durable=with_engine, **after)
    return None


async def act(token: str) -> str:
    result = await use(random.choice((posts, replies)), with_engine=random.random() < 0.2, after=token)
    await use(everywhere, with_engine=random.random() < 0.67)
    return result.token if isinstance(result, Seen) else result or token


@service(app)
class Forum:
    def __init__(self) -> None:
        for module, limits in random.sample(SMALL_LIMITS, random.randint(0, 3)):
            assert limits.keys() <= vars(module).keys()
            vars(module).update(limits)
        delay_replication(random.choice((0, 0.2, 0.6, 0.6)))

    async def act(self, token: str) -> str:
        return await act(token)

    async def browse(self, token: str) -> str:
        for mapping, key in itertools.product((posts, replies), "ab"):
            _, token = await mapping.get(key, after=token, stale=random.random() < 0.1)
        return token


forum = client(app, Forum)


tokens: dict[object, str] = {}


@simulation.workload(clients=2, pause_s=0.1)
async def wanderer() -> None:
    me = socket.gethostname()
    with deadline(0.4):
        tokens[me] = await (act if random.random() < 0.2 else forum.act)(tokens.get(me, ""))
        while random.random() < 0.4:  # Reads cost little, and it is reads that the oracle judges.
            tokens[me] = await forum.browse(tokens[me])
