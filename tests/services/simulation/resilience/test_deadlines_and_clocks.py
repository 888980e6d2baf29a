"""Deadlines travel as time that is left: clocks that disagree, drift or jump do not move them."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from coterie import App, deadline, remaining_s
from coterie.errors import DeadlineExceeded
from coterie.services import client, service
from coterie.testing.simulation import World, run
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn

pytestmark = pytest.mark.ci

DEADLINE_S = 0.5
CALLS = 20


@dataclass
class Seen:
    """What a chain of two nodes saw of its calls, in true time."""

    left_s: list[float] = field(default_factory=list)
    took_s: list[float] = field(default_factory=list)
    outlived_s: list[float] = field(default_factory=list)
    """How long after its caller the method at the end of the chain ended."""


def play(clocks: dict[str, dict[str, float]], *, jumping: bool = False, seed: int = 1) -> Seen:
    """Call a method on b that never answers, by way of a, `CALLS` times."""
    hosts_back, hosts_front, calls_front = App("chain"), App("chain"), App("chain")
    seen, ends = Seen(), list[float]()
    true_time: Callable[[], float] = float

    @service(hosts_back)
    class Back:
        async def hang(self) -> None:
            left_s = remaining_s()
            assert left_s is not None
            seen.left_s.append(left_s)
            try:
                await asyncio.Event().wait()
            finally:
                ends.append(true_time())

    @service(hosts_front)
    class Front:
        async def ask(self) -> None:
            await back.hang()

    back, front = client(hosts_front, Back), client(calls_front, Front)

    async def caller(engine: StandIn) -> None:
        async with connected(engine, calls_front):
            for _ in range(CALLS):
                await asyncio.sleep(0.3)
                ends.clear()
                began = true_time()
                with deadline(DEADLINE_S), pytest.raises(DeadlineExceeded):
                    await front.ask()
                ended = true_time()
                seen.took_s.append(ended - began)
                await asyncio.sleep(0.3)
                seen.outlived_s += [end - ended for end in ends]

    async def main(world: World) -> None:
        nonlocal true_time

        def time() -> float:
            return world.time

        true_time = time
        engine = StandIn(world)
        await engine.start()
        await world.start("b", run_node, engine, hosts_back)
        await world.start("a", run_node, engine, hosts_front)
        await asyncio.sleep(5.0)
        process = await world.start("caller", caller, engine)
        for name, clock in clocks.items():
            world.clock(name, **clock)
        while jumping and process.alive:
            for offset_s in (-7200.0, 86400.0):
                for name in ("a", "b", "caller"):
                    world.clock(name, offset_s=offset_s)
                    await asyncio.sleep(0.05)
        await world.wait("caller")
        world.check_processes()

    run(main, seed=seed)
    return seen


CLOCKS: dict[str, dict[str, dict[str, float]]] = {
    "right": {},
    "far off": {"a": {"offset_s": -86400.0}, "b": {"offset_s": 3600.0}, "caller": {"offset_s": 7e7}},
    "fast and slow": {
        "a": {"drift_ppm": 10_000},
        "b": {"drift_ppm": -10_000},
        "caller": {"drift_ppm": 5_000},
    },
}


@pytest.mark.parametrize("clocks", [*CLOCKS, "jumping"])
def test_a_deadline_holds_on_all_hosts_whatever_their_clocks_say(clocks: str) -> None:
    seen = play(CLOCKS.get(clocks, {}), jumping=clocks == "jumping")
    assert len(seen.left_s) == len(seen.took_s) == len(seen.outlived_s) == CALLS
    one_percent_s = DEADLINE_S / 100
    assert max(seen.left_s) <= DEADLINE_S + one_percent_s, "nobody down the chain gets more time"
    assert min(seen.left_s) >= 0.8 * DEADLINE_S, "nor much less"
    assert max(seen.took_s) <= DEADLINE_S + 2 * one_percent_s
    assert min(seen.took_s) >= DEADLINE_S - 2 * one_percent_s
    assert max(seen.outlived_s) <= 0.05, "the work ends with its caller"
