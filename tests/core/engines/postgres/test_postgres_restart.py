"""The time that the server is away does not count against leases."""

import asyncio
from typing import Any

import pytest
from lab import servers as lab
from postgres_tools import QUICK, back_door, engine_at, eventually

from coterie import App
from coterie._core.ports.store import Commit, Put
from coterie.testing import Cluster

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

app = App("shop")
LEASE_S = 6.0


async def leases_of_members(server: Any) -> dict[str, int]:
    return dict(await server.fetch("SELECT key, lease FROM coterie.kv WHERE key LIKE 'shop/member/%'"))


@pytest.mark.parametrize("fault", ["restart", pytest.param("promotion", marks=pytest.mark.ci)])
async def test_after_a_server_outage_live_nodes_stay_members_and_dead_nodes_expire(fault: str) -> None:
    async with (
        lab.start("postgres", members=1 if fault == "restart" else 3, settings=QUICK) as servers,
        Cluster(app, nodes=3, engine=servers.url, lease_s=LEASE_S) as cluster,
    ):
        held = await app.lock("till").acquire()
        async with back_door(servers) as server:
            before = await leases_of_members(server)
        await servers.stop(0)
        dead = await cluster.kill(2)
        del before[f"shop/member/{dead.runtime.id}"]
        await asyncio.sleep(LEASE_S)
        assert held.lost
        await (servers.restart(0) if fault == "restart" else servers.promote(1))
        async with back_door(servers, 0 if fault == "restart" else 1) as server:
            await eventually(
                lambda: server.fetchval(
                    "SELECT count(*) = 0 FROM coterie.kv WHERE key = 'shop/member/' || $1", dead.runtime.id
                )
            )
            assert await leases_of_members(server) == before
        async with app.lock("till"):
            pass


async def test_after_a_crash_large_leases_get_a_grace_period_of_at_most_a_minute() -> None:
    async with lab.start("postgres", settings=QUICK) as servers:
        async with engine_at(servers.url) as engine:
            lease = await engine.store.grant(3600)
            await engine.store.commit(Commit((Put("key", b"", lease),)))
        async with back_door(servers) as server:
            many = "INSERT INTO coterie.kv SELECT n::text, '', 1, $1 FROM generate_series(1, 2500) n"
            await server.execute(many, lease)
            await server.execute("UPDATE coterie.leases SET ends = now()")  # As after an hour's outage.
        await servers.kill(0)
        await servers.restart(0)
        async with engine_at(servers.url), back_door(servers) as server:
            spared = "SELECT ends - now() BETWEEN '1 s' AND '62 s' FROM coterie.leases"
            await eventually(lambda: server.fetchval(f"SELECT coalesce(({spared}), true)"))
            assert await server.fetchval("SELECT count(*) FROM coterie.kv") == 2501
