"""Lag, rates, readers and rewinding agree on the number of events."""

import asyncio

import pytest

from coterie import App
from coterie.events import Topic
from coterie.events.ops.facts import facts_of, with_rates
from coterie.events.ops.rewinding import plan_rewind, rewind
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def test_counts_and_readers_agree() -> None:
    app, working, seen = App("shop"), asyncio.Event(), list[int]()
    numbers = Topic(app, "numbers", int, key=lambda _: "k", partitions=1)

    @numbers.subscribe(group="audit")
    async def audit(number: int) -> None:
        await working.wait()
        seen.append(number)

    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        runtime, publisher = cluster.nodes[0].runtime, numbers._binding()
        before = await facts_of(runtime, numbers)
        for batch in ([0], [1, 2, 3], [4]):
            await numbers.publish_many(batch)
        facts = await facts_of(runtime, numbers)
        assert facts.events == facts.groups[0].lag == await audit.lag() == 5
        working.set()
        while await audit.lag():
            await asyncio.sleep(0.05)
        facts = with_rates(before, await facts_of(runtime, numbers), 1)
        assert facts.published_per_s == facts.groups[0].handled_per_s == 5
        assert facts.groups[0].partitions[0].offset == facts.partitions[0].next

        async with publisher.tail.reader("earliest") as reader:
            assert (await reader.next()).value == 0
        await publisher.log.trim(publisher.name, 0, facts.partitions[0].first + 1)
        async with publisher.tail.reader(reader.positions) as reader:
            assert (await reader.next()).value == 1  # No gap: only what it has read is gone.

        async with publisher.tail.reader(facts.partitions[0].next) as at_end:
            assert await at_end.next(wait=False) is None

        planned = await plan_rewind(audit, 0, reader.positions[0].offset)
        await rewind(runtime, audit, planned)
        while len(seen) < 5 + planned.events:
            await asyncio.sleep(0.05)
        assert seen[5:] == [2, 3, 4]

        for _ in range(50):
            await numbers.publish_many(range(100))
        assert (await facts_of(runtime, numbers)).events == 5004
