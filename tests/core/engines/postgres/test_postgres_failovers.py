"""Failovers in which the old server closes nothing, or the new one lacks commits or sequences."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import httpx
import pytest
import servers
from lab import servers as lab
from lab.servers.pooler import Pooler
from postgres_tools import QUICK, back_door, eventually

from coterie import App, Node, NodeConfig
from coterie.errors import CorruptData, PermissionDenied, Unavailable

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

app = App("shop")
prices = app.map("prices", int)


@app.task
async def mail(name: str) -> str:
    return name


def url_of(*addresses: object, login: str = "postgres", options: str = "") -> str:
    return f"postgresql://{login}@{','.join(map(str, addresses))}/coterie?{options}"


@asynccontextmanager
async def node_on(url: str) -> AsyncIterator[Node]:
    node = Node(app, NodeConfig(engine=url, http="off"))
    await node.start()
    try:
        yield node
    finally:
        await node.close()


async def make_read_only(server: lab.Cluster) -> None:
    async with back_door(server) as admin:
        await admin.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        await admin.execute("SELECT pg_reload_conf()")
        await eventually(lambda: admin.fetchval("SELECT current_setting('transaction_read_only')::bool"))


async def test_a_node_starts_and_resumes_beside_a_silent_first_host() -> None:
    [server] = servers.shared("postgres").addresses
    with lab.MovingAddress(None) as dead, lab.MovingAddress(server) as old, lab.MovingAddress(None) as new:
        dead.vanish()
        url = url_of(dead.address, old.address, new.address, options=f"schema={servers.fresh_name('test')}")
        async with node_on(url):
            assert await mail("before") == "before"
            old.vanish()
            new.target = server
            async with app.connect(url):  # It runs no tasks.
                assert await mail("after") == "after"


async def test_the_error_says_what_is_wrong_with_each_host() -> None:
    async with lab.start("postgres", user="shop", password="right") as server:
        [address] = server.addresses
        with lab.MovingAddress(None) as silent:
            silent.vanish()
            with pytest.raises(PermissionDenied, match=f"at {address}/"):
                async with app.connect(
                    url_of(silent.address, address, login="shop:wrong", options="timeout_s=5")
                ):
                    pass
        [primary] = servers.shared("postgres").addresses
        async with app.connect(
            url_of(address, primary, login="postgres:wrong", options=f"schema={servers.fresh_name('test')}")
        ):
            await prices.put("tea", 100)  # A host that refuses the login hides no other.
    async with lab.start("postgres", settings={"fsync": "off"}) as server:
        [address] = server.addresses
        await make_read_only(server)
        expected = f"127.0.0.1:1/coterie cannot be reached.* {address}/coterie does not accept writes"
        with pytest.raises(Unavailable, match=expected):
            async with app.connect(url_of("127.0.0.1:1", address)):
                pass


async def test_a_server_that_becomes_read_only_gives_no_strong_read_on_an_open_connection() -> None:
    async with lab.start("postgres") as server, app.connect(f"{server.url}?timeout_s=3"):
        await prices.put("tea", 100)
        await make_read_only(server)
        with pytest.raises(Unavailable, match=f"{server.addresses[0]}/coterie does not accept writes"):
            await prices.get("tea")


async def test_a_last_attempt_that_runs_out_of_time_does_not_hide_why_the_others_failed() -> None:
    async with lab.start("postgres") as server, back_door(server) as admin:
        with lab.MovingAddress(server.addresses[0]) as address:
            async with app.connect(url_of(address.address, options="timeout_s=4")):
                await prices.put("tea", 100)
                clients = "pg_stat_activity WHERE client_port IS NOT NULL AND pid <> pg_backend_pid()"
                pids = await admin.fetchval(f"SELECT array_agg(pid) FROM {clients}")
                await make_read_only(server)
                reading = asyncio.ensure_future(prices.get("tea"))
                # Coterie closes each connection once it has seen that the server is read-only.
                are_closed = "SELECT count(*) = 0 FROM pg_stat_activity WHERE pid = ANY($1)"
                await eventually(lambda: admin.fetchval(are_closed, pids))
                address.vanish()
                with pytest.raises(Unavailable, match="does not accept writes"):
                    await reading


async def test_a_lock_whose_release_a_failover_has_lost_is_freed_and_a_held_one_is_not() -> None:
    async with (
        lab.start("postgres", members=3, network="proxy", settings=QUICK) as server,
        node_on(server.url),
        app.lock("leader") as leadership,
    ):
        async with app.lock("stock"), back_door(server, 1) as standby:
            replicated = "SELECT count(*) = 2 FROM coterie.kv WHERE key LIKE '%/q/%'"
            await eventually(lambda: standby.fetchval("SELECT to_regclass('coterie.kv') IS NOT NULL"))
            await eventually(lambda: standby.fetchval(replicated))
            await server.cut(0, 1)
        await server.kill(0, 2)
        await server.promote(1)
        async with app.lock("stock", wait_s=None):
            assert not leadership.lost


@pytest.mark.parametrize("is_pooled", [False, pytest.param(True, marks=pytest.mark.servers("pgbouncer"))])
async def test_a_node_stops_if_a_switchover_leaves_the_sequences_behind(*, is_pooled: bool) -> None:
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(lab.start("postgres"))
        admin = await stack.enter_async_context(back_door(server))
        [target] = server.addresses
        address = stack.enter_context(lab.MovingAddress(target))
        url = url_of(address.address)
        if is_pooled:
            url = url_of((await stack.enter_async_context(Pooler(target))).address)
        node = await stack.enter_async_context(node_on(url))
        await mail("before")

        # Logical replication copies neither sequences nor unlogged tables.
        await admin.execute("ALTER SEQUENCE coterie.lease RESTART")
        if is_pooled:
            await admin.execute("DELETE FROM coterie.epoch")
        address.disconnect()

        with pytest.raises(CorruptData, match=r"coterie\.lease.*setval"):
            await node.wait_failed()
        assert await admin.fetchval("SELECT pg_sequence_last_value('coterie.lease')") is None


async def test_a_server_fails_its_liveness_probe_once_its_node_has_stopped(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with lab.start("postgres") as server, back_door(server) as admin:
        mounted = app.asgi(config=NodeConfig(engine=server.url, http="off"))
        client = httpx.AsyncClient(transport=httpx.ASGITransport(mounted), base_url="http://localhost")
        async with mounted.lifespan(), client:
            assert (await client.get("/healthz")).is_success
            await admin.execute("ALTER SEQUENCE coterie.lease RESTART; DELETE FROM coterie.epoch")
            while (await client.get("/healthz")).is_success:
                await asyncio.sleep(0.1)
    assert "the node is stopping: these sequences" in caplog.text


@pytest.mark.nightly
async def test_a_client_issues_no_version_until_the_sequences_are_repaired() -> None:
    async with lab.start("postgres") as server, back_door(server) as admin:
        with lab.MovingAddress(server.addresses[0]) as address:
            async with app.connect(url_of(address.address, options="timeout_s=3")):
                for number in range(300):
                    await prices.put(str(number), 100)
                await admin.execute("SELECT setval('coterie.version', 250)")  # It was copied too early.
                address.disconnect()
                with pytest.raises(Unavailable, match="setval"):
                    await prices.put("tea", 200)
                await admin.execute("SELECT setval('coterie.version', 1000)")
                await prices.put("tea", 300)
                assert await prices.get("tea") == 300
