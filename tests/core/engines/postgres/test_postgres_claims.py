"""A claim in SQL gives a run one owner, and fences off all others. Each test forces one interleaving."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import msgspec
import pytest
from postgres_tools import engine_at, eventually

from coterie._core.engines.postgres.scripts import in_schema
from coterie._core.ports.run_table import Claim, JournalPut, QueueClaim, RunColumns
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie.errors import Conflict, CoterieError

pytestmark = [pytest.mark.end_to_end, pytest.mark.servers("postgres")]

NOW = 1000.0
MAILBOX = "shop/runs/mailbox"


def key_of(id_: str) -> str:
    return f"shop/run/send/{id_}/"


def request(owner: str, *, most: int = 10, **limits: int) -> Claim:
    queue = QueueClaim(pools={"mails": "pool"}, most=most, queue="mails", state_key="shop/mails", **limits)
    return Claim(app="shop", owner=owner, now=NOW, note=owner.encode(), room={"pool": 10}, queues=[queue])


class Table:
    """A table of runs whose records are their own columns, and a rival with an open transaction."""

    def __init__(self, engine: Any, rival: Any) -> None:
        self.engine = engine
        self.rival = rival
        engine.run_table.describe_with(lambda _, value: msgspec.json.decode(value, type=RunColumns))

    @staticmethod
    def record(id_: str, **changes: Any) -> bytes:
        columns = {"app": "shop", "task": "send", "task_version": 1, "id": id_, "status": "queued"}
        columns |= {"sort_at": ord(id_), "ready": "mails", "queue": "mails", "rank": 0, "queue_key": ""}
        return json.dumps(columns | changes).encode()

    async def queue(self, id_: str, **changes: Any) -> int:
        return await self.engine.store.commit(Commit((Put(key_of(id_), self.record(id_, **changes)),)))

    async def claim(self, claim: Claim) -> list[str]:
        result = await self.engine.run_table.claim(claim)()
        return [entry.key.split("/")[3] for entry in result.entries]

    async def as_rival(self, statement: str, *values: object) -> Any:
        return await self.rival.fetchval(in_schema(statement, self.engine.database.config.schema), *values)

    async def claim_as_rival(self, claim: Claim) -> None:
        await self.as_rival("SELECT coterie.claim_runs($1::text::jsonb)", msgspec.json.encode(claim).decode())

    async def wait_until_blocked_or_done(self, work: asyncio.Future[Any]) -> None:
        blocked = "SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"

        async def has_reached_the_server() -> bool:
            return work.done() or bool(await self.as_rival(blocked))

        await eventually(has_reached_the_server)


@pytest.fixture
async def table(postgres_url: str) -> AsyncIterator[Table]:
    async with engine_at(postgres_url) as engine:
        rival = await asyncpg.connect(engine.database.config.dsn)
        await rival.execute("BEGIN")
        yield Table(engine, rival)
        await rival.close()


async def test_a_run_is_claimed_only_once(table: Table) -> None:
    await table.queue("a")
    assert await table.claim(request("one")) == ["a"]
    assert await table.claim(request("two")) == []
    assert await table.engine.run_table.owners("shop") == ["one"]


async def test_a_claim_skips_the_runs_of_an_uncommitted_claim(table: Table) -> None:
    await table.queue("a")
    await table.queue("b")
    await table.claim_as_rival(request("rival", most=1))
    assert await table.claim(request("one")) == ["b"]


async def test_a_claim_skips_a_run_whose_version_a_commit_has_already_checked(table: Table) -> None:
    await table.queue("a")
    await table.as_rival("SELECT pg_advisory_xact_lock(coterie.lock_id('key', $1))", key_of("a"))
    assert await table.claim(request("one")) == []
    await table.rival.execute("COMMIT")
    assert await table.claim(request("one")) == ["a"]


@pytest.mark.parametrize("limit", ["concurrency", "per_key"])
async def test_a_limit_counts_the_slots_of_an_uncommitted_claim(table: Table, limit: str) -> None:
    await table.queue("a")
    await table.queue("b")
    await table.claim_as_rival(request("rival", most=1, **{limit: 1}))
    claiming = asyncio.create_task(table.claim(request("one", **{limit: 1})))
    await table.wait_until_blocked_or_done(claiming)
    await table.rival.execute("COMMIT")
    assert await claiming == []


async def test_a_run_past_its_deadline_is_not_claimed(table: Table) -> None:
    await table.queue("a", due_at=NOW - 1)
    await table.queue("b", due_at=NOW + 1)
    assert await table.claim(request("one")) == ["b"]


async def test_a_claim_takes_no_run_of_another_app(table: Table) -> None:
    await table.queue("a", app="blog")
    await table.queue("b")
    assert await table.claim(request("one")) == ["b"]


@pytest.mark.parametrize("write", ["record", "journal", "record and another key", "deletion"])
async def test_a_claim_fences_off_a_write_that_was_decided_before_it(table: Table, write: str) -> None:
    key = key_of("a")
    fence = (Check(key, await table.queue("a")),)
    record = table.record("a", status="done", ready=None)
    commits = {
        "record": Commit((Put(key, record),), (), fence),
        "journal": Commit((JournalPut(key, record),), (), fence),
        "record and another key": Commit((Put(key, record), Put("shop/map/stock", b"")), (), fence),
        "deletion": Commit((), (key,), fence),
    }
    await table.claim(request("one"))
    claimed = await table.engine.store.get(key)
    with pytest.raises(Conflict):
        await table.engine.store.commit(commits[write])
    assert await table.engine.store.get(key) == claimed
    assert await table.engine.store.get("shop/map/stock") is None


@pytest.mark.parametrize("put", [Put, JournalPut])
@pytest.mark.parametrize("more", [(), (Put("shop/map/stock", b""),)], ids=["alone", "with another key"])
async def test_each_write_of_a_run_fences_off_the_next_one_from_that_version(
    table: Table, put: Any, more: tuple[Put, ...]
) -> None:
    fence = (Check(key_of("a"), await table.queue("a")),)
    commit = Commit((put(key_of("a"), table.record("a", attempts=1)), *more), (), fence)
    await table.engine.store.commit(commit)
    with pytest.raises(Conflict):
        await table.engine.store.commit(commit)


@pytest.mark.parametrize("locked", [key_of("a"), MAILBOX], ids=["record", "mailbox"])
async def test_the_end_of_a_run_waits_for_a_commit_that_has_locked_what_it_checks(
    table: Table, locked: str
) -> None:
    checks = (Check(key_of("a"), await table.queue("a")), Check(MAILBOX, ABSENT))
    await table.as_rival("SELECT pg_advisory_xact_lock(coterie.lock_id('key', $1))", locked)
    commit = Commit((Put(key_of("a"), table.record("a", status="done")),), (), checks)
    writing = asyncio.ensure_future(table.engine.store.commit(commit))
    await table.wait_until_blocked_or_done(writing)
    assert not writing.done()
    await table.rival.execute("COMMIT")
    await writing


async def test_a_claimed_run_is_due_at_its_deadline(table: Table) -> None:
    await table.queue("a", due_at=NOW + 1, deadline=NOW + 60)
    result = await table.engine.run_table.claim(request("one"))()
    assert result.next_due_at == NOW + 60


async def test_a_claim_that_takes_a_run_waits_for_the_disk_and_is_applied_only_once(table: Table) -> None:
    await table.queue("a")
    await table.as_rival("INSERT INTO coterie.sessions VALUES ('rival', now())")
    call = "CALL coterie.apply_claims('rival', 1, true, $1, NULL, NULL, NULL, NULL)"
    claims = [msgspec.json.encode(request("rival")).decode()]
    await table.as_rival(call, claims)
    assert await table.as_rival("SHOW synchronous_commit") == "on"
    with pytest.raises(asyncpg.PostgresError, match="was applied before"):
        await table.as_rival(call, claims)


async def test_a_write_waits_for_an_uncommitted_claim_and_is_then_refused(table: Table) -> None:
    fence = (Check(key_of("a"), await table.queue("a")),)
    await table.claim_as_rival(request("rival"))
    commit = Commit((Put(key_of("a"), table.record("a")), Put("shop/map/stock", b"")), (), fence)
    writing = asyncio.ensure_future(table.engine.store.commit(commit))
    await table.wait_until_blocked_or_done(writing)
    await table.rival.execute("COMMIT")
    with pytest.raises(Conflict):
        await writing


async def test_a_run_cannot_end_once_its_mailbox_has_a_message(table: Table) -> None:
    checks = (Check(key_of("a"), await table.queue("a")), Check(MAILBOX, ABSENT))
    await table.engine.store.commit(Commit((Put(MAILBOX, b"cancel"),)))
    with pytest.raises(Conflict):
        await table.engine.store.commit(Commit((Put(key_of("a"), table.record("a")),), (), checks))


async def test_a_run_cannot_be_written_under_a_revoked_lease(table: Table) -> None:
    fence = (Check(key_of("a"), await table.queue("a")),)
    lease = await table.engine.store.grant(60)
    await table.engine.store.revoke(lease)
    with pytest.raises(CoterieError, match="lease"):
        await table.engine.store.commit(Commit((Put(key_of("a"), table.record("a"), lease),), (), fence))
