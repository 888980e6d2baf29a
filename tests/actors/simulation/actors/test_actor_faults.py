"""A message takes effect once, whatever happens to any commit."""

import asyncio
from itertools import count
from typing import Any

import pytest
from actor_kit import ActorCluster, Notes, Pads, outcomes, virtual
from msgspec.structs import replace
from safeguards import fails_without
from virtual import Fault

from coterie import App, CoterieError, StrongMap, deadline, step
from coterie._core.node import connect
from coterie._core.ports.wire import Channel, Wire
from coterie.actors import Actor, actor
from coterie.errors import Outcome, Unavailable
from coterie.events import Topic
from coterie.services import client

pytestmark = pytest.mark.ci


@virtual
async def fault_at(number: int, fault: Fault) -> int:
    """Let the commit with this number meet a fault, check the effects, and return the number of commits."""
    async with Pads(3) as c:
        a, b = await c.key_on(1), await c.key_on(2)
        c.fault = lambda _: fault if len(c.writes) == number else None
        await c.pad(a).spread("x", b)
        await asyncio.sleep(8)
        assert len(c.writes) >= number
        for key in (a, b):
            assert await c.pad(key).read() == ["x", "x again"]
            assert await c.saved.get(key) == Notes(["x", "x again"])
        assert [each.value async for each in c.counts.scan()] == [1, 1]
        return len(c.writes)


@pytest.mark.nightly
@pytest.mark.parametrize("fault", [("killed", 0), ("killed", 2), ("lost", 0), ("late", 0.5), ("frozen", 3)])
def test_actors_survive_a_fault_at_every_commit(fault: Fault) -> None:
    for number in range(fault_at(0, fault)):
        fault_at(number + 1, fault)


def test_a_message_with_two_outside_effects_takes_at_most_five_commits() -> None:
    assert fault_at(0, ("lost", 0)) <= 2 * 5  # The message, and its reminder. A call is recorded first.


@virtual
async def a_lost_answer_is_looked_up() -> None:
    async with Pads() as c:
        c.once("", ("lost", 0))
        assert await outcomes(c.pad("a").add("x")) == [["x"]]


class Echoing:
    """A wire, or a channel of one, that delivers each request twice."""

    def __init__(self, inner: Wire | Channel) -> None:
        self._inner: Any = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def connect(self, address: str) -> Echoing:
        return Echoing(self._inner.connect(address))

    async def request(self, *given: Any, **named: Any) -> Any:
        await self._inner.request(*given, **named)
        return await self._inner.request(*given, **named)


@virtual
async def a_delayed_first_attempt_has_no_effect() -> None:
    async with Pads() as c:
        ports = replace(c.nodes[0].runtime.ports, wire=Echoing(c.network._wire("caller")))
        async with connect(c.app, ports=ports):
            assert await c.pad("a").add("x") == ["x"]


@virtual
async def a_write_behind_its_back_is_kept() -> None:
    async with Pads() as c:
        await c.pad("a").add("x")
        await c.saved.put("a", Notes(["outside"]))
        assert await c.pad("a").add("y") == ["outside", "y"]


@virtual
async def a_node_without_its_lease_answers_no_read() -> None:
    async with Pads(2) as c:
        pad, cut = c.pad(await c.key_on(1)), c.nodes[1]
        await pad.add("old")
        c.frozen[cut.name] = asyncio.get_running_loop().time() + 4
        await asyncio.sleep(2)
        await pad.add("new")
        assert await c.call_from(cut, pad.read) == ["old", "new"]


@virtual
async def a_former_owner_cannot_commit() -> None:
    async with Pads(2) as c:
        pad = c.pad(await c.key_on(1))
        c.once("", ("frozen", 3))
        adding = asyncio.ensure_future(c.call_from(c.nodes[1], pad.add, "x"))
        await asyncio.sleep(2)
        assert await pad.read() == []
        await adding
        assert await pad.read() == ["x"]


@virtual
async def a_commit_in_doubt_cannot_arrive_after_the_next_activation() -> None:
    async with Pads() as c:
        c.once("", ("late", 1))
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
        c.once("", ("late", 1))
        with deadline(0.03):
            ended = await outcomes(pad.add("x"), pad.read(), pad.slow("y", 0))
        assert all(isinstance(each, CoterieError) for each in ended)
        assert not c.seen


@pytest.mark.parametrize(
    "scenario",
    [
        a_delayed_first_attempt_has_no_effect,
        a_write_behind_its_back_is_kept,
        a_former_owner_cannot_commit,
        a_lost_answer_is_looked_up,
        a_commit_in_doubt_cannot_arrive_after_the_next_activation,
        unsaved_state_does_not_leak,
    ],
)
def test_that(scenario: Any) -> None:
    scenario()


@pytest.mark.nightly
def test_a_node_without_its_lease_answers_no_read_even_if_it_has_just_seen_itself_as_a_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    a_node_without_its_lease_answers_no_read()
    monkeypatch.setattr("coterie.actors.stored.OwnedPartition.is_certain", lambda _: True)
    a_node_without_its_lease_answers_no_read()
    with fails_without("lease expiry"):
        a_node_without_its_lease_answers_no_read()


@pytest.mark.nightly
@virtual
async def test_nodes_come_and_go_without_a_failed_call() -> None:
    async with Pads(3) as c:

        async def fill(key: str) -> None:
            for n in range(30):
                assert len(await c.pad(key).add(str(n))) == n + 1
                await asyncio.sleep(0.1)

        async def owners() -> list[str]:
            return [(await c.show(str(n))).node for n in range(64)]

        before = await owners()
        calls = asyncio.gather(*map(fill, "abcdefgh"))
        added = await c.add()
        await c.balanced(within_s=1)
        moved_to = {new for old, new in zip(before, await owners(), strict=True) if new != old}
        assert moved_to == {added.name}
        await c.stop(1)
        await c.balanced(within_s=0.5)
        await c.kill(1)
        await calls


@virtual
async def test_a_handover_waits_for_a_slow_message_without_stopping_its_neighbors() -> None:
    async with Pads(2) as c:
        key = await c.key_on(1)
        partition, numbers = (await c.show(key)).partition, count()
        while (await c.show(neighbor := str(next(numbers)))).partition != partition:
            pass
        calls = asyncio.gather(c.pad(key).relay([neighbor, key], "peek", 4), c.pad(key).add("x"))
        await asyncio.sleep(0.1)
        draining = asyncio.create_task(c.nodes[1].drain())
        await asyncio.sleep(0.1)
        with deadline(0.1):
            await c.pad(neighbor).add("y")
        assert await calls == [[], ["x"]]
        await draining
        found = await c.show(key)
        assert (found.node, found.active) == (c.nodes[0].name, True)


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
    added = Topic(app, "added", int, partitions=1)

    @actor(app)
    class Sum(Actor[int]):
        async def add(self, amount: int) -> int:
            self.state += amount
            if self.key == "source":
                self.emit(added, amount)
            return self.state

    async def add_and_fail_once(key: str, amount: int) -> None:
        await client(app, Sum).for_key(key).add(amount)
        if key not in failed:
            failed.add(key)
            raise Unavailable("after the call")

    @added.subscribe(group="copying")
    async def copy(amount: int) -> None:
        await add_and_fail_once("copy", amount)

    @app.workflow
    async def deposit() -> None:
        await step(add_and_fail_once, "source", 5, key="only")

    async with ActorCluster(app, 2) as c:
        c.once("/map/", ("lost", 0))
        await (await deposit.start()).result()
        await asyncio.sleep(10)
        assert {each.key: each.value async for each in app.declared(StrongMap)["Sum"].scan()} == {
            "copy": 5,
            "source": 5,
        }
