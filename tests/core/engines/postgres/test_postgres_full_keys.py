"""Claims set the runs of full keys aside. That saves work, and changes no claim's result."""

import asyncio
import itertools
import json
import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import asyncpg
import msgspec
import pytest
from postgres_tools import engine_at, eventually
from seeds import SEED, nightly

from coterie._core.engines.postgres.scripts import in_schema
from coterie._core.ports.run_table import Claim, ClaimResult, QueueClaim, RunColumns
from coterie._core.ports.store import Check, Commit, Put
from coterie.errors import Unavailable

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

GROUPS = ("mails/send", "mails/bill")
TIMES = itertools.count(step=10)


@dataclass
class Run:
    number: int
    key: str
    rank: int = 0
    group: str = GROUPS[0]
    status: str = "queued"

    @property
    def store_key(self) -> str:
        return f"shop/run/send/{self.number}/"

    def put(self) -> Put:
        columns = {"app": "shop", "task": "send", "task_version": 1, "id": str(self.number), "queue": "mails"}
        columns |= {"status": self.status, "sort_at": self.number}
        if self.status == "queued":
            columns |= {"ready": self.group, "rank": self.rank, "queue_key": self.key, "has_slot": False}
        return Put(self.store_key, json.dumps(columns).encode())


def request(*, per_key: int | None, most: int = 100, groups: tuple[str, ...] = GROUPS, **more: int) -> Claim:
    pools = dict.fromkeys(groups, "pool")
    queue = QueueClaim(pools=pools, most=most, queue="mails", state_key="shop/mails", per_key=per_key, **more)
    return Claim(app="shop", owner="one", now=next(TIMES), note=b"", room={"pool": 1000}, queues=[queue])


class Table:
    """A table of runs whose records are their own columns, and a second connection."""

    def __init__(self, engine: Any, rival: Any) -> None:
        self.engine = engine
        self.rival = rival
        engine.run_table.describe_with(lambda _, value: msgspec.json.decode(value, type=RunColumns))

    async def write(self, *runs: Run) -> None:
        await asyncio.gather(*(self.engine.store.commit(Commit((run.put(),))) for run in runs))

    async def claim(self, claim: Claim) -> ClaimResult:
        return await self.engine.run_table.claim(claim)()

    async def claimed(self, claim: Claim) -> list[int]:
        return [int(entry.key.split("/")[3]) for entry in (await self.claim(claim)).entries]

    async def as_rival(self, statement: str, *values: object) -> Any:
        return await self.rival.fetchval(in_schema(statement, self.engine.database.config.schema), *values)

    async def claim_as_rival(self, claim: Claim) -> None:
        await self.as_rival("SELECT coterie.claim_runs($1::text::jsonb)", msgspec.json.encode(claim).decode())

    async def count_set_aside(self) -> int:
        return await self.as_rival("SELECT count(*) FROM coterie.run_rows WHERE rank >= 100")

    async def fill(self, keys: range, waiting: int) -> None:
        """Let each key hold one slot, with the run of its own number, and queue more runs behind that."""
        await self.write(*(Run(key, f"k{key}") for key in keys))
        while await self.claimed(request(per_key=None)):
            pass
        for turn in range(1, waiting + 1):
            await self.write(*(Run(turn * 10_000 + key, f"k{key}") for key in keys))


@pytest.fixture
async def table(postgres_url: str) -> AsyncIterator[Table]:
    async with engine_at(postgres_url) as engine:
        rival = await asyncpg.connect(engine.database.config.dsn)
        yield Table(engine, rival)
        await rival.close()


class Model:
    """The rules of a queue: the lowest rank first, its keys in turn, and the runs of a key in order."""

    def __init__(self) -> None:
        self.runs: list[Run] = []
        self._last: dict[int, str] = {}

    def having(self, status: str) -> list[Run]:
        return [run for run in self.runs if run.status == status]

    def claim(self, per_key: int | None, most: int, groups: tuple[str, ...]) -> list[int]:
        def turn(run: Run) -> tuple[object, ...]:
            has_had_its_turn = run.rank in self._last and run.key <= self._last[run.rank]
            return run.rank, has_had_its_turn, run.key, run.number

        slots = Counter(run.key for run in self.having("running"))
        claimed = []
        for run in sorted(self.having("queued"), key=turn):
            if len(claimed) < most and run.group in groups and (per_key is None or slots[run.key] < per_key):
                run.status = "running"
                slots[run.key] += 1
                self._last[run.rank] = run.key
                claimed.append(run.number)
        return claimed


@pytest.mark.parametrize("seed", [SEED, *(nightly(SEED + more) for more in range(1, 20))])
async def test_claims_follow_the_rules_whatever_is_set_aside(table: Table, seed: int) -> None:
    rng = random.Random(seed)
    model = Model()
    keys = ["", *(f"k{number}" for number in range(30))]
    per_key: int | None = 1
    most_set_aside = 0

    async def add(count: int, among: list[str]) -> None:
        numbers = range(len(model.runs), len(model.runs) + count)
        new = [
            Run(number, rng.choice(among), rng.choice([3, 9, 9]), rng.choice(GROUPS)) for number in numbers
        ]
        model.runs += new
        await table.write(*new)

    def some(status: str, most: int) -> list[Run]:
        runs = model.having(status)
        return rng.sample(runs, min(len(runs), rng.randint(0, most)))

    async def end(runs: list[Run]) -> None:
        for run in runs:
            run.status = "done"
        await table.write(*runs[::2])
        await table.engine.store.commit(Commit(deletes=tuple(run.store_key for run in runs[1::2])))

    async def claim(most: int, groups: tuple[str, ...]) -> None:
        claimed = await table.claimed(request(per_key=per_key, most=most, groups=groups))
        assert claimed == model.claim(per_key, most, groups)

    await add(200, keys)
    await add(700, keys[5:6])  # More than one claim can set aside.
    for _ in range(150):
        if rng.random() < 0.1:
            per_key = rng.choice([1, 1, 2, 3])
        await add(rng.randint(0, 12), keys)
        await end(some("running", 8) + some("queued", 3))
        await table.write(*some("queued", 2))  # Any write brings a run back to its own rank.
        await claim(rng.choice([1, 3, 100, 100]), rng.choice([GROUPS, GROUPS, GROUPS[:1], GROUPS[1:]]))
        most_set_aside = max(most_set_aside, await table.count_set_aside())
    assert most_set_aside > 500

    per_key = None
    while model.having("queued"):
        await claim(100, GROUPS)


async def rows_read_by_a_claim(table: Table) -> int:
    reads = """SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
      WHERE relnamespace = 'coterie'::regnamespace"""
    async with table.rival.transaction():
        before = await table.as_rival(reads)
        await table.claim_as_rival(request(per_key=1))
        return int(await table.as_rival(reads) - before)


@pytest.mark.parametrize(("keys", "waiting"), [(1000, 1), (100, 40)])
async def test_a_claim_does_not_read_what_is_set_aside(table: Table, keys: int, waiting: int) -> None:
    await table.as_rival("SET plan_cache_mode = force_generic_plan")  # As `configure_transaction` does.
    await table.as_rival("SET enable_seqscan = off")
    await table.fill(range(20), waiting=1)
    await table.as_rival("ANALYZE coterie.run_rows, coterie.full_keys")
    await table.claim_as_rival(request(per_key=1))  # The rival keeps its plans for these small tables.
    await table.engine.store.commit(
        Commit(deletes=tuple(Run(10_000 + key, "").store_key for key in range(20)))
    )

    await table.fill(range(20, keys), waiting)
    reads = [await rows_read_by_a_claim(table) for _ in range(20)]
    assert sum(reads) < 20 * keys * waiting
    assert reads[-1] < 50


@pytest.mark.parametrize("routine", ["apply", "update_run"])
async def test_a_slot_freed_while_its_key_is_being_set_aside_is_used(table: Table, routine: str) -> None:
    await table.fill(range(20), waiting=1)
    ended = Run(12, "k12", status="done")
    checks = ()
    if routine == "update_run":  # That is the shortcut for one fenced write.
        checks = (Check(ended.store_key, (await table.engine.store.get(ended.store_key)).version),)
    blocked = "SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"

    async def has_reached_the_server() -> bool:
        return ending.done() or bool(await table.as_rival(blocked))

    async with table.rival.transaction():
        await table.claim_as_rival(request(per_key=1))
        assert await table.as_rival("SELECT count(*) FROM coterie.full_keys WHERE queue_key = 'k12'")
        ending = asyncio.ensure_future(table.engine.store.commit(Commit((ended.put(),), checks=checks)))
        await eventually(has_reached_the_server)
    await ending
    assert await table.claimed(request(per_key=1)) == [10_012]


async def test_keys_that_have_only_just_become_full_are_not_set_aside(table: Table) -> None:
    await table.write(*(Run(number, f"k{number % 20}") for number in range(40)))
    claim = request(per_key=1)
    assert len(await table.claimed(claim)) == 20
    await table.claim(claim)
    assert await table.count_set_aside() == 0
    await table.claim(request(per_key=1))
    assert await table.count_set_aside() > 0


async def test_a_key_is_not_set_aside_while_its_slot_is_being_freed(table: Table) -> None:
    await table.fill(range(20), waiting=1)
    async with table.rival.transaction():
        await table.as_rival("UPDATE coterie.run_rows SET has_slot = NULL WHERE id = '12'")
        await table.as_rival("SELECT coterie.reopen_keys($1)", [Run(12, "k12").store_key])
        assert await table.claimed(request(per_key=1)) == []
        assert await table.count_set_aside() > 0
    assert await table.claimed(request(per_key=1)) == [10_012]


async def test_a_claim_does_not_wait_for_the_lock_of_a_queue_but_says_when_to_come_back(table: Table) -> None:
    await table.write(Run(1, "a"), Run(2, "b"))
    async with table.rival.transaction():
        await table.claim_as_rival(request(per_key=1, most=1))
        result = await table.claim(request(per_key=1))
    assert (result.entries, result.retry_s) == ([], 0.01)


@pytest.mark.parametrize("limits", [{"per_key": 1}, {"per_key": None, "concurrency": 1}])
async def test_a_claim_that_takes_nothing_from_a_queue_keeps_no_lock_on_it(table: Table, limits: Any) -> None:
    await table.fill(range(1), waiting=2)
    async with table.rival.transaction():
        await table.claim_as_rival(request(**limits))
        await table.write(Run(0, "k0", status="done"))
        assert await table.claimed(request(**limits)) == [10_000]


async def test_a_claim_that_is_too_slow_says_that_it_has_timed_out(postgres_url: str, table: Table) -> None:
    await table.as_rival("""CREATE OR REPLACE FUNCTION coterie.next_due_at(p_app text) RETURNS float8
        LANGUAGE sql AS 'SELECT 0::float8 FROM pg_sleep(10)'""")
    async with engine_at(postgres_url, timeout_s=3) as engine:
        with pytest.raises(Unavailable, match="timed out after 3 s") as raised:
            await engine.run_table.claim(request(per_key=1))()
    assert "is not responding" not in str(raised.value)
