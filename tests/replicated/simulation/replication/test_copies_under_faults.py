"""Copied maps under every fault, with an oracle that knows no dots.

Each update also writes down what it does, and what it has seen. So the value of a key says what the rest of
that value must be. The n-th addition to a counter adds 3**n: the digits of the sum say how often each counts.

`COTERIE_UNIVERSES=10000` runs as many.
"""

import asyncio
import os
import random
from collections import Counter as Tally
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import pytest
from replica_site import Site, simulated
from seeds import nightly

from coterie import App, CoterieError, step
from coterie.replicated import AddWinsSet, EventualMap, MultiValue, PNCounter, Record
from coterie.replicated.crdt.counters import spent_resets, totals
from coterie.replicated.merged.persistence import compactor, journal

pytestmark = pytest.mark.nightly

HOSTS, KEYS, TICKS, TICK_S = "abc", "xy", 140, 0.25
FAULTS = ("kill", "crash", "disk", "clone", "cut", "cut", "outage", "answers", "late", "restore", "restore")


class Op(NamedTuple):
    id: int
    verb: str
    saw: tuple[int, ...] = ()


class Post(Record):
    likes: PNCounter
    tags: AddWinsSet[int]
    title: MultiValue[int]
    ops: AddWinsSet[Op]


app = App("shop")
posts = EventualMap(app, "posts", Post)


def digits(post: Post) -> dict[int, int]:
    assert 0 <= post.likes.value < 3**39, "the counter has an amount that nobody has added"
    return {n: digit for n in range(39) if (digit := post.likes.value // 3**n % 3)}


def edit(id_: int, verb: str, post: Post) -> None:
    saw: tuple[int, ...] = ()
    if verb == "count":
        post.likes.add(3**id_)
    elif verb == "reset":
        saw = tuple(digits(post))
        post.likes.reset()
    elif verb == "tag":
        post.tags.add(id_)
    elif verb == "untag":
        post.tags.remove(*(saw := tuple(sorted(post.tags))[:2]))
    else:
        saw = tuple(post.title.values)
        post.title.set(id_)
    post.ops.add(Op(id_, verb, saw))


async def update(key: str, id_: int, verb: str, *, durable: bool = False) -> None:
    await posts.update(key, partial(edit, id_, verb), durable=durable)


@app.workflow
async def in_a_step(key: str, id_: int, verb: str) -> None:
    await step(update, key, id_, verb)


def check(post: Post, punctual: set[int], *, is_restored: bool) -> None:
    """A removal that is not `punctual` may have come after the horizon. A restore may weaken any."""
    ops = list(post.ops)
    assert len({op.id for op in ops}) == len(ops), "an update was made twice"
    for adds, removes, held in (
        ("count", "reset", digits(post)),
        ("tag", "untag", Tally(post.tags)),
        ("title", "title", Tally(post.title.values)),
    ):
        added = {op.id for op in ops if op.verb == adds}
        removals = [op for op in ops if op.verb == removes]
        removed = {id_ for op in removals for id_ in op.saw}
        certain = {id_ for op in removals if adds != "count" or op.id in punctual for id_ in op.saw}
        assert set(held.values()) <= {1}, f"an addition counts twice: {held}"
        assert held.keys() <= added, f"a {adds} was never made: {held}"
        assert added - removed <= held.keys(), f"a {adds} is lost: {added - removed - held.keys()}"
        assert is_restored or not certain & held.keys(), f"a {adds} is back: {certain & held.keys()}"


class Universe:
    def __init__(self, site: Site, seed: int) -> None:
        self.site, self.world, self.random = site, site.world, random.Random(seed)
        self.may_restore, self.is_restored = seed % 3 == 0, False
        self.counts, self.next_id = Tally[str](), 100
        self.owed: dict[tuple[str, int], str] = {}
        """The acknowledged updates, each with the host on whose disk it depends, if any."""
        self.punctual: dict[str, set[int]] = {key: set() for key in KEYS}
        self.busy: dict[str, asyncio.Task[None]] = {}
        self.backup, self.image = site.back_up(), dict[str, bytes]()
        self.tasks: list[asyncio.Task[None]] = []

    async def act(self, host: str) -> None:
        key, how = self.random.choice(KEYS), self.random.choice(("plain", "plain", "durable", "step"))
        verb = self.random.choice(("count", "count", "count", "reset", "tag", "untag", "title"))
        if verb == "count" and self.counts[key] < 39:
            id_, self.counts[key] = self.counts[key], self.counts[key] + 1
        else:
            id_, verb, self.next_id = self.next_id, verb.replace("count", "tag"), self.next_id + 1
        began, was_restored = self.world.time, self.is_restored
        earlier = {each for (of, each), disk in self.owed.items() if of == key and not disk}
        with suppress(CoterieError):
            if how == "step":
                await in_a_step(key, id_, verb)
            else:
                await update(key, id_, verb, durable=how == "durable")
            if not (self.is_restored or was_restored):
                self.owed[key, id_] = host if how == "plain" and host in HOSTS else "?" * (how == "plain")
            if how == "durable" and self.world.time < began + 1:
                self.punctual[key].add(id_)
            post = await posts.get(key, fresh=True)
            assert self.is_restored or earlier <= {op.id for op in post.ops}, "a fresh read misses an update"

    async def fault(self, host: str, kind: str) -> None:
        site, world, lasts_s = self.site, self.world, self.random.uniform(0, 12)
        if kind in {"cut", "outage"}:
            others = [*HOSTS, "caller", "engine"]
            cuts = world.partition([host], [e for e in others if e != host]) if kind == "cut" else ()
            cuts = cuts or world.partition(["engine"], self.random.sample(HOSTS, self.random.randint(1, 3)))
            await asyncio.sleep(lasts_s)
            world.heal(cuts)
        elif kind == "answers":
            site.engine.lose_leader(lasts_s / 4)
        elif kind == "restore":
            await self.restore()
        elif kind == "clone" and not self.image:
            self.image = {
                path.replace(f"replicas/{host}/", "replicas/?/"): e for path, e in site.files(host).items()
            }
        else:
            (world.crash if kind == "crash" else world.kill)(host)
            if kind in {
                "disk",
                "clone",
            }:  # A clone is an earlier copy of a disk, whose original may still run.
                files, self.image = self.image if kind == "clone" else {}, {}
                site.restore(host, {path.replace("?", host): each for path, each in files.items()})
                self.owed = {op: disk for op, disk in self.owed.items() if disk != host}
            await asyncio.sleep(lasts_s if kind == "late" else 0)
            await self.start(host)

    async def restore(self) -> None:
        if not self.may_restore or self.random.random() < 0.4:
            self.backup = self.site.back_up()
            return
        self.site.engine.lose_leader(3)
        await asyncio.sleep(2.5)
        self.is_restored, self.owed = True, {}
        await self.backup[0]()
        self.backup[1]()

    async def start(self, host: str) -> None:
        while not self.site.up(host):
            with suppress(CoterieError, AssertionError):  # It needs the engine if its disk is empty.
                await self.site.start(host, app)
            await asyncio.sleep(0.5)

    async def run(self) -> None:
        site = self.site
        for _ in range(TICKS):
            await asyncio.sleep(TICK_S * self.random.choice((0, 0.02, 1, 3)))
            host = self.random.choice(HOSTS)
            if self.random.random() < 0.1:
                if host not in self.busy or self.busy[host].done():
                    self.busy[host] = asyncio.create_task(self.fault(host, self.random.choice(FAULTS)))
            elif site.up(actor := self.random.choice((host, host, host, "caller"))):
                self.tasks.append(site.on(actor, self.act(actor)))
        await asyncio.gather(*self.busy.values())
        for host in HOSTS:
            await self.start(host)
        await asyncio.sleep(15)
        for task in self.tasks:
            if task.done() and not task.cancelled():
                task.result()
        await self.judge()
        await asyncio.sleep(20)  # Two horizons pass, and all garbage must go.
        await self.judge()
        for key in KEYS:
            entries = site.storage("a").logs["posts"].view.get(f"posts/{key}")
            assert len(totals(entries, b".likes:c")) <= 3
            assert not spent_resets(entries, b".likes:c")  # Those of a total that was continued have to stay.

    async def judge(self) -> None:
        site = self.site
        await site.start("n", app)  # It has nothing but what the engine has.
        for key in KEYS:
            values = [await site.on(host, posts.get(key, fresh=True)) for host in (*HOSTS, "n")]
            assert values == values[:1] * len(values), "the nodes differ"
            check(values[0], self.punctual[key], is_restored=self.is_restored)
            owed = {id_ for (of, id_), disk in self.owed.items() if of == key and disk != "?"}
            assert owed <= {op.id for op in values[0].ops}, "an update is lost, but not its disk"
        assert not any(site.storage(host).logs["posts"].view.changes for host in HOSTS), "a tail remains"
        await site.stop("n")
        site.restore("n", {})


@simulated
async def universe(site: Site, seed: int) -> None:
    await site.start(HOSTS, app)
    await site.connect("caller", app)
    await Universe(site, seed).run()


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let snapshots, trims, checkpoints and the horizon all come within seconds."""
    for name, value in (("MARK_S", 0.5), ("COMPACT_EVERY_S", 0.7), ("MIN_LOG_BYTES", 0)):
        monkeypatch.setattr(compactor, name, value)
    monkeypatch.setattr(journal, "MIN_CHECKPOINT_BYTES", 2000)


@pytest.mark.parametrize(
    "seed", [0, 1, *map(nightly, range(2, int(os.environ.get("COTERIE_UNIVERSES", "6"))))]
)
def test_no_update_is_lost_or_doubled(seed: int) -> None:
    universe(seed=seed)
