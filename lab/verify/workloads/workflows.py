"""Workflows: trips of several steps on nodes that are killed and paused, as the engine is."""

import random
from collections.abc import Iterator, Sequence
from itertools import count

from coterie.errors import Outcome, Unavailable

from ..target import Target
from ..trips import BOOKINGS
from ..workload import Action, Client, Promise, Workload, distinct


def _actions(rng: random.Random, client: int) -> Iterator[Action]:
    for number in count(1):
        trip = str(distinct(client, number))
        plan = {
            "full": rng.random() < 0.25,
            "nap_s": rng.choice((0.0, 0.1, 0.5)),
            "cancel_after_s": rng.choice((None, None, rng.uniform(0, 1))),
        }
        yield Action("run", trip, plan)
        if rng.random() < 0.3:
            yield Action("read", trip)


def _final_reads(begun: Sequence[Action]) -> list[Action]:
    return [Action("read", trip) for trip in sorted({action.key for action in begun})]


async def _perform(client: Client, action: Action, target: Target) -> None:
    """Run a trip's workflow, or read its effects. Before a read, retry a run whose result is unknown."""
    trips = target.trips
    trip = action.key
    if trips is None:
        raise Unavailable("there are no nodes", outcome=Outcome.NOT_APPLIED)
    if action.f == "run":
        client.seen[trip] = action.value
    if trip in client.seen:
        plan = client.seen[trip]
        if not await client.record(Action("run", trip, list(BOOKINGS)), lambda: trips.run(trip, plan)):
            return
        del client.seen[trip]
    if action.f == "read":
        await client.record(action, lambda: trips.read(trip))


WORKFLOWS = Workload(
    name="workflows",
    actions=_actions,
    final_reads=_final_reads,
    perform=_perform,
    promises=(Promise(name="each run completes or is undone, once", model="workflow"),),
    evidence={"run": lambda op: op.f == "run", "read": lambda op: op.f == "read"},
)
