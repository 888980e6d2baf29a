"""A ledger on SQLite as an operator and an auditor meet it: on the command line, and over HTTP."""

import asyncio
import json
import runpy
from collections.abc import AsyncIterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import commands
import httpx
import pytest

from coterie._core.node import Node, NodeConfig
from coterie.errors import InvalidConfiguration
from coterie.ledger import LedgerSettings

pytestmark = pytest.mark.ci

PROGRAM = """
from coterie import App
from coterie.events import Topic
from coterie.ledger import Ledger
from coterie.access import ANYONE

app = App("shop")
sales, hidden = (Topic(app, name, int, partitions=1) for name in ("sales", "hidden"))
ledger = Ledger(
    app, sales, origin="shop.example/sales", key_file="sales.key", policy="sales.policy", id=str, allow=ANYONE
)
Ledger(app, hidden, origin="shop.example/hidden", key_file="hidden.key")
"""


async def coterie(line: str, status: int = 0) -> str:
    done = await asyncio.to_thread(commands.coterie, *line.split())
    assert done.returncode == status, done.stderr
    return done.stderr if status else done.stdout


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Node, Any]]:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shop.py").write_text(PROGRAM)
    (tmp_path / "sales.policy").write_text(await coterie("ledger key shop.example/sales sales.key"))
    await coterie("ledger key shop.example/hidden hidden.key")
    program, served = runpy.run_path("shop.py"), LedgerSettings(ledgers=("sales", "hidden"))
    config = NodeConfig(http="127.0.0.1:0", gateway={"api_keys": True}, extensions=(served,))
    await asyncio.create_task((node := Node(program["app"], config)).start())
    try:
        async with program["app"].connect():
            await program["sales"].publish_many(range(300))
            await program["ledger"].prove("299")
        yield node, program["app"]
    finally:
        await node.close()


async def test_an_auditor_needs_no_key(shop: object, tmp_path: Path) -> None:
    assert (tmp_path / "sales.key").stat().st_mode & 0o077 == 0
    assert "exists" in await coterie("ledger key shop.example/sales sales.key", 1)
    (tmp_path / "sales.key").unlink()
    assert json.loads(await coterie("ledger show shop.py --json"))[0]["sealed"] == 300
    (tmp_path / "kept").write_text(await coterie("ledger show shop.py sales"))
    assert "All 300 entries" in await coterie("ledger verify shop.py sales --checkpoint kept")
    await coterie("ledger prove shop.py sales 17 sale")
    assert "entry 17 of shop.example/sales" in await coterie("ledger check sale sales.policy")
    (tmp_path / "sale").write_bytes(b"\x12")
    assert "is not entry 17" in await coterie("ledger check sale sales.policy", 1)
    await coterie("maps put shop.py sales.records 0000000000000000 []")
    assert "entry 0 is missing" in await coterie("ledger verify shop.py sales", 1)


@pytest.mark.nightly
async def test_each_tile_of_the_checkpoint_has_one_path(shop: tuple[Node, Any]) -> None:
    async with httpx.AsyncClient(base_url=f"{shop[0].http_address}/ledgers/", trust_env=False) as web:
        assert (await web.get("sales/checkpoint")).text.startswith("shop.example/sales\n300\n")
        for name, count in (("000", 256), ("000.p/7", 7), ("001.p/44", 44)):
            entries, tile = [
                (await web.get(f"sales/tile/{level}/{name}")).content for level in ("entries", 0)
            ]
            leaves = [sha256(b"\0" + entries[34 * at + 2 : 34 * at + 34]).digest() for at in range(count)]
            assert (len(entries), tile) == (34 * count, b"".join(leaves))
        assert len((await web.get("sales/tile/1/000.p/1")).content) == 32
        beyond = ["0/001", "0/001.p/45", "1/000", "2/000.p/1", "entries/002.p/1", "0/x999/x999/999"]
        misspelt = [
            "0/0",
            "00/000",
            "0/x000/000",
            "0/000.p/0",
            "0/000.p/07",
            "0/000.p/256",
            "0/000/",
            "0/000%0a",
        ]
        assert {(await web.get(f"sales/tile/{each}")).status_code for each in beyond + misspelt} == {404}
        assert (await web.post("sales/checkpoint")).status_code == 405
        assert {(await web.get(f"{each}/checkpoint")).status_code for each in ("hidden", "none")} == {401}
    with pytest.raises(InvalidConfiguration, match="no ledger 'sale'"):
        await Node(
            shop[1], NodeConfig(http="127.0.0.1:0", extensions=(LedgerSettings(ledgers=("sale",)),))
        ).start()
