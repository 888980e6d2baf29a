"""`replicas=N`: placement, rebalancing, hinted hand-off, lost nodes, and storms of faults."""

from __future__ import annotations

import asyncio
import collections
import itertools
import os
import subprocess
import sys
from collections.abc import Awaitable
from pathlib import Path

import pytest
from replica_site import Site, like, likes, simulated, spread, until
from safeguards import fails_without

from coterie import App, CoterieError, Counter, Outcome, Unavailable
from coterie.state.merged import block, journal, storage
from coterie.state.merged.access import Access
from coterie.state.merged.roster import ReplicaState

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
            with pytest.raises(Unavailable) as error:
                await site.on("a", attempt)
            assert error.value.outcome is Outcome.NOT_APPLIED
        site.world.heal()
        await site.agree("abc", ONCE | {key: total}, likes)
        assert holders(site, key) == "bc"


async def refused(attempt: Awaitable[object], match: str) -> None:
    with pytest.raises(Unavailable, match=match):
        await attempt


@simulated
async def test_a_read_of_all_replicas_finds_a_hint_or_fails(site: Site) -> None:
    await site.start("abc", spread)
    await site.connect("x", spread)
    await site.on("a", like(*KEYS, write=2))
    await asyncio.sleep(3)
    key = next(key for key in KEYS if holders(site, key) == "bc")
    site.world.partition("a", ["b", "c"])
    await site.on("a", like(key))
    assert await site.on("x", likes.get(key, read=2)) == 2
    await refused(site.on("b", likes.get(key, read=2)), "needs every node")


@simulated
async def test_quorums_overlap_when_two_sides_disagree_about_the_owners(site: Site) -> None:
    await site.start("abc", spread)
    await site.on("a", like(*KEYS, write=2))
    await asyncio.sleep(3)
    key, other = (next(key for key in KEYS if holders(site, key) == pair) for pair in ("bc", "ab"))
    site.world.partition("c")
    access = site.nodes["a"].runtime.bindings[Access, likes]
    voter = access._source("c")
    await site.on("a", give_up_on(site.block("a"), "c"))
    assert access._source("c") is voter  # A read that is under way must not count it twice.
    await until(lambda: holders(site, key) == "abc")
    await site.on("a", like(other, write=2))
    await refused(site.on("a", like(key, write=2)), "A former owner still counts")
    assert await site.on("c", likes.get(key)) == 1  # That is why.
    site.world.kill("c")
    await site.on("a", site.block("a").forget("c"))
    await site.on("a", like(key, write=2))


async def give_up_on(node: block.ReplicationBlock, name: str) -> None:
    node.roster.mark(name, ReplicaState.AWAY)


@simulated
async def test_keys_of_stopped_nodes_do_not_read_as_empty(site: Site) -> None:
    await site.start("abc", spread)
    await site.on("a", like(*KEYS, write=2))
    await asyncio.sleep(3)
    absent, here = (next(key for key in KEYS if holders(site, key) == pair) for pair in ("bc", "ab"))
    await site.stop("abc")
    await site.start("d", spread)  # It has met none of them.
    await refused(site.on("d", likes.get(here)), "bring back a, b, c")
    await refused(site.on("d", anext(likes.scan())), "no replica of the map 'likes' answered")
    await refused(site.on("d", like(here)), "bring back a, b, c")
    await site.start("a", spread)
    assert not site.nodes["a"].ready()
    assert await site.on("d", likes.get(here)) == 1
    for attempt in (likes.get(absent), likes.delete(absent), anext(likes.scan())):
        await refused(site.on("a", attempt), "bring back b, c")
    await site.on("a", like(absent))
    await site.start("b", spread)
    await site.agree("abd", ONCE | {absent: 2}, likes)


@simulated
async def test_a_node_takes_over_the_partitions_of_unused_directories_beside_it(site: Site) -> None:
    await site.start("abc", spread)
    await site.on("a", like(*KEYS, write=2))
    for host in "abc":
        site.world.kill(host)
    site.restore("a", site.files("c") | site.files("b") | site.files("a"))
    await site.start("a", spread)
    await site.agree("a", ONCE, likes)


@simulated
async def test_one_replica_takes_no_hints_and_moves_with_a_rolling_restart(site: Site) -> None:
    program = App("shop")
    views = program.map("views", Counter, consistency="eventual", replicas=1)
    await site.start("a", program)
    await site.on("a", views.put("home", 1))
    await site.start("b", program)
    for host, other in ("ab", "ba"):
        await site.stop(host)
        assert site.block(other).roster.records[host].state is ReplicaState.STOPPED
        assert await site.on(other, views.get("home")) == 1
        await site.start(host, program)
    await asyncio.sleep(2)
    (owner,) = site.block("a").roster.holders(views.log_name("views/home"))
    site.world.kill(owner)
    await refused(site.on("ab".strip(owner), views.put("home", 2)), "no replica")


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


@pytest.mark.engines
@pytest.mark.parametrize("seed", range(int(os.environ.get("COTERIE_STORMS", "3"))))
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


HINTS = test_a_node_keeps_writes_for_unreachable_owners_and_hands_them_off
STOPPED = test_keys_of_stopped_nodes_do_not_read_as_empty
MUTANTS = {
    "hints stay until the owners have them": HINTS,
    "a new writer after a hand-off": HINTS,
    "reads of all replicas find hints": test_a_read_of_all_replicas_finds_a_hint_or_fails,
    "write quorums count former owners": test_quorums_overlap_when_two_sides_disagree_about_the_owners,
    "new owners wait for absent holders": STOPPED,
    "the registry of replicas": STOPPED,
}


@pytest.mark.parametrize("safeguard", MUTANTS)
def test_a_broken_hand_off_is_caught(safeguard: str) -> None:
    with fails_without(safeguard):
        MUTANTS[safeguard]()


@pytest.mark.engines
def test_quorums_overlap_in_universes_of_faults() -> None:
    command = [sys.executable, "-m", "coterie", "sim", str(Path(__file__).with_name("quorums.py"))]
    command += ["--nodes=5", "--time=6s", "--intensity=10", "--universes=4", "--jobs=1", "--shrink=0"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout
    assert "quorum reads" in ended.stdout
