"""Handlers and views that write to strong maps."""

import asyncio
from typing import Any

import pytest
from core.maps.test_strong_maps import stored, virtual

from coterie import App, Transaction
from coterie.events import Topic, View
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@pytest.mark.nightly
@virtual
async def test_handlers_that_share_a_commit_keep_deadlines() -> None:
    club = App("club")
    seats, total, requests = club.map("seats", int), club.map("total", int), Topic(club, "requests", int)

    @requests.subscribe(group="seating")
    async def seat(event: int, txn: Transaction) -> None:
        txn.put(seats, str(event), event, ttl_s=900)
        txn.put(total, "seats", await txn.get(total, "seats", 0) + 1)

    async with Cluster(club, nodes=1, lease_s=30) as cluster:
        await requests.publish_many(range(20))
        await asyncio.sleep(600)
        assert sorted([item.value async for item in seats.scan()]) == list(range(20))
        assert await total.get("seats") == 20
        await asyncio.sleep(910)
        assert await stored(cluster, "map/seats/") == []
        assert await stored(cluster, "expiry/") == []


@virtual
async def test_a_new_version_of_a_view_replaces_all_entries_of_its_map() -> None:
    def program(version: int) -> tuple[App, Any, Any]:
        club = App("club")
        scores, events = club.map("scores", int), Topic(club, "events", int, key=str)
        View(club, events, into=scores, initial=0, fold=lambda _, n: 1000 * version + n, version=version)
        return club, events, scores

    club, events, _ = program(1)
    async with Cluster(club, nodes=1) as cluster:
        await events.publish_many(range(80))
        await asyncio.sleep(30)
        cluster.app, _, scores = program(2)
        await cluster.add()
        await cluster.kill(0)
        await asyncio.sleep(60)
        assert sorted([item.value async for item in scores.scan()]) == list(range(2000, 2080))
