"""A power cut at every disk operation of garbage collection, and of following a restored engine."""

import asyncio
from typing import Any

import pytest
from replica_site import Site, simulated, until
from seeds import nightly
from test_replica_disks import fail_from

from coterie import App
from coterie.replicated import EventualMap, PNCounter, Record, RemoveWinsSet
from coterie.replicated.merged.persistence import compactor

pytestmark = pytest.mark.nightly


class Post(Record):
    likes: PNCounter
    views: PNCounter
    members: RemoveWinsSet[str]


app = App("shop")
posts = EventualMap(app, "posts", Post)
EXPECTED = {"k": {"likes": 2, "views": 0, "members": {"ada"}}}


@pytest.fixture(autouse=True)
def short_horizon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "MARK_S", 0.2)
    monkeypatch.setattr(compactor, "COMPACT_EVERY_S", 0.3)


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
        return len(site.storage("a").logs["posts"].view.get("posts/k")) == 2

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
    """The node has to make an undelivered addition again, and that must count once."""
    await site.start("a", app)
    await site.on("a", posts.put("k", {"likes": 1, "members": ["ada"]}, durable=True))
    restore_store, restore_log = site.back_up()
    await site.on("a", posts.update("k", lambda post: post.likes.add(10), durable=True))
    site.world.partition("a")
    await site.on("a", posts.update("k", lambda post: post.likes.add()))
    await asyncio.sleep(5)
    await restore_store()
    restore_log()
    replica = site.storage("a").logs["posts"]
    with pytest.MonkeyPatch.context() as patch:
        fail_from(site.world.host("a").disk, seed, patch)
        site.world.heal()
        await asyncio.sleep(8)
        finished.append(not (replica.view.changes or replica.gaps))
    site.world.crash("a")
    await site.start("a", app)
    await site.agree("a", EXPECTED, posts)


@pytest.mark.parametrize("scenario", [cut_a_collection, nightly(cut_a_restore)])
def test_a_power_cut_at_any_step_changes_no_value_and_the_work_is_completed(scenario: Any) -> None:
    finished: list[bool] = []
    for step in range(100):
        scenario(seed=step, finished=finished)  # The seed is also the step at which the disk fails.
        if finished[-1]:
            break
    assert 2 <= step < 99
