"""Each key keeps its order, concurrency, rate and pause, while nodes die and the limits change.

The oracle is what the tasks themselves record. The test has *rounds*. Each ends once all runs that had a slot
have begun, so a run that begins in a round was admitted in that round or in the one before.
"""

import asyncio
import random
import time
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import combinations

import pytest
from seeds import SEED, nightly
from virtual import until

from coterie import App, Retry, gather, sleep, step
from coterie._core.runs.client import Runs
from coterie.testing import Cluster
from coterie.types import KeyLimits

pytestmark = pytest.mark.ci

SEEDS = [SEED, *(nightly(SEED + more) for more in range(1, 6))]
KEYS = ["acme", "a/b", "ä %", "x'; --", *(f"customer-{number}" for number in range(8))]
ORDERED = KEYS[::2]
"""These keys never get a concurrency of their own."""
PER_KEY_PER_S = 4


@dataclass
class Round:
    began: float
    limits: dict[str, list[KeyLimits]]
    """By key, all limits that were in force."""
    starts: defaultdict[str, list[tuple[float, int]]] = field(default_factory=lambda: defaultdict(list))
    """By key, when each run began, and how many of the key were then in progress."""


class Service:
    """A run is in progress from its first attempt until the test lets one return, also through a crash."""

    def __init__(self) -> None:
        self.app = App("service")
        self.queue = self.app.queue("syncs", per_key=1, per_key_per_s=PER_KEY_PER_S)
        self.rounds = [Round(time.time(), {key: [KeyLimits()] for key in KEYS})]
        self.started = defaultdict[str, list[int]](list)
        self.begun = defaultdict[str, list[int]](list)
        self.in_progress: dict[int, tuple[str, asyncio.Event]] = {}

        @self.app.task(queue=self.queue, retry=Retry(attempts=100))
        async def work(key: str, number: int, is_brief: bool) -> None:
            if number not in self.begun[key]:
                self.begun[key].append(number)
                self.in_progress[number] = key, asyncio.Event()
                at_once = [each for each, _ in self.in_progress.values()].count(key)
                self.rounds[-1].starts[key].append((time.time(), at_once))
                if is_brief:
                    self.finish([number])
            if number in self.in_progress:
                await self.in_progress[number][1].wait()

        self.work = work

    async def start(self, key: str, *, is_brief: bool) -> None:
        number = sum(map(len, self.started.values()))
        self.started[key].append(number)
        await self.work.options(key=key, id=str(number)).start(key, number, is_brief)

    def finish(self, numbers: list[int]) -> None:
        for number in numbers:
            self.in_progress.pop(number)[1].set()

    async def change(self, key: str, rng: random.Random) -> None:
        history = self.rounds[-1].limits[key]
        if history[-1].paused or rng.random() < 0.3:
            await (self.queue.resume_key if history[-1].paused else self.queue.pause_key)(key)
        else:
            concurrency = None if key in ORDERED else rng.choice([None, 2, 4])
            await self.queue.limit_key(key, concurrency=concurrency, per_s=rng.choice([None, 2, 20]))
        history.append(await self.queue.key_limits(key))

    async def next_round(self, runs: Runs) -> None:
        admitted = {int(path.partition("/")[2]) for path in await runs.storage.slots("syncs")}
        await until(lambda: admitted <= {each for key in KEYS for each in self.begun[key]}, every_s=0.02)
        self.rounds.append(Round(time.time(), {key: self.rounds[-1].limits[key][-1:] for key in KEYS}))

    def limits_of(self, key: str, first: int, last: int) -> list[KeyLimits]:
        """Return the limits under which the runs that began in these rounds may have been admitted."""
        return [limits for each in self.rounds[max(0, first - 1) : last + 1] for limits in each.limits[key]]

    def check(self, key: str) -> None:
        assert (self.begun[key] if key in ORDERED else sorted(self.begun[key])) == self.started[key]
        for number, each in enumerate(self.rounds):
            limits = self.limits_of(key, number, number)
            most = max(0 if one.paused else one.concurrency or 1 for one in limits)
            assert all(at_once <= most for _, at_once in each.starts[key]), (key, number, limits)
        for first, last in combinations(range(1, len(self.rounds)), 2):
            rates = {one.per_s or PER_KEY_PER_S for one in self.limits_of(key, first, last)}
            times = [at for each in self.rounds[first : last + 1] for at, _ in each.starts[key]]
            if len(rates) == 1 and times:
                assert len(times) <= rates.pop() * (1 + times[-1] - self.rounds[first - 1].began), key


@pytest.mark.parametrize("seed", SEEDS)
async def test_order_concurrency_rate_and_pause_hold_for_each_key(engine_url: str, seed: int) -> None:
    rng = random.Random(seed)
    service = Service()
    async with Cluster(service.app, nodes=3, engine=engine_url, lease_s=2) as cluster:
        runs = cluster.nodes[0].runtime.bindings[Runs]
        for turn in range(40):
            for _ in range(150 if turn == 0 else 6):
                await service.start(rng.choice(KEYS), is_brief=rng.random() < 0.9)
            service.finish(rng.sample(sorted(service.in_progress), len(service.in_progress) // 2))
            if turn % 2:
                await service.change(rng.choice(KEYS), rng)
            if turn % 15 == 5:
                await cluster.kill(rng.randrange(1, 3))
                await cluster.add()
            await asyncio.sleep(0.05)
            await service.next_round(runs)
        for key in KEYS:
            service.rounds[-1].limits[key].append(KeyLimits(per_s=1000))
            await service.queue.limit_key(key, per_s=1000)
            await service.queue.resume_key(key)

        async def has_ended() -> bool:
            service.finish(list(service.in_progress))
            return await service.app.runs(status="done").count() == sum(map(len, service.started.values()))

        await until(has_ended, 60, every_s=0.05)
    for key in KEYS:
        service.check(key)


@pytest.mark.parametrize("seed", SEEDS)
async def test_runs_that_release_their_share_never_exceed_it_and_keep_their_key(
    engine_url: str, seed: int
) -> None:
    rng = random.Random(seed)
    app = App("service")
    queue = app.queue("syncs", concurrency=3, per_key=1, release_while_waiting=True)
    working: list[str] = []
    peaks: list[int] = []
    has_filled = asyncio.Event()
    order = defaultdict[str, list[int]](list)

    async def work(key: str, number: int) -> None:
        order[key].append(number)
        working.append(key)
        peaks.append(len(working))
        if len(working) == 3:
            has_filled.set()
        try:
            await has_filled.wait()  # Otherwise a slow machine may never have three at once.
            await asyncio.sleep(0.02)
        finally:
            working.remove(key)

    @app.task(queue=queue)
    async def inside(key: str, number: int) -> None:
        await work(key, number)

    @app.workflow
    async def outside() -> None:
        await sleep(1.2)

    @app.workflow(queue=queue)
    async def sync(key: str, number: int, wait: str) -> None:
        await step(work, key, number, key="before")
        if wait == "timer":
            await sleep(1.2)
        elif wait == "child":
            await step(outside)
        elif wait == "loan":
            await gather(*(step(inside.options(key=key), key, number, key=name) for name in "ab"))
        await step(work, key, number, key="after")

    async with Cluster(app, nodes=3, engine=engine_url, lease_s=2) as cluster:
        runs = []
        for number in range(36):
            key = KEYS[number % len(KEYS)]
            wait = rng.choice(["", "timer", "child", "loan"])
            runs.append(await sync.options(key=key).start(key, number, wait))
            if number % 15 == 14:
                await cluster.kill(rng.randrange(1, 3))
                await cluster.add()
        async with asyncio.timeout(60):
            for run in runs:
                await run.result()
    assert max(peaks) == 3
    assert all(numbers == sorted(numbers) for numbers in order.values())
