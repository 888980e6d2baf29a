"""`replicas=N`: placement, rebalancing, hinted hand-off, lost nodes, and storms of faults."""

from __future__ import annotations

import asyncio
import collections
import itertools
import os

import pytest
from mutation import fails_with_mutant
from replica_site import Site, like, likes, simulated, spread

from coterie import CoterieError, Outcome, Unavailable
from coterie.replication import block, journal, storage
from coterie.replication.log import ReplicaLog
from coterie.replication.sync import Synchronizer

KEYS = [f"k{number:02}" for number in range(40)]
ONCE = dict.fromkeys(KEYS, 1)


def holders(site: Site, key: str) -> str:
    stored = f"likes/{key}"
    running = sorted(filter(site.up, site.nodes))
    return "".join(host for host in running if site.storage(host).log(likes.log_name(stored)).get(stored))


@simulated
async def test_partitions_follow_the_nodes_as_the_cluster_grows_and_shrinks(site: Site) -> None:
    await site.start("ab", spread, zone="east")
    await site.on("a", like(*KEYS, write=2))
    growing = asyncio.create_task(site.start("cd", spread, zone="west"))
    while not growing.done():
        assert await site.contents("a", likes) == ONCE
        await asyncio.sleep(0.1)
    await site.agree("abcd", ONCE, likes)
    assert {holders(site, key) for key in KEYS} == {"ac", "ad", "bc", "bd"}
    await site.stop("abc")
    assert await site.contents("d", likes) == ONCE


@simulated
async def test_a_node_keeps_writes_for_unreachable_owners_and_hands_them_off(site: Site) -> None:
    await site.start("abc", spread)
    await site.on("a", like(*KEYS, write=2))
    key = next(key for key in KEYS if holders(site, key) == "bc")
    for total in (2, 3):
        site.world.partition("a")
        await site.on("a", like(key))
        for attempt in (likes.get(key), likes.delete(key), like(key, write=2)):
            with pytest.raises(Unavailable) as refused:
                await site.on("a", attempt)
            assert refused.value.outcome is Outcome.NOT_APPLIED
        site.world.heal()
        await site.agree("abc", ONCE | {key: total}, likes)
        assert holders(site, key) == "bc"


@simulated
async def test_a_former_owner_does_not_count_towards_a_quorum(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.start("ab", spread)
    await site.on("a", like(*KEYS, write=2))
    monkeypatch.setattr(Synchronizer, "handed_off", lambda *_: False)  # Former owners keep their copies.
    await site.start("c", spread)
    await asyncio.sleep(5)
    key = next(key for key in KEYS if holders(site, key) == "abc")
    site.world.partition("c")
    await site.on("c", like(key))
    with pytest.raises(Unavailable, match="1 of the 2 replicas"):
        await site.on("a", likes.get(key, read=2))


@simulated
async def test_lost_disks_and_lost_nodes_are_rebuilt(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(block, "REPLACE_AFTER_S", 5)
    await site.start("abc", spread)
    await site.on("a", like(*KEYS, write=2))
    await asyncio.sleep(3)
    site.restore("b", {})
    await site.start("b", spread)
    await site.agree("b", ONCE, likes)
    site.world.crash("a")
    await asyncio.sleep(20)
    assert {holders(site, key) for key in KEYS} == {"bc"}


@pytest.mark.slow("src/coterie/replication")
@pytest.mark.parametrize("seed", range(int(os.environ.get("COTERIE_STORMS", "8"))))
@simulated
async def test_no_storm_loses_or_repeats_an_increment(
    site: Site, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limits are tiny, so that checkpoints, state transfers and rebalancing all happen during faults."""
    monkeypatch.setattr(block, "REPLACE_AFTER_S", 1)
    monkeypatch.setattr(journal, "MIN_CHECKPOINT_BYTES", 0)
    monkeypatch.setattr(storage, "MAX_HISTORY_BYTES", 1000)
    certain, possible = collections.Counter[str](), collections.Counter[str]()

    async def attempt(key: str) -> None:
        possible[key] += 1
        try:
            await like(key)
        except CoterieError as error:
            possible[key] -= error.outcome is Outcome.NOT_APPLIED
        else:
            certain[key] += 1

    await site.start("abcd", spread)
    async with site.world.storm(30, hosts=list("abcd"), use_swarm=False):
        for host, key in zip("abcd" * 100, itertools.cycle(KEYS[:7])):
            if site.up(host):
                site.on(host, attempt(key))
            await asyncio.sleep(0.075)
    await asyncio.sleep(12)
    site.errors.clear()
    await site.start("".join(host for host in "abcd" if not site.up(host)), spread)
    await asyncio.sleep(12)
    counts = await site.contents("a", likes)
    for key in KEYS[:7]:
        assert 0 < certain[key] <= counts[key].value <= possible[key]
        assert [await site.on(host, likes.get(key)) for host in holders(site, key)] == [counts[key]] * 2


@pytest.mark.slow("src/coterie/replication")
@pytest.mark.parametrize(
    ("function", "old", "new"),
    [
        (Synchronizer.handed_off, "and all(", "and None not in owners or False and all("),
        (ReplicaLog._reset, "self.writer: int = ", "self.writer = vars(self).get('writer') or "),
    ],
    ids=["a hint is dropped too early", "dots are reused after a hand-off"],
)
def test_a_broken_hand_off_is_caught(function: object, old: str, new: str) -> None:
    with fails_with_mutant(function, old, new):
        test_a_node_keeps_writes_for_unreachable_owners_and_hands_them_off()
