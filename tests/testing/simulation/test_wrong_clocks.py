"""No timer fires early, or much too late, because one clock is wrong. All times are virtual."""

import asyncio
from contextlib import suppress
from datetime import datetime
from typing import Any

import pytest
from events.simulation.topics.numbers_topic import DAY_S, WrongClock
from virtual import FaultyCluster, until, virtual

from coterie import App, Transaction, now, receive, sleep, step
from coterie._core.cluster.clock import ClusterClock
from coterie._core.node import Node
from coterie.actors import Actor, actor
from coterie.errors import DeadlineExceeded
from coterie.events import Topic
from coterie.services import client

pytestmark = pytest.mark.ci

DELAY_S = 30
KINDS = ("sleep", "wait", "start", "debounce", "reminder", "event", "transaction")


class Timers(FaultyCluster):
    """Nodes with a clock each, of an app that has every kind of timer. The first clock is `wrong_s` ahead."""

    def __init__(self, nodes: int, wrong_s: float) -> None:
        app = App("timers")
        super().__init__(app, nodes)
        self.wrong = WrongClock(wrong_s)
        self.fired: dict[str, float] = {}
        time, fired = asyncio.get_running_loop().time, self.fired
        self.events, never = Topic(app, "events", str, partitions=3), app.signal("never", int)

        @self.events.subscribe(group="all")
        async def note(name: str) -> None:
            fired[name] = time()

        async def ring(name: str) -> None:
            fired[name] = time()

        @app.workflow
        async def flow(name: str) -> None:
            if name.startswith("sleep"):
                await sleep(DELAY_S)
            elif name.startswith("wait"):
                with suppress(DeadlineExceeded, TimeoutError):
                    await receive(never, timeout_s=DELAY_S)
            await step(ring, name, key="only")

        @actor(app)
        class Alarm(Actor[int]):
            async def set(self) -> None:
                self.remind(self._ring, after_s=DELAY_S)

            async def _ring(self) -> None:
                fired[self.key] = time()

        @app.transactional
        async def publish(txn: Transaction, name: str) -> None:
            txn.add(self.events.event(name, after_s=DELAY_S))

        self.setters: dict[str, Any] = {
            "sleep": flow.start,
            "wait": flow.start,
            "start": lambda name: flow.options(after_s=DELAY_S).start(name),
            "debounce": lambda name: flow.options(id=name, debounce_s=DELAY_S).start(name),
            "reminder": lambda name: client(app, Alarm).for_key(name).set(),
            "event": lambda name: self.events.publish(name, after_s=DELAY_S),
            "transaction": publish,
        }

    async def add(self, **options: Any) -> Node:
        self._clock = WrongClock() if self.started else self.wrong
        return await super().add(**options)

    async def delays(self, within_s: float = 2 * DELAY_S) -> dict[str, float]:
        """Set timers of each kind on each node; return after how many seconds each one has fired."""
        began = {}
        for node in self.nodes:
            with self.on(node):
                for kind, name in ((kind, f"{kind} {node.name} {n}") for kind in KINDS for n in range(2)):
                    began[name] = asyncio.get_running_loop().time()
                    await self.setters[kind](name)
        await until(lambda: began.keys() <= self.fired.keys(), within_s)
        return {name: self.fired.pop(name) - at for name, at in began.items()}

    async def check(self, late_s: float = 10) -> None:
        delays = await self.delays(DELAY_S + late_s)
        assert {name: s for name, s in delays.items() if not DELAY_S <= s <= DELAY_S + late_s} == {}


@pytest.mark.nightly
@pytest.mark.parametrize("wrong_s", [DAY_S, -DAY_S])
@virtual
async def test_one_wrong_clock_among_three_moves_no_timer(wrong_s: float) -> None:
    async with Timers(3, wrong_s) as cluster:
        await asyncio.sleep(5)
        await cluster.check()


@pytest.mark.nightly
@pytest.mark.parametrize("wrong_s", [20, -20])
@virtual
async def test_two_clocks_that_never_agreed_delay_timers_until_one_is_gone(wrong_s: float) -> None:
    async with Timers(2, wrong_s) as cluster:
        await asyncio.sleep(5)
        await cluster.check(late_s=abs(wrong_s) + 10)
        await cluster.stop(0)
        await asyncio.sleep(5)
        await cluster.check()


@pytest.mark.parametrize("wrong_s", [DAY_S, -DAY_S])
@virtual
async def test_one_of_two_clocks_that_jumps_moves_no_timer(wrong_s: float) -> None:
    async with Timers(2, 0) as cluster:
        await asyncio.sleep(5)
        asyncio.get_running_loop().call_later(DELAY_S / 2, setattr, cluster.wrong, "ahead_s", wrong_s)
        await cluster.check()
        await cluster.check()


@pytest.mark.parametrize("wrong_s", [DAY_S, -DAY_S])
@virtual
async def test_a_caller_whose_clock_is_wrong_sets_timers_by_that_of_the_node(wrong_s: float) -> None:
    async with Timers(1, 0) as cluster:
        for kind in KINDS:  # Each timer is the first one of its process.
            async with cluster.caller(clock=WrongClock(wrong_s), wire=cluster.network._wire(kind)):
                await cluster.setters[kind](kind)
        await asyncio.sleep(DELAY_S - 1)
        assert not cluster.fired
        await until(lambda: len(cluster.fired) == len(KINDS), 10)


@virtual
async def test_a_node_that_starts_with_a_wrong_clock_runs_no_tick_early() -> None:
    app, early = App("ticking"), []

    @app.every(10)
    async def work(tick: Any) -> None:
        early.append(tick.due > WrongClock().time())

    async with FaultyCluster(app, 2) as cluster:
        await asyncio.sleep(15)
        cluster._clock = WrongClock(DAY_S)
        await cluster.add()
        await asyncio.sleep(50)
    assert len(early) >= 6
    assert not any(early)


@virtual
async def test_nodes_without_timers_or_runs_send_no_time_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[object] = []

    async def note(_: ClusterClock, member: object) -> None:
        asked.append(member)

    monkeypatch.setattr(ClusterClock, "_offset", note)
    async with Timers(2, 0) as cluster:
        await cluster.events.publish("now", id="now")
        await asyncio.sleep(70)
        assert (sorted(cluster.fired), asked) == (["now"], [])


@virtual
async def test_the_first_run_on_a_node_with_a_wrong_clock_sees_the_time_of_the_cluster() -> None:
    cluster = Timers(3, DAY_S)

    @cluster.app.workflow
    async def tell() -> datetime:
        return now()

    async with cluster:
        await asyncio.sleep(5)
        with cluster.on(cluster.nodes[0]):
            assert abs((await tell()).timestamp() - WrongClock().time()) < 5
