"""A message takes effect once, whatever happens to any commit. Each safeguard has a mutant."""

import asyncio
from typing import Any

import pytest
from actor_kit import ActorCluster, Notes, Pads, host_of, virtual
from mutation import fails_with_mutant
from test_actor_messages import outcomes
from virtual import Fault

from coterie import Actor, App, CoterieError, Outcome, Unavailable, deadline, step
from coterie.calls.services import ServiceBinding
from coterie.kernel.partitions.groups import Ownership
from coterie.work.actors.activation import Activation
from coterie.work.actors.client import ActorRemote
from coterie.work.actors.host import Partition
from coterie.work.actors.records import partition_of
from coterie.work.actors.saving import Saver

COMMITS = 8
"""The intent, a step, the other actor and this one: for the message, and again for its reminder."""


@virtual
async def fault_at(number: int, fault: Fault) -> None:
    async with Pads(3) as c:
        a, b, commits = c.key_on(1), c.key_on(2), []

        def choose(write: str) -> Fault | None:
            if "/map/" not in write and "/reminder/" not in write:
                return None
            commits.append(write)
            return fault if len(commits) == number else None

        c.fault = choose
        await c.pad(a).spread("x", b)
        await asyncio.sleep(8)
        assert len(commits) >= number if number else len(commits) == COMMITS
        for key in (a, b):
            assert await c.pad(key).read() == ["x", "x again"]
            assert await c.saved.get(key) == Notes(["x", "x again"])
        assert [each.value async for each in c.counts.scan()] == [1, 1]


@pytest.mark.slow("src/coterie/actors", "src/coterie/sharding")
@pytest.mark.parametrize("fault", [("killed", 0), ("killed", 2), ("lost", 0), ("late", 0.5), ("frozen", 3)])
def test_a_fault_at_every_commit(fault: Fault) -> None:
    for number in range(1, COMMITS + 1):
        fault_at(number, fault)


def test_the_number_of_commits() -> None:
    fault_at(0, ("lost", 0))


def a_nested_call_is_not_repeated() -> None:
    fault_at(4, ("late", 0.5))


@virtual
async def a_lost_answer_is_looked_up() -> None:
    async with Pads() as c:
        c.once("/map/", ("lost", 0))
        assert await outcomes(c.pad("a").add("x")) == [["x"]]


@virtual
async def a_delayed_first_attempt_has_no_effect() -> None:
    async with Pads() as c:
        c.nodes[0].runtime.bindings[ServiceBinding, c.app.services["Pad"]].send.__self__._new_id = lambda: (
            "the same"
        )
        assert [await c.pad("a").add("x") for _ in range(2)] == [["x"], ["x"]]


@virtual
async def a_write_behind_its_back_is_kept() -> None:
    async with Pads() as c:
        await c.pad("a").add("x")
        await c.saved.put("a", Notes(["outside"]))
        assert await c.pad("a").add("y") == ["outside", "y"]


@virtual
async def a_node_without_its_lease_answers_no_read() -> None:
    async with Pads(2) as c:
        pad, cut = c.pad(c.key_on(1)), c.nodes[1]
        await pad.add("old")
        c.frozen[cut.name] = asyncio.get_running_loop().time() + 4
        await asyncio.sleep(2)
        await pad.add("new")
        assert await c.call_from(cut, pad.read) == ["old", "new"]


@virtual
async def a_former_owner_cannot_commit() -> None:
    async with Pads(2) as c:
        pad = c.pad(c.key_on(1))
        c.once("/map/", ("frozen", 3))
        adding = asyncio.ensure_future(c.call_from(c.nodes[1], pad.add, "x"))
        await asyncio.sleep(2)
        assert await pad.read() == []
        await adding
        assert await pad.read() == ["x"]


@virtual
async def a_commit_in_doubt_cannot_arrive_after_the_next_activation() -> None:
    async with Pads() as c:
        c.once("/map/", ("late", 1))
        with deadline(0.03), pytest.raises(Unavailable) as raised:
            await c.pad("a").add("x")
        assert raised.value.outcome is Outcome.UNKNOWN
        assert await c.pad("a").read() == []
        await asyncio.sleep(2)
        assert await c.saved.get("a") is None


@virtual
async def unsaved_state_does_not_leak() -> None:
    async with Pads() as c:
        pad = c.pad("a")
        await pad.read()
        c.once("/map/", ("late", 1))
        with deadline(0.03):
            ended = await outcomes(pad.add("x"), pad.read(), pad.slow("y", 0))
        assert all(isinstance(each, CoterieError) for each in ended)
        assert not c.seen


@pytest.mark.parametrize(
    ("scenario", "function", "old", "new"),
    [
        (a_nested_call_is_not_repeated, ActorRemote._metadata, "and execution is not None", "and False"),
        (a_lost_answer_is_looked_up, Activation._recorded, "not turn.replies", "True"),
        (a_delayed_first_attempt_has_no_effect, Saver._commit, "checks.append(Check(key, ABSENT))", "pass"),
        (a_write_behind_its_back_is_kept, Saver._commit, "Check(activation.stored, activation.version)", ""),
        (a_node_without_its_lease_answers_no_read, Partition.is_owned, "now < self._valid_until and ", ""),
        (
            a_former_owner_cannot_commit,
            Saver._commit,
            "activation.partition.owner.commit",
            "host.store.commit",
        ),
        (
            a_commit_in_doubt_cannot_arrive_after_the_next_activation,
            Ownership.settle,
            "self.in_doubt",
            "False",
        ),
        (
            unsaved_state_does_not_leak,
            Activation._run_in_order,
            "method.awaits and self.saver is not None",
            "False",
        ),
        (unsaved_state_does_not_leak, Activation._execute, "if self.saver is None", "if not turn.changed"),
    ],
)
def test_each_safeguard_is_needed(scenario: Any, function: Any, old: str, new: str) -> None:
    scenario()
    with fails_with_mutant(function, old, new):
        scenario()


@virtual
async def test_nodes_come_and_go_without_a_failed_call() -> None:
    async with Pads(3) as c:

        async def fill(key: str) -> None:
            for n in range(30):
                assert len(await c.pad(key).add(str(n))) == n + 1
                await asyncio.sleep(0.1)

        calls = asyncio.gather(*map(fill, "abcdefgh"))
        before = [set(host_of(node).partitions.values()) for node in c.nodes]
        await c.add()
        await c.balanced(within_s=1)
        assert all(
            set(host_of(node).partitions.values()) < had for node, had in zip(c.nodes, before, strict=False)
        )
        leaving = c.nodes.pop(1)
        await leaving.drain()
        await leaving.close()
        await c.balanced(within_s=0.5)
        await c.kill(1)
        await calls


@virtual
async def test_a_handover_waits_for_a_slow_message_without_stopping_its_neighbors() -> None:
    async with Pads(2) as c:
        key = c.key_on(1)
        neighbor = next(k for k in map(str, range(9999)) if partition_of(k) == partition_of(key))
        calls = asyncio.gather(c.pad(key).relay([neighbor, key], "peek", 4), c.pad(key).add("x"))
        await asyncio.sleep(0.1)
        draining = asyncio.create_task(c.nodes[1].drain())
        await asyncio.sleep(0.1)
        with deadline(0.1):
            await c.pad(neighbor).add("y")
        assert await calls == [[], ["x"]]
        await draining
        assert key in host_of(c.nodes[0]).active


@virtual
async def test_the_last_node_answers_what_it_has_accepted() -> None:
    async with Pads() as c:
        calls = asyncio.gather(c.pad("a").slow("x", 3), c.pad("a").add("y"))
        await asyncio.sleep(0.1)
        await c.nodes[0].drain()
        assert await calls == [None, ["x", "y"]]


@virtual
async def test_events_and_workflows_reach_an_actor_once() -> None:
    app, failed = App("mixed"), set()
    added = app.topic("added", int, partitions=1)

    @app.actor
    class Sum(Actor[int]):
        async def add(self, amount: int) -> int:
            self.state += amount
            if self.key == "source":
                self.emit(added, amount)
            return self.state

    async def add_and_fail_once(key: str, amount: int) -> None:
        await app.client(Sum).for_key(key).add(amount)
        if key not in failed:
            failed.add(key)
            raise Unavailable("after the call")

    @added.subscribe(group="copying")
    async def copy(amount: int) -> None:
        await add_and_fail_once("copy", amount)

    @app.workflow
    async def deposit() -> None:
        await step(add_and_fail_once, "source", 5)

    async with ActorCluster(app, 2) as c:
        c.once("/map/", ("lost", 0))
        await (await deposit.start()).result()
        await asyncio.sleep(10)
        assert {each.key: each.value async for each in app.maps["Sum"].scan()} == {"copy": 5, "source": 5}
