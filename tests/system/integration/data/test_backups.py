"""The backups of docs/how-to/deployment/backups.md, taken under load, and restored on a new server."""

import asyncio
import base64
import itertools
import json
import os
import re
import shutil
import sqlite3
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import httpx
import pytest
from commands import coterie
from lab import servers as lab
from redis.asyncio import Redis
from requirements import not_tested

from coterie import App, Transaction
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.node import Node, NodeConfig
from coterie.events import Topic

pytestmark = pytest.mark.ci

PAGE = (Path(__file__).parents[4] / "docs/how-to/deployment/backups.md").read_text()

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
    path = f"{server.binary.path.parent}:{os.environ['PATH']}"
    if not shutil.which(command.split()[0], path=path):
        not_tested(f"{command.split()[0]} is not installed")
    env = {
        **os.environ,
        **server.binary.environment(),
        "URL": server.url,
        "PATH": path,
    }
    await asyncio.to_thread(subprocess.run, ["sh", "-c", command], cwd=folder, env=env, check=True)


async def test_a_sqlite_backup_can_be_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    async with transferring("sqlite:///shop.db") as before:
        with closing(sqlite3.connect("shop.db", check_same_thread=False)) as database:
            await asyncio.to_thread(database.execute, *re.findall('sqlite3 shop.db "(.*?)"', PAGE))
    async with transferring("sqlite:///backup.db") as after:
        assert after > before


@pytest.mark.nightly
@pytest.mark.servers("postgres")
async def test_a_postgres_backup_can_be_restored(tmp_path: Path) -> None:
    async with lab.start("postgres") as old, transferring(old.url) as before:
        await run("pg_dump", old, tmp_path)
    async with lab.start("postgres") as new:
        await run("pg_restore", new, tmp_path)
        confirm = "data", "reset-engine", __file__, "--yes", "--engine", new.url
        assert (await asyncio.to_thread(coterie, *confirm)).returncode == 0
        async with transferring(new.url) as after:
            assert after > before


@pytest.mark.nightly
@pytest.mark.servers("redis")
async def test_a_redis_backup_can_be_restored(tmp_path: Path) -> None:
    async with lab.start("redis") as old, transferring(old.url) as before:
        await run("redis-cli", old, tmp_path)
    async with lab.start("redis", settings={"appendonly": "no"}) as new:
        shutil.copy(tmp_path / "dump.rdb", new.members[0].data)
        await new.restart(0)
        async with Redis.from_url(new.url) as client:
            await client.config_set("appendonly", "yes")
        async with transferring(new.url) as after:
            assert after > before


@pytest.mark.nightly
@pytest.mark.servers("etcd")
async def test_an_etcd_backup_can_be_restored(tmp_path: Path) -> None:
    """`etcdctl snapshot save` uses this request."""
    if lab.find("etcd").version.startswith("3.4."):
        not_tested("etcd 3.4 has no etcdutl; set COTERIE_LAB_ETCD to etcd 3.6, with etcdutl beside it")
    async with (
        lab.start("etcd") as old,
        transferring(old.url) as before,
        httpx.AsyncClient(trust_env=False) as web,
    ):
        reply = await web.post(f"http://{old.addresses[0]}/v3/maintenance/snapshot", json={}, timeout=60)
    parts = [base64.b64decode(json.loads(line)["result"]["blob"]) for line in reply.text.splitlines()]
    (tmp_path / "backup").write_bytes(b"".join(parts))
    await run("etcdutl", old, tmp_path)
    async with (
        lab.start("etcd", settings={"data-dir": str(tmp_path / "restored")}) as new,
        transferring(new.url) as after,
    ):
        assert after > before


post = App("post")
letters = Topic(post, "letters", int, partitions=1, key=lambda _: "in order")
delivered = post.map("delivered", list[int])


@letters.subscribe(group="carriers")
async def deliver(letter: int, tx: Transaction) -> None:
    tx.put(delivered, "all", [*(await tx.get(delivered, "all") or ()), letter])


@asynccontextmanager
async def delivering(store: Path, brokers: lab.Cluster) -> AsyncIterator[None]:
    node = Node(post, NodeConfig(store=f"sqlite:///{store}", events=brokers.url, http="off"))
    await node.start()
    try:
        yield
    finally:
        await node.close()


async def send(letter: int) -> list[int]:
    """Return all that was delivered, once this letter is among it."""
    await letters.publish(letter)
    while letter not in (found := await delivered.get("all") or []):
        await asyncio.sleep(0.02)
    return found


@pytest.mark.nightly
@pytest.mark.servers("kafka")
async def test_snapshots_of_brokers_can_be_restored(tmp_path: Path) -> None:
    """A copy of a frozen broker's files stands for a snapshot of its volume. Try COTERIE_BROKERS=3."""

    async def keep_sending() -> None:
        for letter in itertools.count(2):
            await send(letter)

    async with lab.start("kafka", members=int(os.environ.get("COTERIE_BROKERS", "1"))) as brokers:
        async with delivering(tmp_path / "state.db", brokers):
            await send(0)
            with closing(sqlite3.connect(tmp_path / "state.db")) as state:
                state.execute("VACUUM INTO ?", [str(tmp_path / "backup.db")])
            await send(1)  # Only the backup of the brokers has it.
            sender = asyncio.create_task(keep_sending())
            for broker in brokers.members:
                await brokers.pause(broker.index)
                shutil.copytree(broker.data, tmp_path / broker.name, symlinks=True)
                await brokers.resume(broker.index)
                await send(-10 - broker.index)
            await cancel_and_wait([sender])
            await send(-1)
        for broker in brokers.members:
            await brokers.kill(broker.index)
            shutil.rmtree(broker.data)
            shutil.move(tmp_path / broker.name, broker.data)
        await brokers.restart(*range(len(brokers.members)))
        async with delivering(tmp_path / "backup.db", brokers):
            found = await send(-2)
    assert -1 not in found
    restored = [letter for letter in found if letter >= 0]
    assert restored == list(range(max(len(restored), 2)))
