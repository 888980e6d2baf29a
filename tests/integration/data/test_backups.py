"""The backups of docs/deploy.md, taken while a node commits, and restored on a new server."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import sqlite3
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import nats
import pytest
from redis.asyncio import Redis

from coterie import App, Transaction
from coterie.node import Node, NodeConfig
from coterie.testing import lab

pytestmark = pytest.mark.slow("src/coterie/engines")

PAGE = (Path(__file__).parents[3] / "docs/deploy.md").read_text()

app = App("bank")
accounts = app.map("accounts", int)


@app.transactional
async def transfer(tx: Transaction) -> int:
    moved = (await tx.get(accounts, "to") or 0) + 1
    assert (await tx.get(accounts, "from") or 0) == 1 - moved, "the backup has half of a transaction"
    tx.put(accounts, "to", moved)
    tx.put(accounts, "from", -moved)
    return moved


@asynccontextmanager
async def transferring(url: str) -> AsyncIterator[int]:
    """Run a node that keeps committing, and yield how many transfers were acknowledged before."""
    node, done = Node(app, NodeConfig(name="bank", engine=url, http="off")), asyncio.Event()

    async def keep_transferring() -> None:
        while not done.is_set():
            await transfer()
            await asyncio.sleep(0.001)

    await node.start()
    try:
        acknowledged = await transfer()
        writer = asyncio.create_task(keep_transferring())
        yield acknowledged
        done.set()
        await writer
    finally:
        await node.close()


async def run(beginning: str, server: lab.Cluster, folder: Path) -> None:
    """Run the command of the page that has this beginning."""
    [command] = re.findall(f"`({beginning} [^`]*)`", PAGE)
    path = f"{Path(server.binary.path).parent}:{os.environ['PATH']}"
    if not shutil.which(command.split()[0], path=path):
        pytest.skip(f"{command.split()[0]} is not installed")
    env = {
        **os.environ,
        **server.binary.environment(),
        "URL": server.url,
        "PATH": path,
    }
    await asyncio.to_thread(subprocess.run, ["sh", "-c", command], cwd=folder, env=env, check=True)


async def test_sqlite(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    async with transferring("sqlite:///shop.db") as before:
        with closing(sqlite3.connect("shop.db", check_same_thread=False)) as database:
            await asyncio.to_thread(database.execute, *re.findall('sqlite3 shop.db "(.*?)"', PAGE))
    async with transferring("sqlite:///backup.db") as after:
        assert after > before


async def test_postgres(tmp_path: Path) -> None:
    async with lab.start("postgres") as old, transferring(old.url) as before:
        await run("pg_dump", old, tmp_path)
    async with lab.start("postgres") as new:
        await run("pg_restore", new, tmp_path)
        async with transferring(new.url) as after:
            assert after > before


async def test_redis(tmp_path: Path) -> None:
    async with lab.start("redis") as old, transferring(old.url) as before:
        await run("redis-cli", old, tmp_path)
    async with lab.start("redis", settings={"appendonly": "no"}) as new:
        shutil.copy(tmp_path / "dump.rdb", new.members[0].data)
        await new.restart(0)
        async with Redis.from_url(new.url) as client:
            await client.config_set("appendonly", "yes")
        async with transferring(new.url) as after:
            assert after > before


async def test_nats() -> None:
    """`nats stream backup` and `restore` use these two requests."""
    chunks = []
    async with (
        lab.start("nats") as old,
        transferring(old.url) as before,
        await nats.connect(old.url) as client,
    ):
        inbox = await client.subscribe("backup")
        reply = await client.request(
            "$JS.API.STREAM.SNAPSHOT.coterie-store", b'{"deliver_subject": "backup"}', 60
        )
        while (chunk := await inbox.next_msg(60)).data:
            chunks.append(chunk.data)
            if chunk.reply:
                await chunk.respond(b"")
    stream = json.dumps({part: json.loads(reply.data)[part] for part in ("config", "state")})
    async with lab.start("nats") as new, await nats.connect(new.url) as client:
        reply = await client.request("$JS.API.STREAM.RESTORE.coterie-store", stream.encode(), 60)
        for data in (*chunks, b""):
            await client.request(json.loads(reply.data)["deliver_subject"], data, 60)
        async with transferring(new.url) as after:
            assert after > before
