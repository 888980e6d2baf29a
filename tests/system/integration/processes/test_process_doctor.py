"""Real engines that are full or away: the doctor says so, and the commands still find the nodes."""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import asyncpg
import pytest
from lab import servers as lab
from process_harness import command

from coterie import App, CoterieError
from coterie._ops.doctor.doctor import doctor
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly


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
