"""Sessions that change nodes with every call, on all kinds of merged maps. The simulator is the only judge.

    coterie sim tests/simulation/causal/wanderers.py --universes 10000 --time 4s --intensity 20

Universes are short, so this program shrinks Coterie's limits. Never import it into a process of the tests.
"""

import random
from contextlib import suppress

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
from coterie.replication import block, frontier, journal, log, maps, roster, storage, sync

app = App("wanderers")
vars(maps)["PARTITIONS"] = roster.PARTITIONS = 4  # There are only two keys.
SMALL_LIMITS = (
    (sync, "_BATCH_BYTES", 1),  # Changes arrive one by one.
    (storage, "MAX_HISTORY_BYTES", 1500),  # A replica that is behind needs a whole state.
    (log, "_SLICE", 1),
    (journal, "MIN_CHECKPOINT_BYTES", 500),
    (block, "REPLACE_AFTER_S", 0.5),
    (block, "COLLECT_S", 1.0),
    (frontier, "MAX_DOTS", 1),
)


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

    async def act(self) -> None:
        await act()


forum = app.client(Forum)


@app.workload(clients=2, pause_s=0.25)
async def wanderer() -> None:
    async with app.session(wait_s=0.1, stale=random.random() < 0.1):
        with deadline(0.4):
            await (act() if random.random() < 0.2 else forum.act())
