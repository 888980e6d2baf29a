"""Garbage collection, wrong clocks and changed types, on whole nodes in virtual time."""

from __future__ import annotations

import asyncio
import logging
import random
import shutil
from collections.abc import Callable, Coroutine
from dataclasses import replace
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any

import pytest
from crdt_nodes import Clashing, New, Nodes, Old
from safeguards import fails_without
from virtual import simulate, until

from coterie import AddWinsSet, Counter, Register, RemoveWinsSet
from coterie.errors import InvalidConfiguration
from coterie.node import Node
from coterie.node.compatibility import Verdict, compare
from coterie.state import crdt
from coterie.state.merged import garbage
from coterie.state.merged.block import ReplicationBlock
from coterie.state.merged.sync import Push, Request

YEAR_S = 365 * 86_400


@pytest.fixture(autouse=True)
def frequent_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.state.merged.block.COLLECT_S", 0.5)


@pytest.mark.parametrize("options", [{}, {"replicas": 2}, {"consistency": "causal"}])
def test_deleted_keys_leave_nothing(options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage, "MAX_KEYS", 3)

    async def scenario() -> None:
        async with Nodes(New, 3, **options) as nodes:
            for key in "abcdefghij":
                await nodes.on(0).put(key, {"likes": 1, "members": ["ada"], "body": "hi"})
            await asyncio.sleep(1)
            for key in "abcdefghij":
                await nodes.on(1).update(key, lambda post: post.members.remove("ada"))
                await nodes.on(1).delete(key)
            await until(lambda: not any(map(nodes.entries, range(3))), 20)

    simulate(scenario)


async def tombstones_wait_for_a_node_that_is_cut_off() -> None:
    async with Nodes(New) as nodes:
        lead = ["n-1", "n-2"].index(nodes.block(0).roster.owners("m")[0])
        await nodes.on(1 - lead).put("k", {"likes": 10}, write=2)
        nodes.link("n-2", up=False)
        await nodes.on(lead).update("k", lambda post: (post.likes.reset(), post.members.remove("ada")))
        await asyncio.sleep(10)
        await nodes.on(1 - lead).update("k", lambda post: (post.likes.add(), post.members.add("ada")))
        nodes.link("n-2", up=True)
        assert await nodes.values() == [{"likes": 1, "members": set(), "body": None}] * 2

        lost = await nodes.kill(1)
        await nodes.on(0).delete("k")
        await nodes.on(0).update("k", lambda post: post.members.remove("bob"))
        await asyncio.sleep(5)
        assert nodes.entries()
        await nodes.block(0).forget(lost.name)
        await until(lambda: not nodes.entries(), 10)


async def forget_and_return(nodes: Nodes, late: Callable[[New], object], *, restart: bool = False) -> None:
    """n-2 makes a `late` write while it is cut off. n-1 empties the key, forgets n-2, and collects."""
    await asyncio.sleep(3)
    await nodes.on(1).put("k", {"likes": 10, "body": "hi"}, write=2)
    nodes.link("n-2", up=False)
    await nodes.on(1).update("k", late)
    if restart:
        await nodes.restart(await nodes.kill(1))
    await nodes.on(0).update("k", lambda post: post.members.remove("ada"))
    await nodes.on(0).delete("k")
    await nodes.block(0).forget("n-2")
    await until(lambda: not nodes.entries(), 20)
    nodes.link("n-2", up=True)
    await asyncio.sleep(10)


async def a_forgotten_node_undoes_no_removal_until_it_is_accepted(
    late: Callable[[New], object] = lambda post: post.members.add("ada"), **options: Any
) -> None:
    async with Nodes(New, **options) as nodes:
        await forget_and_return(nodes, late, restart=bool(options))
        assert not nodes.entries()
        assert "coterie maps accept" in str(nodes.nodes[1].ready())

        await nodes.restart(await nodes.kill(0))
        assert not list(nodes.block(1).not_ready())
        stopped = await nodes.stop(0)
        beside = f"{nodes.nodes[0].config.data}/n.replicas/n-2"
        shutil.copytree(f"{stopped.config.data}/n.replicas/n-2", beside, copy_function=shutil.copyfile)
        await asyncio.sleep(12)  # A neighbour must not adopt its directory either.
        await nodes.restart(stopped)
        assert not nodes.entries()

        await nodes.block(0).accept("n-2")
        await until(lambda: nodes.entries(0) == nodes.entries(1) > 0, 20)
        await until(lambda: not list(nodes.block(1).not_ready()), 20)


@pytest.mark.parametrize("options", [{"replicas": 2}, {"consistency": "causal"}])
def test_counters_are_quarantined_too(options: dict[str, Any]) -> None:
    simulate(
        lambda: a_forgotten_node_undoes_no_removal_until_it_is_accepted(
            lambda post: post.likes.add(), **options
        )
    )


async def a_forgotten_node_rejoins_once_its_writes_are_harmless() -> None:
    async with Nodes(New) as nodes:
        await forget_and_return(nodes, lambda post: post.members.add("ada"))
        await nodes.on(1).update("k", lambda post: (post.members.remove("ada"), post.likes.add()))
        assert await nodes.values(15) == [{"likes": 1, "members": set(), "body": None}] * 2


async def a_frozen_node_that_was_forgotten_cannot_push() -> None:
    async with Nodes(New) as nodes:
        await forget_and_return(nodes, lambda post: post.members.add("ada"))
        ours, theirs = (nodes.block(index).storage.log("m") for index in (0, 1))
        push = Push(ours.writer, 0, list(theirs.changes_since(ours.seen)))  # Sent before it heard the news.
        await nodes.block(0).sync._answer(Request("n-2", {"m": push}))
        assert not nodes.entries()

        config = (await nodes.stop(1)).config  # On an empty disk, it needs no operator.
        await nodes._start(replace(config, data=f"{config.data}/empty"))
        await nodes.on(1).put("k", {"members": ["bob"]}, write=2)


async def tombstones_wait_for_the_update_of_a_slow_caller() -> None:
    async with Nodes(RemoveWinsSet[str], 1) as nodes, nodes.caller() as caller:
        messenger = caller.runtime.block(ReplicationBlock).messenger
        ask = messenger.ask

        async def slowly(node: object, question: str, *rest: object) -> Any:
            if question == "commit":
                await nodes.on(0).update("k", lambda members: members.remove("ada"))
                await asyncio.sleep(1.5)
            return await ask(node, question, *rest)

        messenger.ask = slowly
        await nodes.maps[nodes.app].update("k", lambda members: members.add("ada"))
        assert (await nodes.values(), nodes.entries()) == ([set()], 0)


async def tombstones_stay_if_any_node_serves_edges() -> None:
    async with Nodes(RemoveWinsSet[str]) as nodes:
        follower = ["n-1", "n-2"].index(nodes.block(0).roster.owners("m")[1])
        nodes.block(follower).edge_maps.add("m")
        await nodes.on(0).update("k", lambda members: members.remove("ada"))
        await asyncio.sleep(5)
        assert nodes.entries() == 1


async def counters_stay_exact_and_small_through_crashes(seed: int = 0) -> None:
    draw, total = random.Random(seed), 0
    async with Nodes(Counter, 3) as nodes:
        for _ in range(12):
            nodes.link(f"n-{draw.randint(1, 3)}", up=draw.random() < 0.8)
            for index in range(3):
                await asyncio.sleep(draw.random())
                await nodes.on(index).update("k", Counter.add)
                total += 1
            await nodes.restart(await nodes.kill(draw.randrange(3)))
        for node in nodes.nodes:
            nodes.link(node.name, up=True)
        assert await nodes.values(10) == [total] * 3
        assert nodes.entries() <= 5


async def a_copied_disk_does_not_fold_the_totals_of_its_original() -> None:
    async with Nodes(Counter, 1) as nodes:
        await nodes.on(0).update("k", Counter.add)
        original = await nodes.restart(await nodes.kill(0))
        await nodes.on(0).update("k", Counter.add)
        await asyncio.sleep(1)
        data = original.config.data
        shutil.copytree(
            f"{data}/n.replicas/n-1", f"{data}/copy/n.replicas/n-2", copy_function=shutil.copyfile
        )
        nodes.link("n-2", up=False)
        await nodes._start(replace(original.config, name="n-2", data=f"{data}/copy"))
        await nodes.block(1).forget("n-1")
        await asyncio.sleep(5)
        await nodes.on(0).update("k", Counter.add)
        nodes.link("n-2", up=True)
        assert await nodes.values() == [3, 3]


async def start_clone(nodes: Nodes, original: Node, files: dict[Path, bytes]) -> None:
    """Start a node on the very same inodes, as after a block-level copy to another machine."""
    for path, content in files.items():
        path.write_bytes(content)
    nodes.ahead_s += 3  # So its machine has booted at another time.
    await nodes.restart(original)
    await asyncio.sleep(10)


def files_of(nodes: Nodes, index: int) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in nodes.block(index).storage.directory.glob("*.journal")}


async def a_cloned_disk_does_not_fold_totals_that_its_original_continues() -> None:
    async with Nodes(Counter) as nodes:
        await nodes.on(1).update("k", Counter.add)
        await nodes.restart(await nodes.kill(1))
        await nodes.on(1).update("k", Counter.add, write=2)
        files, log = files_of(nodes, 1), nodes.block(1).storage.log("m")
        nodes.link("n-2", up=False)
        await nodes.on(1).update("k", Counter.add)
        original = await nodes.kill(1)
        await asyncio.sleep(0.1)
        nodes.link("n-2", up=True)
        await start_clone(nodes, original, files)
        await nodes.block(0).storage.log("m").join(*log.snapshot())
        assert await nodes.values() == [3, 3]

        await nodes.on(1).update("k", Counter.add)
        await start_clone(nodes, await nodes.stop(1), {})  # After a clean stop, it may fold.
        assert (await nodes.values(0), nodes.entries()) == ([4, 4], 2)


async def two_clones_of_a_single_node_do_not_both_fold() -> None:
    async with Nodes(Counter, 1) as nodes:
        await nodes.on(0).update("k", Counter.add)
        await nodes.restart(await nodes.stop(0))
        await nodes.on(0).update("k", Counter.add)
        paths, original = files_of(nodes, 0), await nodes.stop(0)
        files = {path: path.read_bytes() for path in paths}
        await start_clone(nodes, original, files)
        first = nodes.block(0).storage.log("m")
        await start_clone(nodes, await nodes.stop(0), files)
        await nodes.block(0).storage.log("m").join(*first.snapshot())
        assert await nodes.values(0) == [2]


async def a_clock_a_year_ahead_wins_nothing() -> None:
    logging.getLogger("coterie.replication").addHandler(log := BufferingHandler(1000))
    try:
        async with Nodes(Register[str]) as nodes:
            nodes.ahead_s = YEAR_S
            wrong: Any = await nodes.add()
            nodes.link("n-3", up=False)
            await asyncio.sleep(10)
            await nodes.on(2).put("k", "earlier")
            await asyncio.sleep(1)
            await nodes.on(0).put("k", "later")
            nodes.link("n-3", up=True)
            assert await nodes.values() == ["later"] * 3
            (error,) = [each.getMessage() for each in log.buffer if "clock" in each.msg]
            assert "31,536,000 s ahead of" in error

            wrong.clock.ahead_s = 0
            assert nodes.block(2).clock.skew_s == 0
            async with nodes.caller():
                await nodes.maps[nodes.app].put("k", "by a caller", write=3)
            ((*_, content),) = nodes.block(0).storage.log("m").get("m/k")
            assert int.from_bytes(content[: crdt.paths.STAMP_BYTES]) / 1000 < wrong.clock.time() + 10
    finally:
        logging.getLogger("coterie.replication").removeHandler(log)


async def a_write_from_the_future_is_replaced_by_the_next() -> None:
    async with Nodes(Register[str], 1) as nodes:
        nodes.ahead_s = YEAR_S
        nodes.link("n-2", up=False)
        await nodes.add()
        await nodes.on(1).put("k", "future")
        nodes.link("n-2", up=True)
        assert await nodes.values() == ["future"] * 2
        await nodes.on(0).put("k", "now")
        assert await nodes.values() == ["now"] * 2
        assert nodes.block(0).clock.skew_s == 0


async def another_type_is_refused_and_the_old_one_still_starts() -> None:
    async with Nodes(AddWinsSet[str], 1) as nodes:
        await nodes.on(0).put("k", {"a"})
        nodes.declare(AddWinsSet[int])
        with pytest.raises(InvalidConfiguration, match=r"node n-1: `value\[\]` is int here, but str there"):
            await nodes.add()
        async with nodes.caller():
            with pytest.raises(InvalidConfiguration, match="node n-1"):
                await nodes.maps[nodes.app].put("k", {1})
        stopped = await nodes.stop(0)
        with pytest.raises(InvalidConfiguration, match="the data in"):
            await nodes.restart(stopped)
        nodes.declare(AddWinsSet[str])
        await nodes.restart(stopped)
        assert await nodes.values(0) == [{"a"}]


async def a_node_that_started_alone_with_another_type_is_kept_apart() -> None:
    async with Nodes(AddWinsSet[str], 1) as nodes:
        await nodes.on(0).put("k", {"a"})
        nodes.declare(AddWinsSet[int])
        nodes.link("n-2", up=False)
        await nodes.add()
        await nodes.on(1).put("k", {1})
        nodes.link("n-2", up=True)
        assert [len(value) for value in await nodes.values()] == [1, 1]
        assert list(nodes.block(0).roster.mismatches) == [("n-2", "m")]

        nodes.declare(AddWinsSet[str])
        await nodes.restart(await nodes.stop(0))
        wrong = await nodes.stop(0)
        await nodes._start(replace(wrong.config, data=f"{wrong.config.data}/empty"))
        assert await nodes.values() == [{"a"}] * 2


async def an_old_version_keeps_the_fields_that_it_does_not_know() -> None:
    async with Nodes(Old, 1) as nodes:
        nodes.declare(New)
        await nodes.add()
        await nodes.on(1).put("k", {"members": ["ada"], "body": "hi"}, write=2)
        await nodes.kill(1)
        await nodes.on(0).put("k", {"likes": 1})
        stopped = await nodes.stop(0)
        nodes.declare(Clashing)
        with pytest.raises(InvalidConfiguration, match=r"`value\.members` is Counter here"):
            await nodes.restart(stopped)
        nodes.declare(New)
        await nodes.restart(stopped)
        assert await nodes.values(0) == [{"likes": 1, "members": {"ada"}, "body": "hi"}]


Scenario = Callable[[], Coroutine[Any, Any, None]]
MUTANTS: dict[str, Scenario] = {
    "notices of quarantine": a_forgotten_node_undoes_no_removal_until_it_is_accepted,
    "quarantined directories are not adopted": a_forgotten_node_undoes_no_removal_until_it_is_accepted,
    "a new writer in quarantine": a_forgotten_node_rejoins_once_its_writes_are_harmless,
    "quarantined nodes cannot push": a_frozen_node_that_was_forgotten_cannot_push,
    "collection spares maps of edges": tombstones_stay_if_any_node_serves_edges,
    "collection waits for every replica": tombstones_wait_for_a_node_that_is_cut_off,
    "collection waits for callers": tombstones_wait_for_the_update_of_a_slow_caller,
    "totals of ended writers are folded": counters_stay_exact_and_small_through_crashes,
    "a copied disk has another lock file": a_copied_disk_does_not_fold_the_totals_of_its_original,
    "a cloned disk has no clean stop": a_cloned_disk_does_not_fold_totals_that_its_original_continues,
    "a lone node does not fold after a reboot": two_clones_of_a_single_node_do_not_both_fold,
    "writes use the median clock": a_clock_a_year_ahead_wins_nothing,
    "callers use a replica's clock": a_clock_a_year_ahead_wins_nothing,
    "one wrong clock is no majority": a_write_from_the_future_is_replaced_by_the_next,
    "types are checked against the disk": another_type_is_refused_and_the_old_one_still_starts,
    "incompatible types are kept apart": a_node_that_started_alone_with_another_type_is_kept_apart,
    "types include the fields of peers": an_old_version_keeps_the_fields_that_it_does_not_know,
}


@pytest.mark.parametrize("scenario", list(dict.fromkeys(MUTANTS.values())))
def test_that(scenario: Scenario) -> None:
    simulate(scenario)


@pytest.mark.parametrize("seed", range(1, 4))
def test_counters_stay_exact_in_more_universes(seed: int) -> None:
    simulate(lambda: counters_stay_exact_and_small_through_crashes(seed), seed)


@pytest.mark.parametrize("safeguard", MUTANTS)
def test_a_broken_safeguard_is_caught(safeguard: str) -> None:
    with fails_without(safeguard):
        simulate(MUTANTS[safeguard])


@pytest.mark.parametrize(
    ("old", "new", "options", "verdicts"),
    [
        (Old, New, {}, []),
        (New, Clashing, {}, [Verdict.BREAKS]),
        (Old, Old, {"consistency": "causal"}, [Verdict.BREAKS]),
        (Register[int], Register[int | str], {}, [Verdict.TWO_STEPS]),
    ],
)
def test_versions_are_compared(old: Any, new: Any, options: dict[str, Any], verdicts: list[Verdict]) -> None:
    assert [each.verdict for each in compare(Nodes(old).app, Nodes(new, **options).app)] == verdicts
