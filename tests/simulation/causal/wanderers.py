"""Sessions that change nodes with every call, on all kinds of merged maps. The simulator is the only judge.

    coterie sim tests/simulation/causal/wanderers.py --universes 10000 --time 1.5s --intensity 40

Universes are short, so this program shrinks Coterie's limits and delays replication.
Never import it into a process of the tests.
"""

import asyncio
import inspect
import itertools
import random
from contextlib import suppress
from functools import wraps
from typing import Any

from coterie import (
    AddWinsSet,
    App,
    CoterieError,
    Counter,
    MergedMap,
    Record,
    Register,
    RemoveWinsSet,
    deadline,
)
from coterie.state.merged import block, frontier, journal, log, roster, storage, sync
from coterie.state.merged.messenger import Messenger

app = App("wanderers")
roster.PARTITIONS = 4  # There are only two keys.
SMALL_LIMITS = (
    (sync, "_BATCH_BYTES", 1),  # Changes arrive one by one.
    (storage, "MAX_HISTORY_BYTES", 1500),  # A replica that is behind needs a whole state.
    (log, "_SLICE", 1),
    (journal, "MIN_CHECKPOINT_BYTES", 500),
    (block, "REPLACE_AFTER_S", 0.5),
    (block, "COLLECT_S", 1.0),
    (frontier, "MAX_DOTS", 1),
)


def delay_replication(longest_s: float) -> None:
    """Let sessions overtake their changes all the time, and not only during a partition."""
    ask = inspect.unwrap(Messenger.ask)

    @wraps(ask)
    async def delayed(self: Messenger, node: Any, question: str, *args: Any, **options: Any) -> Any:
        if question == "sync" and random.random() < 0.4:
            await asyncio.sleep(random.uniform(0, longest_s))
        return await ask(self, node, question, *args, **options)

    Messenger.ask = delayed if longest_s else ask


class Item(Record):
    tags: AddWinsSet[int]
    bans: RemoveWinsSet[int]
    votes: Counter
    title: Register[int]


posts = app.map("posts", Item, consistency="causal")
replies = app.map("replies", Item, consistency="causal")
everywhere = app.map("everywhere", Item, consistency="eventual")
partitioned = app.map("partitioned", Item, consistency="eventual", replicas=2)


def change(item: Item) -> None:
    changes = (
        item.tags.add,
        item.tags.remove,
        item.bans.add,
        item.bans.remove,
        item.votes.add,
        item.title.set,
    )
    random.choice(changes)(random.randint(1, 2))


async def use(mapping: MergedMap[Item], quorum: int) -> None:
    key, dice = random.choice("aab"), random.random()
    with suppress(CoterieError), deadline(0.15):
        if dice < 0.45:
            await mapping.get(key, read=quorum)
        elif dice < 0.9:
            await mapping.update(key, change, write=quorum)
        else:
            await mapping.delete(key, write=quorum)


async def act() -> None:
    await use(random.choice((posts, replies)), random.choice((1, 1, 1, 1, 2)))
    await use(random.choice((everywhere, partitioned)), random.choice((1, 2, 2)))


@app.service
class Forum:
    def __init__(self) -> None:
        for module, name, value in random.sample(SMALL_LIMITS, random.randint(0, 3)):
            assert hasattr(module, name)
            setattr(module, name, value)
        delay_replication(random.choice((0, 0.2, 0.6, 0.6)))

    async def act(self) -> None:
        await act()

    async def browse(self) -> None:
        for mapping, key in itertools.product((posts, replies), "ab"):
            await mapping.get(key)


forum = app.client(Forum)


@app.workload(clients=2, pause_s=0.1)
async def wanderer() -> None:
    async with app.session(wait_s=random.choice((0, 0.1)), stale=random.random() < 0.1):
        with deadline(0.4):
            await (act() if random.random() < 0.2 else forum.act())
            while random.random() < 0.4:  # Reads cost little, and it is reads that the oracle judges.
                await forum.browse()
