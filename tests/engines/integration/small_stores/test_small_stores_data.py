"""`coterie data copy` moves an app to ZooKeeper or Consul and back, in commits that they can take."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from lab import servers as lab
from small_kit import SERVERS

from coterie import App
from coterie._core.node import NodeConfig

pytestmark = [pytest.mark.nightly, pytest.mark.servers]

app = App("club")
blobs = app.map("blobs", bytes)


async def copy(source: str, to: str) -> None:
    command = [sys.executable, "-m", "coterie", "data", "copy", __file__, to, "--engine", source]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("name", SERVERS)
async def test_data_moves_there_and_back(name: str, tmp_path: Path) -> None:
    before, after = (f"sqlite:///{tmp_path}/{each}.db" for each in ("before", "after"))
    entries = {f"é/{n}": b"%d" % n for n in range(300)} | {f"large{n}": bytes(150_000) for n in range(12)}
    async with app.connect(config=NodeConfig(engine=before)):
        await blobs.put_many(entries, atomic=False)
    async with lab.start(name) as cluster:
        await copy(before, cluster.url)
        await copy(cluster.url, after)
    async with app.connect(config=NodeConfig(engine=after)):
        assert await blobs.get_many(entries) == entries
