"""The credentials in the engine's file are read for each new connection."""

from pathlib import Path

import asyncpg
import lab
import pytest

from coterie import App

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres")]

OTHERS = "pg_stat_activity WHERE datid > 0 AND pid <> pg_backend_pid()"


async def test_a_client_follows_a_rotated_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    app = App("shop")
    stock = app.map("stock", int)
    file = tmp_path / "engine"
    monkeypatch.setenv("COTERIE_ENGINE_FILE", str(file))
    async with lab.start("postgres", user="shop", password="first") as server:
        file.write_text(server.url)
        async with app.connect():
            await stock.put("tea", 1)
            administrator = await asyncpg.connect(server.url)
            file.write_text(server.url.replace("first", "new%40one"))
            await administrator.execute("ALTER ROLE CURRENT_USER PASSWORD 'new@one'")
            await administrator.execute(f"SELECT pg_terminate_backend(pid, 60000) FROM {OTHERS}")
            await administrator.close()
            assert await stock.get("tea") == 1
