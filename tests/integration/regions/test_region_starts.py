"""No node, caller or command works on the data of another region."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from stores import WrappedStore

from coterie import App
from coterie.engines.memory.engine import MemoryEngine
from coterie.engines.memory.network import MemoryNetwork
from coterie.errors import InvalidConfiguration
from coterie.node import Node, NodeConfig, Ports, connect
from coterie.node.connection import connect_without_engine
from coterie.node.data import export_data, import_data, open_data
from coterie.node.data_file import DataFile
from coterie.node.settings import resolve
from coterie.ports import Store
from coterie.ports.store import Commit, Entry
from coterie.ports.system import SystemClock, SystemEntropy
from coterie.state.crdt import PNCounter
from coterie.testing import Cluster

pytestmark = pytest.mark.exhaustive

REGIONS = {"eu": "https://eu.example", "us": "https://us.example"}
app = App("shop")
stock = app.map("stock", int)


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def config(region: str, engine: str = "sqlite:///one.db") -> NodeConfig:
    return NodeConfig(region=region, regions=REGIONS if region else {}, engine=engine, http="off")


async def run_node(settings: NodeConfig, program: App = app) -> None:
    node = Node(program, settings)
    await asyncio.create_task(node.start())
    await node.close()


async def put_tea(settings: NodeConfig) -> None:
    async with app.connect(config=settings):
        await stock.put("tea", 1)


async def entries(settings: NodeConfig) -> list[Entry]:
    async with open_data("shop", settings) as data:
        return list((await data.store.scan("")).entries)


async def refusal(work: Any) -> str:
    """Return why `work` was refused. It must be."""
    (error,) = await asyncio.gather(work, return_exceptions=True)
    assert isinstance(error, InvalidConfiguration)
    return str(error)


@pytest.mark.parametrize(
    ("file", "message"),
    [
        ('node.region = "eu"', "'eu' is not in the table .*it has none"),
        ('node.region = "eu"\n[regions]\nus = "https://us"', "'eu' is not in the table .*it has us"),
        ('[regions]\nus = "https://us"', "no region is set .* one of us"),
        ('node.region = "eu"\n[regions]\neu = 1', "with the URL of its gateway"),
        ('node.region = "eu"\n[regions]\neu = "https://me:secret@eu"', "without a password"),
    ],
)
async def test_settings_that_do_not_fit_are_refused(file: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "coterie.toml").write_text(file)
    with pytest.raises(InvalidConfiguration, match=message):
        await run_node(resolve({"http": "off"}, {})[0])
    assert not (tmp_path / ".coterie").exists()


@pytest.mark.parametrize("other", ["us", ""])
async def test_an_engine_keeps_its_first_region(other: str) -> None:
    await put_tea(config("eu"))
    before = await entries(config("eu"))
    for work in (run_node, put_tea, entries):
        assert "the engine has data of the region 'eu'" in await refusal(work(config(other)))
    assert await entries(config("eu")) == before
    await run_node(config("eu"))


async def test_a_test_cluster_has_no_region() -> None:
    await put_tea(config("eu"))
    assert "has no region" in await refusal(Cluster(app, engine="sqlite:///one.db").__aenter__())


async def test_only_a_node_gives_existing_data_a_region() -> None:
    await put_tea(config(""))
    assert "start a node with that region first" in await refusal(put_tea(config("us")))
    await run_node(config("eu"))
    await put_tea(config("eu"))


class Together(WrappedStore):
    """Holds the first commit back until there is a second one."""

    def __init__(self, inner: Store) -> None:
        super().__init__(inner)
        self._commit, self._commits, self._both = inner.commit, 0, asyncio.Event()

    async def commit(self, commit: Commit) -> int:
        self._commits += 1
        if self._commits == 2:
            self._both.set()
        await self._both.wait()
        return await self._commit(commit)


async def test_of_two_regions_that_start_at_once_one_is_refused() -> None:
    engine = MemoryEngine(clock=SystemClock())
    store: Any = Together(engine.store)

    async def start(region: str) -> None:
        wire = MemoryNetwork().wire(region)
        ports = Ports(
            clock=SystemClock(), entropy=SystemEntropy(), store=store, log=None, wire=wire, engines=()
        )
        async with connect(app, config=config(region), ports=ports):
            pass

    ends = await asyncio.gather(start("eu"), start("us"), return_exceptions=True)
    await engine.close()
    assert [type(end) for end in ends if end] == [InvalidConfiguration]


@pytest.mark.parametrize("other", ["us", ""])
async def test_a_directory_with_copies_keeps_its_first_region(other: str) -> None:
    program = App("shop")
    program.map("carts", PNCounter, consistency="eventual")
    await run_node(config("eu"), program)
    refused = await refusal(run_node(config(other, "sqlite:///two.db"), program))
    assert "the directory .coterie has data of the region 'eu'" in refused
    assert await entries(config(other, "sqlite:///two.db")) == []


async def test_one_folder_can_operate_two_regions() -> None:
    await put_tea(config("eu"))
    await put_tea(config("us", "sqlite:///two.db"))


async def test_a_command_without_the_engine_reaches_a_node_of_its_region() -> None:
    node = Node(app, config("eu"))
    await asyncio.create_task(node.start())
    try:
        async with connect_without_engine(App("shop"), config("eu"), node.runtime.address) as connection:
            assert len(await connection.status(timeout_s=60)) == 1
    finally:
        await node.close()


async def copy(source: NodeConfig, target: NodeConfig, file: Path) -> None:
    async with open_data("shop", source, source=True) as data:
        await export_data(data, file)
    async with open_data("shop", target) as data:
        await import_data(DataFile(file, "shop"), data, replace=True)


@pytest.mark.parametrize("other", ["us", ""])
async def test_no_other_region_imports_an_export(other: str, tmp_path: Path) -> None:
    await put_tea(config("eu"))
    target = config(other, "sqlite:///two.db")
    refused = await refusal(copy(config("eu"), target, tmp_path / "file"))
    assert "the source has data of the region 'eu'" in refused
    assert await entries(target) == []


@pytest.mark.parametrize("exported_in", ["eu", ""])
async def test_imported_data_has_the_region(exported_in: str, tmp_path: Path) -> None:
    await put_tea(config(exported_in))
    target = config("eu", "sqlite:///two.db")
    if not exported_in:
        assert "has no region" in await refusal(copy(config(""), target, tmp_path / "unmarked"))
        assert await entries(target) == []
        await run_node(config("eu"))
    await copy(config("eu"), target, tmp_path / "file")
    assert "of the region 'eu'" in await refusal(run_node(config("us", target.engine)))
    async with app.connect(config=target):
        assert await stock.get("tea") == 1
