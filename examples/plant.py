"""Sensors at the edge, aggregated in the centre. One of them is offline for a month.

    python examples/plant.py        the month in a few seconds; it checks the totals and prints the bytes

Or with real processes, each in its own terminal. Stop the centre for a while, and watch the sensor catch up:

    coterie run examples/plant.py --edge-maps hours
    coterie run examples/plant.py --name hall-7 --edge ws://127.0.0.1:8400 --sync hours=hall-7/
    coterie services call examples/plant.py Plant.parts
    coterie maps edges examples/plant.py

Or under simulated faults:

    coterie sim examples/plant.py --edges 2 --sync 'hours={name}/' --time 5m --universes 10
"""

import asyncio
import random
from collections import defaultdict
from datetime import UTC, datetime, timedelta

from coterie import App
from coterie.replicated import EventualMap, PNCounter, Record, Register, edge_of, this_edge
from coterie.services import client, service
from coterie.testing import Simulation

app = App("plant")
simulation = Simulation(app)


class Hour(Record):
    parts: PNCounter
    hottest: Register[float]


hours = EventualMap(app, "hours", Hour)


async def record(hall: str, at: datetime, parts: int, degrees: float) -> None:
    """Add a reading to its hour. This needs only the sensor's own disk."""

    def note(hour: Hour) -> None:
        hour.parts.add(parts)
        hour.hottest.set(max(degrees, hour.hottest.value or 0))

    await hours.update(f"{hall}/{at:%Y-%m-%dT%H}", note)


@app.every(60)
async def measure() -> None:
    if edge := this_edge():  # The centre has no sensor.
        await record(edge.name, datetime.now(UTC), parts=12, degrees=81.5)


@service(app)
class Plant:
    async def parts(self, month: str = "") -> dict[str, int]:
        """Return how many parts each hall has made, in a month such as 2025-11, or ever."""
        totals: dict[str, int] = defaultdict(int)
        async for hour in hours.scan():
            hall, _, time = hour.key.partition("/")
            if time.startswith(month):
                totals[hall] += hour.value.parts.value
        return dict(totals)


plant = client(app, Plant)


@simulation.workload(clients=1, pause_s=20)
async def manager() -> None:
    await plant.parts()


async def work_one_day(hall: str, day: int) -> int:
    """Record a reading for each minute of a day, without waiting for the minutes. Return the parts made."""
    start, dice = datetime(2025, 11, day, tzinfo=UTC), random.Random(f"{hall} {day}")
    readings = [
        (start + timedelta(minutes=n), dice.randint(8, 16), dice.randint(600, 900) / 10) for n in range(1440)
    ]
    await asyncio.gather(*(record(hall, *reading) for reading in readings))
    return sum(parts for _, parts, _ in readings)


async def demonstrate(days: int = 30) -> None:
    from coterie.testing import Cluster

    async def check(when: str, expected: dict[str, int]) -> None:
        found = await plant.parts("2025-11")
        print(f"{when}, the centre counts {found}")
        if found != expected:
            raise SystemExit(f"it should count {expected}")

    async with Cluster(app, nodes=1, lease_s=30, edge_maps="hours") as cluster:
        nodes = {hall: await cluster.add_edge(hall, f"hours={hall}/") for hall in ("hall-6", "hall-7")}
        made = dict.fromkeys(nodes, 0)
        await edge_of(nodes["hall-7"]).sleep()
        for day in range(1, days + 1):
            for hall, node in nodes.items():
                with cluster.on(node):
                    made[hall] += await work_one_day(hall, day)
            await edge_of(nodes["hall-6"]).sync()
        await check(f"With hall-7 offline for {days} days", {"hall-6": made["hall-6"]})
        edge_of(nodes["hall-7"]).wake()
        await edge_of(nodes["hall-7"]).sync()
        await check("Once it is back", made)
        for hall, node in nodes.items():
            status = edge_of(node).status()
            traffic = f"{status.bytes_sent:,} bytes up, {status.bytes_received:,} down"
            print(f"{hall}: {days * 1440:,} readings, {traffic}")


if __name__ == "__main__":
    asyncio.run(demonstrate())
