"""What a node had yet to deliver outlives a restore of the engine, counts once, and harms no other change."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from replica_site import Site, like, likes, simulated, spread, until

from coterie import App
from coterie.errors import Overloaded, Unavailable
from coterie.replicated import EventualMap, PNCounter
from coterie.replicated.merged.persistence import journal
from coterie.replicated.merged.persistence.follower import ReplicaFollower
from coterie.replicated.merged.state import changes
from coterie.replicated.merged.state.log_state import Redone

pytestmark = pytest.mark.ci

with_steps = App("shop")
visits = EventualMap(with_steps, "visits", PNCounter)


@with_steps.task
async def visit(key: str, amount: int) -> None:
    await visits.update(key, lambda count: count.add(amount))


def back_up(site: Site) -> Callable[[], Awaitable[None]]:
    """Return what restores the Store and the Log."""
    restore_store, restore_log = site.back_up()

    async def restore() -> None:
        await restore_store()
        restore_log()

    return restore


async def start_and_outrun_a_backup(site: Site, hosts: str) -> Callable[[], Awaitable[None]]:
    await site.start(hosts, spread)
    restore = back_up(site)
    await site.on("a", like("lost", durable=True))
    await site.agree(hosts, {"lost": 1}, likes)
    return restore


def clone(site: Site, source: str, target: str) -> None:
    files = site.files(source).items()
    site.restore(target, {path.replace(f"replicas/{source}/", f"replicas/{target}/"): e for path, e in files})


@pytest.mark.parametrize("together", [True, False])
@simulated
async def test_copies_of_one_disk_count_its_changes_once(site: Site, together: bool) -> None:
    restore = await start_and_outrun_a_backup(site, "a")
    site.world.partition(["engine"])
    await site.on("a", like("k", "k", "deleted"))
    await site.on("a", likes.delete("deleted"))
    clone(site, "a", "b")
    await site.on("a", like("k"))
    await restore()
    if together:
        await site.start("b", spread)
    site.world.heal()
    await site.on("a", like("only on a"))
    await asyncio.sleep(10)
    await site.start("c" if together else "bc", spread)
    await site.agree("abc", {"k": 3, "only on a": 1}, likes)


@pytest.mark.parametrize("fault", ["lost answer", "late append", "crash", "second restore"])
@simulated
async def test_a_fault_while_resending_changes_after_a_restore_doubles_nothing(
    site: Site, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "_BATCH_BYTES", 150)
    restore = await start_and_outrun_a_backup(site, "a")
    site.world.partition(["engine"])
    await site.on("a", like(*"kjkjkjkjkj"))
    clone(site, "a", "b")
    await site.on("a", like("k"))
    await asyncio.sleep(3)
    await restore()
    append, sent, late = ReplicaFollower._append, list[Redone](), list[Redone]()

    async def append_badly(follower: ReplicaFollower, record: Any) -> int:
        sent.extend([record] if isinstance(record, Redone) else [])
        while late:
            await append(follower, late.pop())
        if not isinstance(record, Redone) or len(sent) != 2:
            return await append(follower, record)
        if fault == "late append":
            late.append(record)
            raise Unavailable("no answer")
        offset = await append(follower, record)
        if fault == "second restore":
            await restore()
            return offset
        await asyncio.sleep(100 if fault == "crash" else 0)
        raise Unavailable("no answer")

    monkeypatch.setattr(ReplicaFollower, "_append", append_badly)
    site.world.heal()
    await until(lambda: len(sent) >= 2)
    await site.start("ab" if fault == "crash" else "b", spread)
    await site.agree("ab", {"k": 6, "j": 5}, likes)


@pytest.mark.parametrize("order", ["ab", "ba"])
@simulated
async def test_a_removal_spares_what_another_node_has_added(site: Site, order: str) -> None:
    restore = await start_and_outrun_a_backup(site, "ab")
    cuts = {host: site.world.partition(host) for host in "ab"}
    await site.on("a", like("k"))
    await site.on("b", like("k", "k"))
    await site.on("b", likes.delete("k"))
    await restore()
    for host in order:
        site.world.heal(cuts[host])
        await asyncio.sleep(10)
    await site.agree("ab", {"k": 1}, likes)


@pytest.mark.parametrize("steps", [1, 3])
@simulated
async def test_a_removal_spares_what_steps_have_added_since_the_restore(site: Site, steps: int) -> None:
    await site.start("a", with_steps)
    restore = back_up(site)
    await site.on("a", visit("k", 100))
    site.world.partition(["engine"])
    await site.on("a", visits.delete("k"))
    site.world.kill("a")
    await restore()
    site.world.heal()
    await site.start("b", with_steps)  # With an empty disk it cannot notice the restore.
    await asyncio.sleep(20)
    for _ in range(steps):
        await site.on("b", visit("k", 1))
    await site.start("a", with_steps)
    await site.agree("ab", {"k": steps}, visits)


@simulated
async def test_a_removal_takes_what_steps_had_added_before_the_backup(site: Site) -> None:
    await site.start("a", with_steps)
    await site.on("a", visit("k", 100))
    restore = back_up(site)
    await site.on("a", visit("lost", 1))
    site.world.partition(["engine"])
    await site.on("a", visits.delete("k"))
    await restore()
    site.world.heal()
    await site.start("b", with_steps)
    await site.agree("ab", {}, visits)


@pytest.mark.nightly
@simulated
async def test_a_distant_node_gets_through_while_steps_keep_the_compactor_busy(site: Site) -> None:
    async def keep_visiting() -> None:
        while True:
            await visit.start("hot", 1)
            await asyncio.sleep(0.04)

    await site.start("a", with_steps)
    await site.start("b", with_steps)
    restore = back_up(site)
    await site.on("a", visit("lost", 1))
    await site.agree("b", {"lost": 1}, visits)
    cuts = site.world.partition("b")
    await site.on("b", visits.update("k", PNCounter.add))
    await restore()
    await site.on("a", visits.get("lost", fresh=True))
    await asyncio.sleep(15)
    site.world.link("b", "engine", latency_s=(0.03, 0.03))
    site.on("a", keep_visiting())
    site.world.heal(cuts)
    await asyncio.sleep(6)
    assert await site.on("a", visits.get("k")) == 1


@simulated
async def test_changes_of_an_adopted_replica_survive_a_restore(site: Site) -> None:
    restore = await start_and_outrun_a_backup(site, "ab")
    site.world.partition(["engine"])
    await site.on("a", like("k"))
    await site.agree("b", {"lost": 1, "k": 1}, likes)
    site.world.kill("a")
    disk = site.world.host("b").disk
    for path, data in site.files("a").items():
        disk.write(disk.create(path), 0, data)
    await until(lambda: "adopted/a" in site.storage("b").meta)
    await restore()
    site.world.heal()
    await site.agree("b", {"k": 1}, likes)


@simulated
async def test_writes_that_wait_for_a_slow_disk_survive_a_restore(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    flush, has_recovered = journal.FileJournal._flush, asyncio.Event()

    async def flush_late(files: journal.FileJournal) -> None:
        await has_recovered.wait()
        await flush(files)

    restore = await start_and_outrun_a_backup(site, "a")
    await asyncio.sleep(1)
    with monkeypatch.context() as patch:
        patch.setattr(journal, "MAX_PENDING_BYTES", 200)
        patch.setattr(journal.FileJournal, "_flush", flush_late)
        writes = [site.on("a", like("k")) for _ in range(10)]
        await asyncio.sleep(0.1)
        await restore()
        with pytest.raises(Overloaded):
            await site.on("a", likes.get("k", fresh=True))
    has_recovered.set()
    acknowledged = (await asyncio.gather(*writes, return_exceptions=True)).count(None)
    assert acknowledged
    await site.agree("a", {"k": acknowledged}, likes)


@simulated
async def test_changes_survive_a_second_restore_that_reverts_the_new_generation(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    restore = await start_and_outrun_a_backup(site, "a")
    site.world.partition(["engine"])
    await site.on("a", like("k"))
    await asyncio.sleep(3)
    await restore()
    begin = ReplicaFollower._begin

    async def begin_in_vain(follower: ReplicaFollower, logged: Any) -> None:
        monkeypatch.undo()
        await begin(follower, logged)
        await restore()

    monkeypatch.setattr(ReplicaFollower, "_begin", begin_in_vain)
    site.world.heal()
    await site.agree("a", {"k": 1}, likes)
