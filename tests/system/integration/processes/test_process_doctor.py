"""Real engines that are full or away: the doctor says so, and the commands still find the nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from lab import servers as lab
from process_harness import command

from coterie import App, CoterieError
from coterie._core.gateway.admin.doctor import doctor
from coterie._core.kernel.members import members_of
from coterie._core.kernel.node_requests import TIMEOUT_S
from coterie._core.node import Node, NodeConfig
from coterie._core.node.connection import connect_without_engine
from coterie.errors import Unavailable
from coterie.testing import Cluster

KEY = "only-members-know-this"


@asynccontextmanager
async def running(app: App, config: NodeConfig) -> AsyncIterator[Node]:
    await (node := Node(app, config)).start()
    try:
        yield node
    finally:
        await node.close()


@pytest.mark.parametrize(
    ("server", "settings", "lack"),
    [
        pytest.param("valkey", {"maxmemory": "8mb"}, "is out of memory", marks=pytest.mark.servers("valkey")),
        pytest.param(
            "etcd", {"quota-backend-bytes": "8000000"}, "no disk", marks=pytest.mark.servers("etcd")
        ),
    ],
)
async def test_a_full_engine_is_found_although_it_answers_reads(
    server: str, settings: dict[str, str], lack: str
) -> None:
    app = App("a")
    files = app.map("files", bytes)
    async with (
        lab.start(server, settings=settings) as servers,
        Cluster(app, nodes=1, engine=servers.url, lease_s=60) as c,
    ):
        found = []
        while not found:  # A server frees its buffers, and so has room for a little more.
            for size in (200_000, 2000):
                with suppress(CoterieError):
                    while True:
                        await files.put(c.nodes[0].runtime.ports.entropy.identifier(), b"x" * size)
            found = [
                each for each in (await doctor(c.nodes[0].runtime)).findings if each.urgency == "critical"
            ]
        assert [(each.check, lack in each.summary) for each in found] == [("engine_full", True)]


@pytest.mark.slow
@pytest.mark.servers("postgres")
async def test_a_locked_table_is_named_with_the_process_that_holds_it(tmp_path: Path) -> None:
    (tmp_path / "a.py").write_text('from coterie import App\napp = App("a")')
    async with lab.start("postgres") as server:
        async with App("a").connect(server.url):
            locker = await asyncpg.connect(server.url)
        await locker.execute("BEGIN; LOCK coterie.kv")
        words = ("doctor", "a.py", "--engine", f"{server.url}?timeout_s=3", "--json")
        [found] = json.loads((await asyncio.to_thread(command, *words, folder=tmp_path)).stdout)["findings"]
        assert found["check"] == "engine_locked"
        assert f"coterie.kv is locked by the process {locker.get_server_pid()}" in found["summary"]
        await locker.close()


@pytest.mark.slow
@pytest.mark.servers("postgres")
async def test_commands_ask_the_nodes_while_the_engine_has_no_connection_or_is_down(tmp_path: Path) -> None:
    (tmp_path / "a.py").write_text('from coterie import App\napp = App("a")')
    async with lab.start("postgres") as server:
        admin = await asyncpg.connect(server.url)
        await admin.execute("CREATE ROLE shop LOGIN; GRANT ALL ON DATABASE coterie TO shop")
        url = f"postgresql://shop@{server.url.partition('@')[2]}?timeout_s=2"
        config = NodeConfig(engine=url, http="off", data=str(tmp_path / ".coterie"), name="a-1", lease_s=3)

        async def ask(name: str, *options: str, engine: str = url) -> Any:
            words = (*name.split(), "a.py", "--engine", engine, "--json", *options)
            return json.loads((await asyncio.to_thread(command, *words, folder=tmp_path)).stdout)

        async with running(App("a"), config) as node, App("a").connect(server.url) as operator:
            await admin.execute("ALTER ROLE shop CONNECTION LIMIT 0")
            await admin.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'"
            )
            await admin.close()
            while members_of(operator.runtime):
                await asyncio.sleep(0.1)
            said = await ask("doctor", engine=server.url)
            assert (said["nodes"], [each["check"] for each in said["findings"]]) == (1, ["engine_full"])
            await server.kill(0)
            said = await ask("doctor")
            assert said["findings"][0]["summary"].startswith(
                "This machine cannot reach the engine, nor can a-1"
            )
            assert (await ask("logs errors", "--data", "other", "--via", node.wire_address))["silent"] == []


async def test_one_address_leads_to_all_nodes_but_only_with_the_key(tmp_path: Path) -> None:
    async def names(config: NodeConfig, via: str = "", app: str = "a") -> list[str]:
        async with connect_without_engine(App(app), config, via) as connection:
            return [each.name for each in members_of(connection.runtime)]

    TIMEOUT_S.set(60.0)
    config = NodeConfig(data=str(tmp_path), http="off", cluster_key=KEY, lease_s=60)
    async with running(App("a"), replace(config, name="a-1")) as first:
        async with running(App("a"), replace(config, name="a-2")):
            while len(members_of(first.runtime)) < 2:
                await asyncio.sleep(0.01)
            assert await names(config) == await names(config, first.wire_address) == ["a-1", "a-2"]
        assert "a-1" in await names(config)  # The node that has written the file is gone.
        with pytest.raises(Unavailable):
            await names(replace(config, engine="postgresql://elsewhere/a"))
        with pytest.raises(Unavailable):
            await names(config, first.wire_address, app="b")
        for key in ("", "a-stranger-guesses-this"):
            with pytest.raises(CoterieError):
                await names(replace(config, cluster_key=key), first.wire_address)
