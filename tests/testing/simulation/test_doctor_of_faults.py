"""For each fault that the lab injects, the doctor names the cause and no more."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import pytest

from coterie import App, CoterieError, deadline
from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.node import NodeConfig, connect
from coterie._ops.doctor.diagnosis import Finding
from coterie._ops.doctor.doctor import doctor
from coterie.actors import Actor, actor
from coterie.services import client, service
from coterie.testing.simulation import World, run
from coterie.testing.simulation.nodes import open_ports, run_node
from coterie.testing.simulation.standin import StandIn

pytestmark = pytest.mark.ci

NODES = ("a", "b", "c")
SLOW = (0.3, 0.3)
Examine = Callable[[], Awaitable[list[Finding]]]

app = App("shop")
visits = app.map("visits", int)


@actor(app)
class Shelf(Actor[None]):
    async def look(self) -> None: ...


@service(app)
class Shop:
    async def buy(self, shelf: str) -> None:
        await visits.put(shelf, 1)
        await client(app, Shelf).for_key(shelf).look()


async def customers() -> None:
    shop = client(app, Shop)
    while True:
        for shelf in "stuvwxyz":
            with suppress(CoterieError), deadline(0.5):
                await shop.buy(shelf)
            await asyncio.sleep(0.2)


def in_a_busy_shop(
    scenario: Callable[[World, Examine], Awaitable[None]], nodes: Sequence[str] = NODES, lease_s: float = 15
) -> None:
    async def operator(world: World, engine: StandIn) -> None:
        async with open_ports(engine) as ports, connect(app, config=NodeConfig(), ports=ports) as connection:

            async def examine() -> list[Finding]:
                findings = (await doctor(connection.runtime)).findings
                return [each for each in findings if each.urgency != "healing"]

            TIMEOUT_S.set(6.0)
            load = asyncio.create_task(customers())
            await asyncio.sleep(3)
            assert await examine() == []
            await scenario(world, examine)
            load.cancel()

    async def main(world: World) -> None:
        engine = StandIn(world)
        await engine.start()
        for name in nodes:
            await world.start(name, lambda: run_node(engine, app, lease_s=lease_s))
        await asyncio.sleep(3)
        await world.start("operator", operator, world, engine)
        await world.wait("operator")

    run(main)


def slow_down(world: World, host: str, *others: str) -> None:
    for other in others:
        world.link(host, other, latency_s=SLOW)


FAULTS: dict[str, tuple[Callable[[World], object], float, str, str]] = {
    "a node is killed": (lambda w: w.kill("b"), 20, "node_dead", "b died"),
    "a node is paused": (lambda w: w.pause("b"), 3, "node_silent", "no response from b"),
    "nodes are cut apart": (lambda w: w.partition({"b"}, {"a", "c"}), 10, "partition", "cannot reach b"),
    "a node's links are slow": (lambda w: slow_down(w, "b", "a", "c"), 20, "node_slow", "b takes"),
    "the engine is killed": (lambda w: w.kill("engine"), 20, "engine_unreachable", "a, b and c cannot"),
    "the engine is paused": (lambda w: w.pause("engine"), 20, "engine_unreachable", "a, b and c cannot"),
    "the engine is slow": (lambda w: slow_down(w, "engine", *NODES), 10, "engine_slow", "a, b and c"),
    "a node has no engine": (lambda w: w.partition({"b"}, {"engine"}), 3, "engine_unreachable", "b cannot"),
    "and loses its lease": (lambda w: w.partition({"b"}, {"engine"}), 20, "engine_unreachable", "b lost"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_doctor_names_the_cause_of_a_fault(fault: str) -> None:
    inject, after_s, check, text = FAULTS[fault]

    async def scenario(world: World, examine: Examine) -> None:
        inject(world)
        await asyncio.sleep(after_s)
        findings = await examine()
        assert {each.check for each in findings} == {check}, findings
        assert any(text in each.summary for each in findings), findings

    in_a_busy_shop(scenario)


@pytest.mark.nightly
def test_an_engine_outage_explains_the_failures_during_it() -> None:
    async def scenario(world: World, examine: Examine) -> None:
        world.kill("engine")
        await asyncio.sleep(20)
        world.restart("engine")
        await asyncio.sleep(6)
        [finding] = await examine()
        assert (finding.check, finding.urgency, finding.subjects) == ("engine_was_away", "warning", NODES)

    in_a_busy_shop(scenario)


async def cut_thrice(world: World, some: Sequence[str], others: Sequence[str]) -> None:
    for _ in range(3):
        cuts = world.partition(set(some), set(others))
        await asyncio.sleep(5)
        world.heal(cuts)
        await asyncio.sleep(3)


def flapping(findings: list[Finding]) -> list[str]:
    return [each.subjects[0] for each in findings if each.check == "node_flapping"]


@pytest.mark.nightly
@pytest.mark.parametrize(("some", "others", "named"), [("de", "abc", ["d", "e"]), ("b", "a", [])])
def test_only_a_majority_can_tell_which_nodes_flap(some: str, others: str, named: list[str]) -> None:
    async def scenario(world: World, examine: Examine) -> None:
        await cut_thrice(world, some, others)
        assert flapping(await examine()) == named

    in_a_busy_shop(scenario, others + some)


@pytest.mark.nightly
@pytest.mark.parametrize(("some", "others"), [("b", "a"), ("cd", "ab")])
def test_without_a_majority_the_link_between_two_nodes_is_blamed(some: str, others: str) -> None:
    async def scenario(world: World, examine: Examine) -> None:
        await cut_thrice(world, some, others)
        found = [(each.check, each.subjects) for each in await examine()]
        assert found == [("link_flapping", (*others, *some))]

    in_a_busy_shop(scenario, others + some)


@pytest.mark.nightly
def test_a_node_that_has_stopped_flapping_is_not_blamed_for_the_fault_of_another() -> None:
    async def scenario(world: World, examine: Examine) -> None:
        await cut_thrice(world, "b", "ac")
        await asyncio.sleep(30)
        cuts = world.partition({"c"}, {"a", "b"})
        await asyncio.sleep(5)
        world.heal(cuts)
        await asyncio.sleep(1)
        findings = await examine()
        assert (flapping(findings), "calls_failing" in {each.check for each in findings}) == (["b"], True)

    in_a_busy_shop(scenario)


@pytest.mark.nightly
def test_the_engine_explains_only_the_leases_that_were_lost_while_it_was_away() -> None:
    async def scenario(world: World, examine: Examine) -> None:
        await cut_thrice(world, ["engine"], NODES)
        assert [each.check for each in await examine()] == ["engine_was_away"]
        await asyncio.sleep(15)
        world.pause("b", 5)
        await asyncio.sleep(8)
        assert flapping(await examine()) == ["b"]

    in_a_busy_shop(scenario, lease_s=3)


@pytest.mark.nightly
def test_harmless_faults_cause_no_finding() -> None:
    async def scenario(world: World, examine: Examine) -> None:
        for name in NODES:
            world.reset(name, "engine")
            world.link(name, "engine", latency_s=(0.01, 0.02), loss=0.01)
        world.reset("a", "b")
        await asyncio.sleep(10)
        assert await examine() == []

    in_a_busy_shop(scenario)
