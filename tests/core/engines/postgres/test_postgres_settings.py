"""Who may come in, and what the server's settings allow to promise."""

import asyncio
import socket

import asyncpg
import pytest
from lab import servers as lab
from postgres_tools import QUICK, create, engine_at

from coterie._core.ports import Durability, Store
from coterie._core.ports.log import Record
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie.errors import Conflict, CorruptData, InvalidConfiguration, Outcome, PermissionDenied, Unavailable

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]


async def refused(url: str, error: type[Exception], match: str) -> None:
    with pytest.raises(error, match=match) as raised:
        async with engine_at(url):
            pass
    assert getattr(raised.value, "outcome", None) is Outcome.NOT_APPLIED
    assert "secret" not in str(raised.value)


async def test_wrong_login_database_and_port_fail_fast_with_distinct_errors() -> None:
    async with lab.start("postgres", user="ann", password="secret") as cluster:
        async with engine_at(cluster.url) as engine:
            await engine.store.commit(create("key"))
        await refused(cluster.url.replace("secret", "wrong"), PermissionDenied, "rejected the login")
        await refused(cluster.url.replace("ann:", "bob:"), PermissionDenied, "rejected the login")
        await refused(
            cluster.url.replace("/coterie", "/nothing"), InvalidConfiguration, '"nothing" does not exist'
        )
        await refused(f"{cluster.url}?sslmode=sideways", InvalidConfiguration, "sslmode")
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
            await refused(
                f"postgresql://ann:secret@127.0.0.1:{port}/coterie", Unavailable, "cannot be reached"
            )


async def test_protocol_compatible_servers_are_refused_before_anything_is_created() -> None:
    versions = {
        "CockroachDB": "CockroachDB CCL v24.3.1 (x86_64-pc-linux-gnu, built 2024/12/09, go1.22.8)",
        "YugabyteDB": "PostgreSQL 15.2-YB-2.25.0.0-b0 on x86_64-pc-linux-gnu, compiled by clang, 64-bit",
    }
    async with lab.start("postgres") as cluster:
        admin = await asyncpg.connect(cluster.url)
        try:
            for name, version in versions.items():
                await admin.execute(
                    f"CREATE OR REPLACE FUNCTION pg_catalog.version() RETURNS text RETURN '{version}'"
                )
                await refused(cluster.url, InvalidConfiguration, f"is {name}.*advisory locks")
            assert await admin.fetchval("SELECT to_regnamespace('coterie')") is None
        finally:
            await admin.close()


async def test_concurrent_starts_create_one_schema_and_leave_a_newer_schema_alone() -> None:
    async with lab.start("postgres", settings={"fsync": "off"}) as cluster:

        async def first_commit(key: str) -> Durability:
            async with engine_at(cluster.url, schema="shared") as engine:
                await engine.store.commit(create(key))
                return engine.store.guarantees.durability

        given = await asyncio.gather(*(first_commit(f"{index}") for index in range(5)))
        assert set(given) == {Durability.PROCESS_CRASH}  # fsync is off.
        async with engine_at(cluster.url, schema="shared") as engine:
            assert len((await engine.store.scan("")).entries) == 5
        direct = await asyncpg.connect(cluster.url)
        await direct.execute("UPDATE shared.meta SET format = 99")
        await direct.close()
        with pytest.raises(CorruptData, match="format 99"):
            async with engine_at(cluster.url, schema="shared"):
                pass


async def count_up(store: Store, times: int) -> None:
    """Add 1 to the counter so often, by compare-and-set."""
    done = 0
    while done < times:
        entry = await store.get("counter")
        value, version = (int(entry.value), entry.version) if entry else (0, ABSENT)
        try:
            commit = Commit((Put("counter", b"%d" % (value + 1)),), (), (Check("counter", version),))
            await store.commit(commit)
            done += 1
        except Conflict:
            await asyncio.sleep(0)


@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
async def test_a_stricter_isolation_level_costs_retries_but_loses_no_update(isolation: str) -> None:
    settings = {"default_transaction_isolation": isolation}
    async with (
        lab.start("postgres", settings=settings) as cluster,
        engine_at(cluster.url, prepared="off") as first,
        engine_at(cluster.url) as second,
    ):
        await first.log.create("topic", 1)

        async def work(engine_number: int) -> None:
            engine = (first, second)[engine_number]
            for _ in range(5):
                await count_up(engine.store, 4)
                await engine.log.append("topic", 0, [Record(b"")])

        await asyncio.gather(*(work(index % 2) for index in range(4)))
        entry = await first.store.get("counter")
        assert entry is not None
        assert entry.value == b"80"
        assert (await second.log.bounds("topic", 0)).next == 20


async def test_writes_on_synchronous_standbys_survive_the_loss_of_the_primary() -> None:
    names = 'ANY 2 ("postgres-1", "postgres-2")'
    settings = {"synchronous_standby_names": names, "synchronous_commit": "remote_apply", **QUICK}
    async with lab.start("postgres", members=3, settings=settings) as cluster:
        await refused(cluster.urls[1], Unavailable, "is a standby")
        async with engine_at(cluster.url) as engine:
            assert engine.store.guarantees.durability is Durability.MACHINE_LOSS
            written = {f"{index}": await engine.store.commit(create(f"{index}")) for index in range(30)}
            async with engine.store.watch("") as watch:
                await anext(watch)
                await cluster.kill(0)
                late = asyncio.create_task(engine.store.commit(create("late")))
                await cluster.promote(1)
                # The new primary waits for its standby only.
                direct = await asyncpg.connect(cluster.urls[1])
                await direct.execute("ALTER SYSTEM SET synchronous_standby_names = '\"postgres-2\"'")
                await direct.execute("SELECT pg_reload_conf()")
                await direct.close()
                written["late"] = await late
                batch = await anext(watch)
                assert batch.snapshot
                assert {change.key for change in batch.changes} == written.keys()
            page = await engine.store.scan("")
            assert {entry.key: entry.version for entry in page.entries} == written


async def test_a_server_without_tls_is_no_outage(postgres_url: str) -> None:
    await refused(f"{postgres_url}&sslmode=require", InvalidConfiguration, "does not offer TLS")


async def test_the_url_can_require_tls() -> None:
    async with lab.start("postgres", user="ann", password="secret", tls=True) as cluster:
        made = cluster.certificates
        assert made is not None
        await refused(f"{cluster.url}?sslmode=disable", PermissionDenied, "rejected the login")
        await refused(f"{cluster.url}?sslmode=verify-full", InvalidConfiguration, "root certificate")
        await refused(
            f"{cluster.url}?sslmode=verify-full&sslrootcert=system", InvalidConfiguration, "certificate"
        )
        files = f"sslrootcert={made.ca}&sslcert={made.certificate}&sslkey={made.key}"
        async with engine_at(f"{cluster.url}?sslmode=verify-full&{files}") as engine:
            await engine.store.commit(create("key"))


async def test_a_page_of_large_records_ends_early_and_the_next_page_continues(postgres_url: str) -> None:
    async with engine_at(postgres_url) as engine:
        log = engine.log
        await log.create("topic", 1)
        sizes = [10] * 30 + [1_000_000] * 40 + [10] * 30
        for index in range(0, len(sizes), 10):
            await log.append("topic", 0, [Record(b"x" * size) for size in sizes[index : index + 10]])
        assert len((await log.read("topic", 0, 0, limit=10)).records) == 10
        # The small ones before make it expect small ones, so that one page is larger than it should be.
        assert len((await log.read("topic", 0, 30, limit=40)).records) == 40
        found, offset, pages = [], 0, 0
        while offset < len(sizes):
            page = await log.read("topic", 0, offset)
            assert sum(len(stored.record.value) for stored in page.records) < 18_000_000
            assert [stored.offset for stored in page.records] == list(range(offset, page.next_offset))
            found += [len(stored.record.value) for stored in page.records]
            offset, pages = page.next_offset, pages + 1
        assert found == sizes
        assert pages > 2


async def test_manually_deleted_records_are_reported_as_corrupt_data() -> None:
    async with lab.start("postgres") as cluster, engine_at(cluster.url) as engine:
        await engine.log.create("topic", 1)
        await engine.log.append("topic", 0, [Record(b"x")] * 5)
        admin = await asyncpg.connect(cluster.url)
        try:
            await admin.execute("DELETE FROM coterie.records WHERE number = 2")
        finally:
            await admin.close()
        with pytest.raises(
            CorruptData, match="'topic', partition 0: records are missing between the offsets 0 and 4"
        ):
            await engine.log.read("topic", 0, 0)
        assert len((await engine.log.read("topic", 0, 3)).records) == 2


async def test_a_server_with_few_locks_takes_many_large_commits_and_ends_a_large_lease() -> None:
    async with lab.start("postgres", settings={"max_connections": "25"}) as cluster:
        await refused(f"{cluster.url}?schema=user", InvalidConfiguration, "reserves the name 'user'")
        async with engine_at(cluster.url) as engine:
            store = engine.store
            lease = await store.grant(600)
            pages = [tuple(Put(f"{page}-{item}", b"", lease) for item in range(100)) for page in range(80)]
            await asyncio.gather(*(store.commit(Commit(page)) for page in pages))
            await store.revoke(lease)
            assert not (await store.scan("")).entries
