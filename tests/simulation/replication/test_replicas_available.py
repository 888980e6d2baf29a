"""`replicas=3`: `read=2` and `write=2` keep working while nodes are replaced."""

from __future__ import annotations

import asyncio

import pytest
from replica_site import Site, simulated

from coterie import App, Counter
from coterie.state.merged import roster

KEYS = [f"k{number}" for number in range(8)]


@pytest.mark.engines
@pytest.mark.parametrize(
    "steps",
    [
        pytest.param("+abc -b +d -c +e", id="stop, then start"),
        pytest.param("+abcde -de !c", id="scale down"),
        pytest.param("+abcde !e -d -c", id="scale down beside a dead node"),
        pytest.param("+abc !c +d -b +e -d", id="replace beside a dead node"),
        pytest.param("+abcde !e -d +d -c +c", id="restart beside a dead node"),
    ],
)
@simulated
async def test_no_operation_fails(site: Site, steps: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A step starts (+), stops (-) or kills (!) hosts, while the host a keeps writing and reading."""
    monkeypatch.setattr(roster, "PARTITIONS", 8)
    app = App("shop")
    likes = app.map("likes", Counter, consistency="eventual", replicas=3)
    counts = dict.fromkeys(KEYS, 0)

    async def use(key: str, change: asyncio.Task[None], pause_s: float) -> None:
        while not change.done():
            await likes.update(key, Counter.add, write=2)
            counts[key] += 1
            assert await likes.get(key, read=2) == counts[key]
            await asyncio.sleep(pause_s)

    first, *rest = steps.split()
    await site.start(first[1:], app)
    for step in [*rest, "+"]:
        if step[0] == "!":
            site.world.kill(step[1])
        else:
            change = asyncio.create_task(site.start(step[1:], app) if step[0] == "+" else site.stop(step[1:]))
            pause_s = 0 if step[0] == "-" else 0.5
            await asyncio.gather(*(site.on("a", use(key, change, pause_s)) for key in KEYS))
        for host in step[1:] if step[0] == "-" else "":
            assert site.block("a").roster.records[host].state is roster.ReplicaState.STOPPED
