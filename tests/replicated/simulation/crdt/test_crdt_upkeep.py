"""Garbage collection, wrong clocks and changed types, on whole nodes in virtual time."""

import asyncio
import logging
import random
import shutil
from collections.abc import Callable, Coroutine
from dataclasses import replace
from logging.handlers import BufferingHandler
from typing import Any

import pytest
from crdt_nodes import Clashing, New, Nodes, Old
from virtual import simulate, until

from coterie.errors import InvalidConfiguration
from coterie.replicated import AddWinsSet, PNCounter, Register, RemoveWinsSet, crdt
from coterie.replicated.merged.block import ReplicationBlock
from coterie.replicated.merged.persistence import compactor
from coterie.testing.review.compatibility import Compatibility, compare

pytestmark = pytest.mark.ci

YEAR_S = 365 * 86_400


@pytest.fixture(autouse=True)
def short_horizon(monkeypatch: pytest.MonkeyPatch) -> None:
    """The horizon is five seconds."""
    monkeypatch.setattr(compactor, "MARK_S", 0.5)
    monkeypatch.setattr(compactor, "COMPACT_EVERY_S", 0.7)


@pytest.mark.parametrize("options", [{}, {"consistency": "causal"}])
def test_deleted_keys_leave_nothing(options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "_BATCH_KEYS", 3)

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
        lead, other = nodes.compactor(), 1 - nodes.compactor()
        await nodes.on(other).put("k", {"likes": 10}, durable=True)
        await nodes.on(lead).get("k", fresh=True)
        nodes.link(nodes.nodes[other].name, up=False)
        await nodes.on(lead).update("k", lambda post: (post.likes.reset(), post.members.remove("ada")))
        await asyncio.sleep(3)
        await nodes.on(other).update("k", lambda post: (post.likes.add(), post.members.add("ada")))
        nodes.link(nodes.nodes[other].name, up=True)
        assert await nodes.values() == [{"likes": 1, "members": set(), "body": None}] * 2

        await nodes.kill(other)  # Nobody waits for it beyond the horizon.
        await nodes.on(0).delete("k")
        await nodes.on(0).update("k", lambda post: post.members.remove("bob"))
        await asyncio.sleep(3)
        assert nodes.entries()
        await until(lambda: not nodes.entries(), 10)


async def a_node_that_returns_after_the_horizon_adds_only_what_is_new(**options: Any) -> None:
    async with Nodes(New, **options) as nodes:
        lead, other = nodes.compactor(), 1 - nodes.compactor()
        late = nodes.nodes[other].name
        await nodes.on(other).put("k", {"likes": 10, "members": ["bob"], "body": "hi"}, durable=True)
        await nodes.on(lead).get("k", fresh=True)
        nodes.link(late, up=False)
        await nodes.on(other).update("k", lambda post: (post.likes.add(), post.members.add("ada")))
        await nodes.on(lead).delete("k")
        await until(lambda: not nodes.entries(lead), 20)
        if options:
            await nodes.restart(await nodes.kill(other))
        nodes.link(late, up=True)
        for _ in range(2):  # The second time, all garbage has gone.
            assert await nodes.values(10) == [{"likes": 1, "members": {"ada"}, "body": None}] * 2


def test_a_causal_map_takes_a_late_node_back_too() -> None:
    simulate(lambda: a_node_that_returns_after_the_horizon_adds_only_what_is_new(consistency="causal"))


async def tombstones_wait_for_the_update_of_a_slow_caller() -> None:
    async with Nodes(RemoveWinsSet[str], 1) as nodes, nodes.caller() as caller:
        messenger = caller.runtime.block(ReplicationBlock).messenger
        ask = messenger.ask

        async def slowly(node: object, question: str, *rest: object) -> Any:
            if question == "update":
                await nodes.on(0).update("k", lambda members: members.remove("ada"))
                await asyncio.sleep(1.5)
            return await ask(node, question, *rest)

        messenger.ask = slowly
        await nodes.maps[nodes.app].update("k", lambda members: members.add("ada"))
        assert (await nodes.values(10), nodes.entries()) == ([set()], 0)


async def counters_stay_exact_and_small_through_crashes(seed: int = 0) -> None:
    draw, total = random.Random(seed), 0
    async with Nodes(PNCounter, 3) as nodes:
        for _ in range(12):
            nodes.link(f"n-{draw.randint(1, 3)}", up=draw.random() < 0.8)
            for index in range(3):
                await asyncio.sleep(draw.random())
                await nodes.on(index).update("k", PNCounter.add)
                total += 1
            await nodes.restart(await nodes.kill(draw.randrange(3)))
        for node in nodes.nodes:
            nodes.link(node.name, up=True)
        assert await nodes.values(10) == [total] * 3
        assert await nodes.values(20) == [total] * 3
        assert nodes.entries() <= 5


async def a_copied_disk_and_its_original_continue_totals_that_were_folded() -> None:
    async with Nodes(PNCounter, 1) as nodes:
        await nodes.on(0).update("k", PNCounter.add)
        original = await nodes.restart(await nodes.kill(0))
        await nodes.on(0).update("k", PNCounter.add)
        data = original.config.data
        shutil.copytree(
            f"{data}/n.replicas/n-1", f"{data}/copy/n.replicas/n-2", copy_function=shutil.copyfile
        )
        await nodes._start(replace(original.config, name="n-2", data=f"{data}/copy"))
        for total in (4, 6):
            await until(lambda: nodes.entries(0) == nodes.entries(1) == 1, 40)
            for index in range(2):
                await nodes.on(index).update("k", PNCounter.add)
            assert await nodes.values(1) == [total] * 2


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

            wrong._clock.ahead_s = 0
            assert nodes.block(2).messenger.clock.skew_s == 0
            async with nodes.caller():
                await nodes.maps[nodes.app].put("k", "by a caller", durable=True)
            assert await nodes.values(1) == ["by a caller"] * 3
            ((*_, content),) = nodes.block(0).storage.logs["m"].view.get("m/k")
            assert int.from_bytes(content[: crdt.paths.STAMP_BYTES]) / 1000 < wrong._clock.time() + 10
    finally:
        logging.getLogger("coterie.replication").removeHandler(log)


async def a_write_from_the_future_is_replaced_by_the_next() -> None:
    async with Nodes(Register[str], 1) as nodes:
        nodes.ahead_s = YEAR_S
        await nodes.add()
        with pytest.MonkeyPatch.context() as patch:  # This write is stamped with the wrong clock.
            patch.setattr(
                "coterie.replicated.merged.skew.CheckedClock.now", lambda clock: clock._clock.time()
            )
            await nodes.on(1).put("k", "future")
        assert await nodes.values() == ["future"] * 2
        await nodes.on(0).put("k", "now")
        assert await nodes.values() == ["now"] * 2
        assert nodes.block(0).messenger.clock.skew_s == 0


async def another_type_is_refused_and_the_old_one_still_starts() -> None:
    async with Nodes(AddWinsSet[str], 1) as nodes:
        await nodes.on(0).put("k", {"a"})
        nodes.declare(AddWinsSet[int])
        with pytest.raises(InvalidConfiguration, match=r"its data: `value\[\]` is int here, but str there"):
            await nodes.add()
        async with nodes.caller():
            with pytest.raises(InvalidConfiguration, match="node n-1"):
                await nodes.maps[nodes.app].put("k", {1})
        stopped = await nodes.stop(0)
        with pytest.raises(InvalidConfiguration, match="its data"):
            await nodes.restart(stopped)
        nodes.declare(AddWinsSet[str])
        await nodes.restart(stopped)
        assert await nodes.values(0) == [{"a"}]


async def a_node_does_not_start_alone_with_another_type() -> None:
    """It would pass values to its peers that they cannot read."""
    async with Nodes(AddWinsSet[str]) as nodes:
        await nodes.on(1).put("k", {"a"}, durable=True)
        stopped = await nodes.stop(1)
        nodes.network.cut("n-2", "log")
        nodes.declare(AddWinsSet[int])
        with pytest.raises(InvalidConfiguration, match=r"the data in .* is int here, but str there"):
            await nodes.restart(stopped)
        nodes.declare(AddWinsSet[str])
        await nodes.restart(stopped)
        assert await nodes.values() == [{"a"}] * 2


async def an_old_version_keeps_the_fields_that_it_does_not_know() -> None:
    async with Nodes(Old, 1) as nodes:
        nodes.declare(New)
        await nodes.add()
        await nodes.on(1).put("k", {"members": ["ada"], "body": "hi"}, durable=True)
        await nodes.kill(1)
        await nodes.on(0).put("k", {"likes": 1})
        nodes.declare(Old)
        await nodes.restart(await nodes.stop(0))
        stopped = await nodes.stop(0)
        nodes.declare(Clashing)
        with pytest.raises(InvalidConfiguration, match=r"`value\.members` is Counter here"):
            await nodes.restart(stopped)
        nodes.declare(New)
        await nodes.restart(stopped)
        assert await nodes.values(0) == [{"likes": 1, "members": {"ada"}, "body": "hi"}]


Scenario = Callable[[], Coroutine[Any, Any, None]]


@pytest.mark.parametrize(
    "scenario",
    [
        tombstones_wait_for_a_node_that_is_cut_off,
        a_node_that_returns_after_the_horizon_adds_only_what_is_new,
        counters_stay_exact_and_small_through_crashes,
        a_clock_a_year_ahead_wins_nothing,
        another_type_is_refused_and_the_old_one_still_starts,
        an_old_version_keeps_the_fields_that_it_does_not_know,
        tombstones_wait_for_the_update_of_a_slow_caller,
        a_copied_disk_and_its_original_continue_totals_that_were_folded,
        a_write_from_the_future_is_replaced_by_the_next,
        a_node_does_not_start_alone_with_another_type,
    ],
)
def test_that(scenario: Scenario) -> None:
    simulate(scenario)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(1, 4))
def test_counters_stay_exact_in_more_universes(seed: int) -> None:
    simulate(lambda: counters_stay_exact_and_small_through_crashes(seed), seed)


@pytest.mark.parametrize(
    ("old", "new", "options", "verdicts"),
    [
        (Old, New, {}, []),
        (New, Clashing, {}, [Compatibility.BREAKS]),
        (Old, Old, {"consistency": "causal"}, [Compatibility.BREAKS]),
        (Register[int], Register[int | str], {}, [Compatibility.TWO_STEPS]),
    ],
)
def test_compare_judges_changes_of_crdt_types(
    old: Any, new: Any, options: dict[str, Any], verdicts: list[Compatibility]
) -> None:
    assert [each.verdict for each in compare(Nodes(old).app, Nodes(new, **options).app)] == verdicts
