"""What the store on SQLite promises beyond the port's contract, and where its bounds are."""

import asyncio
from itertools import product
from pathlib import Path

import pytest
from sqlite_sample import ManualClock, blocked, configure_writer, opened, put, until, writer_of

from coterie._core.engines.common.feed import MAX_BUFFERED_CHANGES
from coterie._core.engines.sqlite import member as member_module
from coterie._core.ports.store import Change, Commit, Put
from coterie.errors import LeaseLost, Outcome, Overloaded, Unavailable

EDGES = ["\x01", "a", "\ud7ff", "\ue000", "\uffff", "\U00010000", "\U0010fffe", "\U0010ffff"]


async def test_prefix_scans_work_at_the_edges_of_unicode(tmp_path: Path) -> None:
    keys = ["".join(key) for length in (1, 2, 3) for key in product(EDGES, repeat=length)]
    async with opened(tmp_path / "a.db") as engine:
        for start in range(0, len(keys), 100):
            await engine.store.commit(Commit(tuple(Put(key, b"") for key in keys[start : start + 100])))
        afters = ["", "a", "\ud7ff", "\ue000\U0010ffff", "\U0010ffff", "\U0010ffff" * 3, "~"]
        for prefix in ["", *keys[:60], "\U0010ffff" * 3, "\U0010ffff" * 4, "b"]:
            for after in afters:
                expected = sorted(key for key in keys if key.startswith(prefix) and key > after)
                page = await engine.store.scan(prefix, after=after, limit=1000)
                assert [entry.key for entry in page.entries] == expected, (prefix, after)
            first = await engine.store.scan(prefix, limit=1)
            assert first.more == (len([key for key in keys if key.startswith(prefix)]) > 1)


async def test_a_lease_gets_its_full_ttl_after_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a.db"
    boot = "first"
    monkeypatch.setattr(member_module, "boot_id", lambda: boot)
    clock = ManualClock(now=100_000.0)
    async with opened(path, clock=clock) as engine:
        lease, other = await engine.store.grant(50), await engine.store.grant(10)
        await put(engine, "key", lease=lease)
        clock.now += 40
    async with opened(path, clock=clock) as engine:
        with pytest.raises(LeaseLost):
            await engine.store.renew(other)
        clock.now += 9.9
        await put(engine, "key", lease=lease)
    boot, clock.now = "second", 3.0
    async with opened(path, clock=clock):
        pass  # What it found out is in the file.
    async with opened(path, clock=clock) as engine:
        clock.now += 49.9
        await put(engine, "key", lease=lease)
        assert await engine.store.get("key") is not None
        clock.now += 0.2
        with pytest.raises(LeaseLost):
            await put(engine, "key", lease=lease)
        with pytest.raises(LeaseLost):
            await engine.store.renew(lease)


@pytest.mark.ci
async def test_a_lease_expires_although_the_first_attempt_to_expire_it_failed(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as engine, engine.store.watch("key") as watch:
        await put(engine, "key", lease=await engine.store.grant(0.3))
        assert (await anext(watch)).changes
        writer = writer_of(engine)
        await configure_writer(engine, "busy_timeout = 0")
        batches = writer.batches
        with blocked(path):
            await until(lambda: writer.batches > batches)
        async with asyncio.timeout(300):
            assert (await anext(watch)).changes == (Change("key", None, 2),)


@pytest.mark.parametrize("role", ["writer", "follower"])
async def test_a_watch_that_falls_behind_gets_a_new_snapshot(tmp_path: Path, role: str) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as leader, opened(path) as follower:
        watching = leader if role == "writer" else follower
        async with watching.store.watch("key") as watch:
            assert (await anext(watch)).snapshot
            for number in range(MAX_BUFFERED_CHANGES + 1):
                writing = put(leader, "key", b"%d" % number)
            last = await writing
            await put(watching, "other")  # Behind the news, on the same connection.
            async with asyncio.timeout(300):
                batch = await anext(watch)
                while batch.revision < last:
                    batch = await anext(watch)
            assert batch.snapshot
            assert batch.changes == (Change("key", b"%d" % MAX_BUFFERED_CHANGES, last),)
            version = await put(follower, "key", b"after")
            batch = await anext(watch)
            assert (batch.snapshot, batch.changes) == (False, (Change("key", b"after", version),))


async def test_operations_beyond_the_queue_limit_are_refused_immediately(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path, max_queue=3) as leader, opened(path, max_queue=5) as follower:
        with blocked(path):
            writing = [put(leader, f"leader-{number}") for number in range(4)]
            await until(writing[-1].done)
            assert [task.done() for task in writing] == [False] * 3 + [True]
            remote = [put(follower, f"follower-{number}") for number in range(6)]
            await until(remote[-1].done)
            assert [task.done() for task in remote] == [False] * 5 + [True]
        results = await asyncio.gather(*writing, *remote, return_exceptions=True)
        refused = [error for error in results if isinstance(error, Overloaded)]
        assert {error.outcome for error in refused} == {Outcome.NOT_APPLIED}
        assert len((await leader.store.scan("")).entries) == len(results) - len(refused)
        assert await put(follower, "after") == len(results) - len(refused) + 1


async def test_a_follower_limits_its_queued_and_in_flight_requests(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path), opened(path, max_queue=5, max_unanswered=2) as follower:
        with blocked(path):
            writing = [put(follower, f"{number}") for number in range(6)]
            await until(writing[-1].done)
            assert isinstance(writing.pop().exception(), Overloaded)
            await until(lambda: len(follower.member._in_flight) == 2)
        assert sorted(await asyncio.gather(*writing)) == [1, 2, 3, 4, 5]
        assert not follower.member._in_flight


async def test_followers_get_accurate_outcomes_while_the_writer_is_blocked(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as leader, opened(path, max_unanswered=1) as follower:
        with blocked(path):
            sent, unsent, young = (put(follower, key) for key in ("sent", "unsent", "young"))
            await until(lambda: len(follower.member._pending) == 3)
            for asked in list(follower.member._pending.values())[:2]:
                asked.since -= 1000
            for task, outcome in ((sent, Outcome.UNKNOWN), (unsent, Outcome.NOT_APPLIED)):
                with pytest.raises(Unavailable, match="did not respond within") as caught:
                    await task
                assert caught.value.outcome is outcome
        assert await young > 0, "it takes the place of what was given up"
        assert await leader.store.get("sent") is not None
        assert await leader.store.get("unsent") is None
        assert not follower.member._in_flight


async def test_sqlite_statistics_describe_the_database(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    async with opened(path) as leader, opened(path) as follower:
        await put(follower, "key")
        found = leader.statistics()
        assert (found["role"], found["processes"]) == ("writer", 2)
        assert follower.statistics()["role"] == "follower"
        assert int(found["file_bytes"]) > 0
        assert int(found["wal_bytes"]) > 0
    path.unlink()
    assert leader.statistics()["file_bytes"] == 0


async def test_a_cancelled_caller_does_not_affect_the_results_of_others(tmp_path: Path) -> None:
    async with opened(tmp_path / "a.db") as engine:
        first, gone, last = (put(engine, key) for key in "abc")
        await asyncio.sleep(0)
        gone.cancel()
        assert await asyncio.gather(first, last) == [1, 3]
