"""Lost answers, late messages, backups and outages: what the servers do behind the client's back."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Any

import pytest
from nats_kit import eventually, open_nats, plain

from coterie.engines.nats.connection import NoAnswer
from coterie.engines.nats.engine import NatsEngine
from coterie.engines.nats.leases import Leases
from coterie.errors import Conflict, Outcome, Unavailable
from coterie.ports.background import cancel_and_wait
from coterie.ports.store import Check, Commit, Put
from coterie.testing import lab

pytestmark = [pytest.mark.exhaustive, pytest.mark.servers("nats")]

COMMITS: dict[str, Callable[[int], Commit]] = {
    "a put": lambda _: Commit((Put("key", b"new"),)),
    "a compare-and-set": lambda version: Commit((Put("key", b"new"),), (), (Check("key", version),)),
    "a batch": lambda _: Commit((Put("key", b"new"), Put("other", b"new"))),
}


def lose_one(engine: NatsEngine, *, arrives: bool) -> list[tuple[str, bytes, dict[str, str]]]:
    """Lose the answer to the next message, or that message itself, and return it in a list."""
    lost: list[tuple[str, bytes, dict[str, str]]] = []
    attempt = engine.jetstream.attempt

    async def lossy(subject: str, body: bytes, headers: Any, *rest: Any, **more: Any) -> Any:
        if lost or ".k." not in subject:
            return await attempt(subject, body, headers, *rest, **more)
        lost.append((subject, body, headers))
        if arrives:
            await attempt(subject, body, headers, *rest, **more)
        return NoAnswer.TIMEOUT

    engine.jetstream.attempt = lossy  # type: ignore[method-assign]
    return lost


@pytest.mark.parametrize("members", [1, 3])
async def test_what_was_stored_without_an_answer_is_found(members: int) -> None:
    async with lab.start("nats", members=members) as cluster:
        for number, commit in enumerate(COMMITS.values()):
            async with open_nats(cluster.url, prefix=f"p{number}") as engine:
                version = await engine.store.commit(Commit((Put("key", b"old"),)))
                lost = lose_one(engine, arrives=True)
                revision = await engine.store.commit(commit(version))
                assert lost
                entry = await engine.store.get("key")
                assert entry is not None
                assert (entry.value, entry.version) == (b"new", revision)
                info = await engine.jetstream.api(
                    f"STREAM.INFO.p{number}-store", {"subjects_filter": f"p{number}-store.k.key"}
                )
                assert info["state"]["subjects"] == {f"p{number}-store.k.key": 2}, "it was stored twice"


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("kind", COMMITS)
async def test_a_message_that_arrives_late_overwrites_nothing(members: int, kind: str) -> None:
    async with (
        lab.start("nats", members=members) as cluster,
        open_nats(cluster.url) as engine,
        plain(cluster.url) as client,
    ):
        version = await engine.store.commit(Commit((Put("key", b"old"),)))
        lost = lose_one(engine, arrives=False)
        await engine.store.commit(COMMITS[kind](version))
        newest = await engine.store.commit(Commit((Put("key", b"newest"),)))
        [(subject, body, headers)] = lost
        # The server has forgotten the id by now.
        late = {name: value for name, value in headers.items() if name != "Nats-Msg-Id"}
        answer = await client.request(subject, body, timeout=5, headers=late)
        assert b"wrong last sequence" in answer.data
        entry = await engine.store.get("key")
        assert entry is not None
        assert entry.version == newest
        if kind == "a put":  # It is the check of the lane that keeps it away.
            await client.request(subject, body, timeout=5)
            entry = await engine.store.get("key")
            assert entry is not None
            assert entry.value == b"new"


async def test_clients_notice_that_the_server_was_put_back_to_a_backup(tmp_path: Path) -> None:
    async with (
        lab.start("nats") as cluster,
        open_nats(cluster.url) as engine,
        open_nats(cluster.url) as other,
    ):
        data = cluster.members[0].data
        await engine.store.commit(Commit((Put("key", b"yesterday"),)))
        await cluster.stop(0)
        shutil.copytree(data, tmp_path / "copy")
        await cluster.restart(0)
        async with aclosing(other.store.watch("")) as watch:
            await anext(watch)
            version = await engine.store.commit(Commit((Put("key", b"today"), Put("new", b"today"))))
            await cluster.stop(0)
            shutil.rmtree(data)
            shutil.copytree(tmp_path / "copy", data)
            await cluster.restart(0)
            async with asyncio.timeout(300):
                while not (batch := await anext(watch)).snapshot:
                    pass
            assert [(change.key, change.value) for change in batch.changes] == [("key", b"yesterday")]
        with pytest.raises(Conflict):
            await engine.store.commit(Commit((Put("key", b""),), (), (Check("key", version),)))
        for client in (engine, other):
            entry = await client.store.get("key")
            assert entry is not None
            assert entry.value == b"yesterday"
            changed = Commit((Put("key", b"yesterday"),), (), (Check("key", entry.version),))
            await client.store.commit(changed)


async def test_a_new_key_is_created_without_a_read_and_others_are_not_taken_for_new() -> None:
    def create(key: str) -> Commit:
        return Commit((Put(key, b"new"),), (), (Check(key, 0), Check("never written", 0)))

    async with lab.start("nats", members=3) as cluster, open_nats(cluster.url) as one:
        await one.store.commit(Commit((Put("taken", b"old"), Put("deleted", b"old"))))
        await one.store.commit(Commit((), ("deleted",)))
        async with open_nats(cluster.url) as other:
            with pytest.raises(Conflict):
                await other.store.commit(create("taken"))
            with pytest.raises(Conflict):
                await other.store.commit(Commit(checks=(Check("deleted", 0), Check("taken", 0))))
            await other.store.commit(create("deleted"))
            first = await other.store.commit(create("new"))
            for number in range(20):
                last = await other.store.commit(create(str(number)))
            # Each stores its key, and a message for each of two checks. A read would store one more.
            assert last - first < 4 * 20


async def test_a_lease_outlives_an_outage_that_is_longer() -> None:
    async with (
        lab.start("nats") as cluster,
        open_nats(cluster.url) as engine,
        open_nats(cluster.url) as _other,
    ):
        lease = await engine.store.grant(2.0)
        await engine.store.commit(Commit((Put("key", b"", lease),)))
        await cluster.kill(0)
        await asyncio.sleep(3.0)
        await cluster.restart(0)
        await engine.store.renew(lease)
        assert await engine.store.get("key") is not None


async def test_a_lease_forgets_the_keys_that_are_gone_and_ends_with_all_others() -> None:
    async with lab.start("nats") as cluster, open_nats(cluster.url) as engine:
        store = engine.store
        lease = await store.grant(600)
        for start in range(0, 600, 100):
            keys = [f"key-{number}" for number in range(start, start + 100)]
            await store.commit(Commit(tuple(Put(key, b"", lease) for key in keys)))
            if start < 200:
                await store.commit(Commit((), tuple(keys)))
        await store.renew(lease)
        assert len((await store._leases._all())[lease].keys) == 400
        await store.revoke(lease)
        assert (await store.scan("")).entries == ()


async def test_commits_that_shared_a_batch_have_their_own_outcomes(monkeypatch: pytest.MonkeyPatch) -> None:
    async with lab.start("nats") as cluster, open_nats(cluster.url) as engine:
        keyspace, sent = engine.store.keyspace, 0
        write = keyspace.write

        async def fail_after_one(*arguments: Any) -> int | None:
            nonlocal sent
            sent += 1
            if sent > 1:
                raise Unavailable("cut off", outcome=Outcome.NOT_APPLIED)
            return await write(*arguments)

        monkeypatch.setattr(keyspace, "write", fail_after_one)
        commits = [Commit((Put("a", value), Put("b", value))) for value in (b"1", b"2")]
        first, second = await asyncio.gather(*map(engine.store.commit, commits), return_exceptions=True)
        entry = await engine.store.get("a")
        assert entry is not None
        assert (entry.value, entry.version) == (b"1", first)
        assert isinstance(second, Unavailable)


async def test_what_all_clients_read_of_a_lease_does_not_grow_with_its_entries() -> None:
    async with lab.start("nats") as cluster, open_nats(cluster.url) as engine, plain(cluster.url) as client:
        store = engine.store
        lease = await store.grant(600)
        for start in range(0, 1000, 100):
            puts = (Put(f"replies/{number:064}", b"", lease) for number in range(start, start + 100))
            await store.commit(Commit(tuple(puts)))
        await store.commit(Commit((Put(kept := f"replies/{0:064}", b"kept"),)))
        stream = store.keyspace.name
        record = await client.jetstream().get_last_msg(stream, f"{stream}.l.{lease}")
        assert len(record.data or b"") < 4096
        await store.revoke(lease)
        assert [entry.key for entry in (await store.scan("")).entries] == [kept]
        pages = (await store.keyspace.find("p.>")).records.values()
        assert all(page.value is None for page in pages)


async def test_puts_with_a_lease_do_not_keep_its_renewal_out() -> None:
    async with lab.start("nats") as cluster, open_nats(cluster.url) as engine:
        store, puts = engine.store, 0
        lease = await store.grant(600)

        async def keep_putting() -> None:
            nonlocal puts
            while True:
                puts += 1
                await store.commit(Commit((Put(f"claims/{puts}", b"", lease),)))

        writers = [asyncio.create_task(keep_putting()) for _ in range(20)]
        try:
            await eventually(lambda: puts > 100)
            for _ in range(3):
                before = puts
                await store.renew(lease)
                assert puts - before <= 20 * 20
        finally:
            await cancel_and_wait(writers)


async def test_a_renewal_does_not_wait_for_all_who_queue_for_a_lock() -> None:
    async with lab.start("nats") as cluster, open_nats(cluster.url) as engine:
        store = engine.store
        lease = await store.grant(600)
        # Each writes the tail as well, so no two of them can go to the server together.
        commits = [Commit((Put(f"queue/{number}", b"", lease), Put("tail", b""))) for number in range(200)]
        entering = asyncio.gather(*map(store.commit, commits))

        async def entered() -> int:
            return len((await store.scan("queue/", limit=len(commits))).entries)

        while (before := await entered()) < 2:
            await asyncio.sleep(0)
        await store.renew(lease)
        assert await entered() - before < len(commits) / 2
        await entering
        assert await entered() == len(commits)


async def test_three_clients_look_at_many_leases_and_others_take_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    look, lookers = Leases._all, list[Leases]()

    async def noted(self: Leases) -> Any:
        lookers.append(self)
        return await look(self)

    monkeypatch.setattr(Leases, "_all", noted)
    async with lab.start("nats") as cluster, AsyncExitStack() as stack:
        store, *_ = [(await stack.enter_async_context(open_nats(cluster.url))).store for _ in range(7)]
        for _ in range(40):
            await store.grant(3600)
        await eventually(lambda: len(lookers) > 12 and len(set(lookers[-9:])) <= 3)
        for judge in set(lookers[-9:]):
            await judge.close()
        await store.commit(Commit((Put("key", b"", await store.grant(store.guarantees.lease_s)),)))
        async with asyncio.timeout(300):
            while await store.get("key") is not None:
                await asyncio.sleep(0.1)
