"""Data of an earlier format is refused with a command, and that command moves it.

The files have what a program wrote with the sources of then. Only the topic is renamed: those of an app begin
with its name now.
"""

from __future__ import annotations

import asyncio
import json
import shlex
import sys
from base64 import b64decode
from pathlib import Path

import asyncpg
import pytest

from coterie import App
from coterie.engines.nats.config import NatsConfig
from coterie.engines.nats.jetstream import JetStream
from coterie.errors import CorruptData
from coterie.node import Node, NodeConfig, connect
from coterie.node.data import open_data
from coterie.ports.log import Record, Stored
from coterie.ports.system import SystemEntropy
from coterie.testing import lab

PROGRAM = "from coterie import App\n\napp = App('shop')\nstock = app.map('stock', int)\n"
RECORDS = [Record(b"2", "k"), Record(b"3", "k"), Record(b"4", "k"), Record(b"x", "k", (("a", "b"),))]
LAST_TOKEN = 5
HERE = Path(__file__).parent
app = App("shop")
stock = app.map("stock", int)


async def fill_postgres(url: str) -> list[str]:
    connection = await asyncpg.connect(url)
    await connection.execute(
        (HERE / "postgres_format_2.sql").read_text().replace("'orders'", "'shop.orders'")
    )
    await connection.close()
    return [f"{url}?schema=old"]


async def fill_nats(url: str) -> list[str]:
    """Of the two stores, one has an image in place of its first messages."""
    jetstream = JetStream(NatsConfig.from_url(url), SystemEntropy())
    await jetstream.open()
    for line in (HERE / "nats_log_of_commits.jsonl").read_text().splitlines():
        stream = json.loads(line)
        name, first = stream["stream"], stream["first"]
        subjects = [f"{name}.>"] if "-store" in name else [f"{name}.records"]
        direct = "-log-" in name
        await jetstream.ensure_stream(name, subjects, 1, first_seq=first, allow_direct=direct)
        for subject, data in stream["messages"]:
            message = b64decode(data).replace(b"\xad\0topic/orders", b"\xb2\0topic/shop.orders")
            await jetstream.publish(subject, message, "")
    await jetstream.close()
    return [f"{url}?prefix=coterie", f"{url}?prefix=imaged"]


@pytest.mark.slow("src/coterie/engines/nats", "src/coterie/engines/postgres", "src/coterie/node")
@pytest.mark.parametrize(("server", "fill"), [("postgres", fill_postgres), ("nats", fill_nats)])
async def test_the_command_moves_the_data(server: str, fill: object, tmp_path: Path) -> None:
    assert callable(fill)
    (tmp_path / "shop.py").write_text(PROGRAM)
    async with lab.start(server) as cluster:
        for old in await fill(cluster.url):
            with pytest.raises(CorruptData, match="earlier Coterie") as refused:
                await Node(app, NodeConfig(engine=old)).start()
            hint = refused.value.hint or ""
            command = shlex.split(hint.partition(": coterie ")[2].replace("TARGET", "shop.py"))
            assert command[3] == old
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "coterie", *command, cwd=tmp_path
            )
            assert await process.wait() == 0
            await check(command[-1])


async def check(url: str) -> None:
    async with open_data("shop", NodeConfig(engine=url)) as data:
        assert {item.key async for item in data.entries() if item.kept_s} == {"shop/reply/Shop.buy/7:order-7"}
        assert [line.record async for line in data.records() if isinstance(line, Stored)] == RECORDS
    node = Node(app, NodeConfig(engine=url, http="off"))
    await node.start()
    async with connect(app, engine=url):
        assert {item.key: item.value async for item in stock.scan()} == {"coffee": 5, "locked": 5, "tea": 99}
        async with app.lock("till") as lease:
            assert lease.token > LAST_TOKEN
    await node.close()
