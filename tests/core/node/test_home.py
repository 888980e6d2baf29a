"""Processes that start in different folders use the same engine, or are refused."""

import asyncio
import importlib
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest

from coterie import NodeConfig
from coterie.errors import InvalidConfiguration

PROGRAM = 'from coterie import App\n\napp = App("shop")\nstock = app.map("stock", int)\n'


@pytest.fixture(params=["srv/homely.py", "srv/homely/__init__.py", "srv/src/homely/__init__.py"])
def shop(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A program in `srv`, while the current folder is the empty `cron` beside it."""
    file = tmp_path / request.param
    file.parent.mkdir(parents=True)
    file.write_text(PROGRAM)
    (tmp_path / "cron").mkdir()
    monkeypatch.chdir(tmp_path / "cron")
    monkeypatch.delenv("COTERIE_DATA")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.syspath_prepend(tmp_path / request.param.partition("/homely")[0])
    yield importlib.import_module("homely")
    del sys.modules["homely"]


once = pytest.mark.parametrize("shop", ["srv/homely.py"], indirect=True)


async def put(shop: Any, amount: int, **options: Any) -> None:
    async with shop.app.connect(**options):
        await shop.stock.put("tea", amount)


async def get(shop: Any, **options: Any) -> int | None:
    async with shop.app.connect(**options):
        return await shop.stock.get("tea")


async def test_another_folder_finds_the_database_beside_the_program(shop: Any) -> None:
    await put(shop, 1, config=NodeConfig(data="../srv/.coterie"))
    assert await get(shop) == 1
    assert not Path(".coterie").exists()


async def test_all_folders_share_the_database_that_the_first_process_has_created(
    shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("../home").mkdir()
    async with shop.app.connect():
        await shop.stock.put("tea", 1)
        assert not Path(".coterie/shop.db").is_symlink()  # The current folder may be a container's volume.
        for amount, folder in enumerate(["../home", "../srv"], 2):
            monkeypatch.chdir(folder)
            await asyncio.create_task(put(shop, amount), context=Context())
            assert await shop.stock.get("tea") == amount
    assert not any(Path("../home").iterdir())


@once
async def test_a_copy_of_a_project_has_its_own_database(shop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("../srv/jobs").mkdir()
    monkeypatch.chdir("../srv/jobs")
    await put(shop, 1)
    copy = Path(shutil.copytree("..", "../../copy", symlinks=True)).resolve()
    assert (copy / ".coterie/shop.db").resolve() == copy / "jobs/.coterie/shop.db"


@once
@pytest.mark.parametrize("folder", ["../home", "../srv"])
@pytest.mark.parametrize("keeps_folder", [False, True])
async def test_a_program_forgets_a_database_that_is_gone(
    shop: Any, folder: str, keeps_folder: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(shop, 1)
    Path("../home").mkdir()
    monkeypatch.chdir(folder)
    shutil.rmtree("../cron")
    if keeps_folder:
        Path("../cron/.coterie").mkdir(parents=True)
    assert await get(shop) is None
    assert not Path("../cron/.coterie/shop.db").exists()
    await put(shop, 2)
    monkeypatch.chdir("..")
    assert await get(shop) == 2


@once
@pytest.mark.parametrize("line", ['engine = "sqlite:///var/shop.db"', 'data = "var"', 'engine_file = "url"'])
async def test_the_paths_in_the_settings_of_a_program_begin_in_its_folder(shop: Any, line: str) -> None:
    Path("../srv/coterie.toml").write_text(line)
    Path("../srv/url").write_text("sqlite:///var/shop.db")
    await put(shop, 1)
    assert await get(shop, engine="sqlite:///../srv/var/shop.db") == 1


@once
@pytest.mark.parametrize("has_settings", [False, True])
async def test_an_engine_in_each_folder_is_refused_until_one_is_chosen(
    shop: Any, has_settings: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(shop, 1, config=NodeConfig(data="../cron/.coterie"))
    if has_settings:
        Path("../srv/coterie.toml").write_text('engine = "memory:"')
    else:
        await put(shop, 2, config=NodeConfig(data="../srv/.coterie"))
    with pytest.raises(InvalidConfiguration, match=r"has two: .*/cron/.*/srv/.*COTERIE_DATA="):
        await get(shop)
    monkeypatch.setenv("COTERIE_DATA", ".coterie")
    assert await get(shop) == 1


@once
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("COTERIE_DATA", "~/data"),
        ("COTERIE_DATA", "../home/data "),
        ("COTERIE_ENGINE", "sqlite:///~/data/shop.db"),
        ("COTERIE_ENGINE", "sqlite:///../home/data/shop.db "),
        ("COTERIE_ENGINE_FILE", "~/url"),
    ],
)
async def test_a_path_means_what_it_would_in_a_shell(
    shop: Any, name: str, value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("../home").mkdir()
    Path("../home/url").write_text(" sqlite:///~/data/shop.db \r\n", "utf-8-sig")
    monkeypatch.setenv(name, value)
    await put(shop, 1)
    assert await get(shop, config=NodeConfig(data="../home/data")) == 1
    assert not any(Path().iterdir())


@once
@pytest.mark.parametrize(
    ("name", "value", "file"),
    [
        ("COTERIE_DATA", "~/data", "~/data/shop.db"),
        ("COTERIE_ENGINE", "sqlite:///~/shop.db", "~/shop.db"),
        ("COTERIE_ENGINE", "sqlite:///shop.db ", "shop.db "),
    ],
)
async def test_data_at_the_literal_path_is_not_left_behind(
    shop: Any, name: str, value: str, file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    sqlite3.connect(Path(file).absolute()).close()
    monkeypatch.setenv(name, value)
    with pytest.raises(InvalidConfiguration, match=r"there is data in .*move that data to"):
        await get(shop)
    assert not Path("../home").exists()


@once
async def test_git_ignores_the_default_data_folder(shop: Any) -> None:
    await put(shop, 1)
    subprocess.run(["git", "init", "--quiet"], check=True)
    assert subprocess.check_output(["git", "status", "--porcelain"]) == b""
