"""Large maps on real members of Cassandra."""

import asyncio
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

import pytest
from lab import servers as lab
from lab.verify import VerifyConfig, verify

from coterie import App
from coterie._core.node import NodeConfig, connect
from coterie.engines.cassandra.rows import CassandraRows
from coterie.errors import InvalidConfiguration, Outcome, TooLarge, Unavailable
from coterie.replicated import AddWinsSet, LargeMap, LargeMapSettings, PNCounter, Record, Register

pytestmark = [pytest.mark.nightly, pytest.mark.servers("cassandra"), pytest.mark.timeout(1500)]


class Post(Record):
    likes: PNCounter
    tags: AddWinsSet[str]
    title: Register[str]


app = App("shop")
posts = LargeMap(app, "posts", Post)
sets = LargeMap(app, "sets", AddWinsSet[str])


def caller(folder: Path, rows: str) -> AbstractAsyncContextManager[object]:
    return connect(
        app,
        config=NodeConfig(engine=f"sqlite:///{folder}/shop.db", extensions=(LargeMapSettings(rows=rows),)),
    )


async def read_soon(key: str, *, fresh: bool) -> AddWinsSet[str]:
    """Members ask one that has just died, until their gossip has given it up."""
    for _ in range(20):
        with suppress(Unavailable):
            return await sets.get(key, fresh=fresh)
        await asyncio.sleep(1)
    pytest.fail(f"the members that are left do not answer for {key!r}")


async def test_three_members_count_each_update_once_and_refuse_without_a_quorum(tmp_path: Path) -> None:
    done = failed = 0

    async def edit(name: str) -> None:
        nonlocal done, failed
        async with caller(tmp_path, ring.engine_url):
            for number in range(30):
                if (name, number) == ("a", 10):
                    await ring.kill(2)
                try:
                    await posts.update("p", lambda post: (post.likes.add(), post.title.set(name)))
                    done += 1
                except Unavailable:
                    failed += 1

    async with lab.start("cassandra", members=3) as ring, caller(tmp_path, ring.engine_url):
        await read_soon("gone", fresh=True)  # The members accept clients before they have found each other.
        await sets.put("a\0'; --é", ["x", ""], durable=True)
        await sets.put("gone", ["x"], durable=True)
        await asyncio.gather(*map(edit, "abc"))
        assert 80 <= done <= (await posts.get("p", fresh=True)).likes.value <= done + failed
        await sets.delete("gone", durable=True)
        await ring.restart(2)
        await ring.kill(0)
        # The member that has missed the deletion is now part of each quorum.
        assert not await read_soon("gone", fresh=True)
        await ring.kill(1)
        with pytest.raises(Unavailable):
            await sets.get("gone", fresh=True)
        assert await read_soon("a\0'; --é", fresh=False) == {"x", ""}


async def test_logins_tls_large_values_and_a_set_used_as_a_queue_work(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    settings = {"tombstone_warn_threshold": "8000", "tombstone_failure_threshold": "20000"}
    async with lab.start("cassandra", user="ann", password="hush", tls=True, settings=settings) as ring:
        async with caller(tmp_path, ring.engine_url.replace("hush", "wrong")):
            with pytest.raises(InvalidConfiguration, match="rejected the request") as refusal:
                await sets.get("s")
            assert "wrong" not in str(refusal.value)
        async with caller(tmp_path, ring.url):  # It does not trust the laboratory's authority.
            with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
                await sets.get("s")
        async with caller(tmp_path, ring.engine_url):
            await posts.update("p", lambda post: post.title.set("x" * 1_000_000))
            assert (await posts.get("p")).title.value == "x" * 1_000_000

            async def queue() -> None:
                for start in range(0, 50_000, 5000):
                    await sets.put("queue", map(str, range(start, start + 5000)))

            with pytest.raises(TooLarge, match="Continue under a new key"):
                await queue()
            assert "soon be unreadable" in caplog.text
            await sets.put("another", ["x"])


async def test_a_member_that_does_not_know_the_table_decides_nothing() -> None:
    """One that has just started says so, while another may apply the same request."""
    async with lab.start("cassandra") as ring:
        rows, row = CassandraRows(ring.engine_url), (b"path", 2, 1, b"")
        try:
            await rows.write("key", [row], [], quorum=True)
            await asyncio.to_thread(
                (await rows._session()).driver.execute, "DROP KEYSPACE coterie", timeout=60
            )
            with pytest.raises(Unavailable, match="does not exist") as caught:
                await rows.write("key", [row], [], quorum=True)
            assert caught.value.outcome is Outcome.UNKNOWN
        finally:
            await rows.close()


async def test_no_durable_write_is_missed_under_kills_pauses_and_partitions() -> None:
    config = VerifyConfig(engine="cassandra", faults=("kill", "pause", "partition"), time_s=90, recovery_s=90)
    report = await verify(config)
    assert {each.kind for each in report.faults if each.happened} == set(config.faults)
    verdicts = [each.verdict for part in report.parts for each in part.judgements]
    assert {each.status for each in verdicts} == {"ok"}, [each.sentence for each in verdicts]
