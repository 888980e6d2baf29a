"""A power cut at every disk operation of garbage collection, and of restoring a backup."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from replica_site import Site, simulated, until
from safeguards import fails_without
from test_replica_disks import fail_from

from coterie import App, Counter, Record, RemoveWinsSet
from coterie.state.merged import backup


class Post(Record):
    likes: Counter
    views: Counter
    members: RemoveWinsSet[str]


app = App("shop")
posts = app.map("posts", Post, consistency="eventual")
EXPECTED = {"k": {"likes": 2, "views": 0, "members": {"ada"}}}


async def leave_garbage(site: Site) -> None:
    """Leave two totals to fold, and a tombstone each of a counter and of a set."""
    await site.start("a", app)
    await site.on("a", posts.put("k", {"likes": 1, "views": 1, "members": ["ada", "bob"]}))
    await site.start("a", app)
    await site.on("a", posts.update("k", lambda post: post.likes.add()))
    await site.start("a", app)
    await site.on("a", posts.put("k", {"views": 0, "members": ["ada"]}))


@simulated
async def cut_a_collection(site: Site, seed: int, finished: list[bool]) -> None:
    def clean() -> bool:
        return len(site.storage("a").log("posts").get("posts/k")) == 2

    await leave_garbage(site)
    with pytest.MonkeyPatch.context() as patch:
        fail_from(site.world.host("a").disk, seed, patch)
        await until(lambda: clean() or site.storage("a").journal.problem)
        finished.append(clean())
    site.world.crash("a")
    await site.start("a", app)
    assert await site.contents("a", posts) == EXPECTED
    await until(clean)
    assert await site.contents("a", posts) == EXPECTED


@simulated
async def cut_a_restore(site: Site, seed: int, finished: list[bool]) -> None:
    async def install(root: Path) -> None:
        with suppress(OSError):
            await backup.install(root, "backup", records)
            finished[-1] = True

    await site.start("a", app)
    await site.on("a", posts.put("k", EXPECTED["k"]))
    records, root = list(site.storage("a").capture()), site.storage("a").directory.parent
    site.restore("a", {})
    await site.start("a", app)
    finished.append(False)
    with pytest.MonkeyPatch.context() as patch:
        fail_from(site.world.host("a").disk, seed, patch)
        await site.on("a", install(root))
        await asyncio.sleep(6)  # The node merges it.
    installed, finished[-1] = finished[-1], finished[-1] and not site.storage("a").journal.problem
    site.world.crash("a")
    await site.start("a", app)
    if not installed:
        assert await site.contents("a", posts) in ({}, EXPECTED)
        await site.on("a", backup.install(root, "backup", records))
        await asyncio.sleep(6)
    assert await site.contents("a", posts) == EXPECTED


@pytest.mark.parametrize("scenario", [cut_a_collection, cut_a_restore])
def test_a_power_cut_at_any_step_changes_no_value_and_the_work_is_completed(scenario: Any) -> None:
    finished: list[bool] = []
    for step in range(100):
        scenario(seed=step, finished=finished)  # The seed is also the step at which the disk fails.
        if finished[-1]:
            break
    assert 2 <= step < 99


@pytest.mark.parametrize(
    ("scenario", "safeguard"),
    [
        (cut_a_collection, "claims of ended writers are dropped"),
        (cut_a_restore, "an interrupted restore starts again"),
    ],
)
def test_a_broken_recovery_is_caught(scenario: Any, safeguard: str) -> None:
    with fails_without(safeguard):
        test_a_power_cut_at_any_step_changes_no_value_and_the_work_is_completed(scenario)
