"""Data that moves to another engine or into a file is complete there, however often it was interrupted."""

from __future__ import annotations

from collections.abc import AsyncIterator, Container
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from coterie import App, idempotency_key, idempotent
from coterie.engines.memory.engine import MemoryEngine
from coterie.errors import AlreadyExists, Conflict, CorruptData, Fenced, NotFound, Unavailable
from coterie.node import Node, NodeConfig, connect
from coterie.node.data import EngineData, compare, export_data, import_data, open_data
from coterie.node.data_file import DataFile
from coterie.ports.log import Record
from coterie.ports.store import Commit, Fence, Put
from coterie.ports.system import SystemClock

pytestmark = pytest.mark.exhaustive

app = App("shop")
stock = app.map("stock", int)
calls: list[str] = []


@app.service
class Shop:
    @idempotent
    async def buy(self, sku: str) -> int:
        calls.append(sku)
        return await stock.update(sku, lambda left: left - 1, default=100)


def engine_data(app: str = "shop") -> EngineData:
    engine = MemoryEngine(clock=SystemClock())
    return EngineData(app, NodeConfig(), engine.store, engine.log)


async def fill(data: EngineData, random: Random, most: int = 400) -> None:
    """Change some entries and topics, as a program does in some time."""
    assert data.log is not None
    for _ in range(random.randrange(most)):
        key = f"{random.choice(('shop', 'shop', 'shops'))}/map/{random.choice('aäz')}/{random.randrange(300)}"
        if random.random() < 0.3:
            await data.store.commit(Commit((), (key,)))
        else:
            await data.store.commit(Commit((Put(key, random.randbytes(random.choice((0, 9, 9000)))),)))
    for _ in range(random.randrange(4)):
        topic, partition = random.choice(("shop.a", "shop.b")), random.randrange(3)
        await data.log.create(topic, 3)
        records = [Record(random.randbytes(9), "key", (("a", "b"),)) for _ in range(random.randrange(1, 300))]
        await data.log.append(topic, partition, records)
        if random.random() < 0.3:
            await data.log.trim(topic, partition, random.randrange(300))


async def contents(data: EngineData) -> tuple[list[Any], list[Any]]:
    return [item async for item in data.entries()], [line async for line in data.records()]


class Failing:
    """A port that fails at the call of `commit` or `append` with a number."""

    def __init__(self, inner: Any, at: int) -> None:
        self._inner = inner
        self._left = at

    def __getattr__(self, name: str) -> Any:
        if name in {"commit", "append"}:
            self._left -= 1
            if self._left < 0:
                raise Unavailable("the test ends this")
        return getattr(self._inner, name)


@pytest.mark.parametrize("seed", range(20))
async def test_an_import_that_is_interrupted_goes_on(seed: int) -> None:
    random = Random(seed)
    source, target = engine_data(), engine_data()
    await fill(source, random)
    finished = False
    for _ in range(random.randrange(4)):
        store, log = Failing(target.store, random.randrange(2, 9)), Failing(target.log, random.randrange(9))
        failing = EngineData("shop", NodeConfig(), store, log)  # type: ignore[arg-type]
        with suppress(Unavailable):
            await import_data(source, failing, replace=finished)
            finished = True
        await fill(source, random, 50)
    found = await import_data(source, target, replace=finished)
    assert await contents(target) == await contents(source)
    assert found.entries == len((await contents(source))[0])
    assert not await compare(source, target)


@pytest.mark.parametrize("seed", range(5))
async def test_a_file_has_everything(seed: int, tmp_path: Path) -> None:
    source, target, path = engine_data(), engine_data(), tmp_path / "data"
    await fill(source, Random(seed))
    await source.store.commit(Commit((Put("shop/map/a/one", b"1"),)))
    whole = await export_data(source, path)
    part = tmp_path / "data.part"
    assert not part.exists()
    assert path.stat().st_mode & 0o777 == 0o600
    text = path.read_bytes()
    for cut in (0, 10, len(text) // 3, len(text) // 2, len(text) - 3):
        path.unlink()
        part.write_bytes(text[:cut])
        part.chmod(0o666)
        assert await export_data(source, path) == whole
        assert path.stat().st_mode & 0o777 == 0o600
        assert path.read_bytes() == text
    assert await import_data(DataFile(path, "shop"), target) == whole
    assert await contents(target) == await contents(source)


async def check_damage(tmp_path: Path) -> None:
    """Every kind of damage is noticed before anything is used."""
    source, path = engine_data(), tmp_path / "data"
    for number in range(20):
        await source.store.commit(Commit((Put(f"shop/map/a/{number}", b"%d" % number),)))
    await export_data(source, path)
    text = path.read_bytes()
    lines = text.splitlines(keepends=True)
    damaged = [
        b"",
        text[:-5],
        text.replace(b'"version":20', b'"version":21'),
        text + b"\n",
        b"".join(lines[:-1]),
        b"".join(lines[1:]),
        b"".join(lines[:5] + lines[6:]),
        b"".join([*lines[:5], lines[6], lines[5], *lines[7:]]),
        text.replace(b'"MTk="', b'"MTg="'),
        text.replace(b'"format":1', b'"format":2'),
    ]
    for each in damaged:
        path.write_bytes(each)
        with pytest.raises(CorruptData):
            DataFile(path, "shop")
    path.write_bytes(text)
    with pytest.raises(CorruptData, match="not of 'bank'"):
        DataFile(path, "bank")
    with pytest.raises(NotFound):
        DataFile(tmp_path / "other", "shop")


async def test_a_damaged_file_is_refused(tmp_path: Path) -> None:
    await check_damage(tmp_path)


class Changing(EngineData):
    """Somebody writes before everything is read for the `when`th time."""

    when: Container[int] = ()
    reads = 0

    async def entries(self, after: str = "") -> AsyncIterator[Any]:
        self.reads += 1
        if self.reads in self.when:
            await self.store.commit(Commit((Put("shop/map/a/1", b"%d" % self.reads),)))
        async for item in super().entries(after):
            yield item


async def test_an_export_while_somebody_writes_is_refused(tmp_path: Path) -> None:
    data = engine_data()
    await data.store.commit(Commit((Put("shop/map/a/1", b""),)))
    changing = Changing("shop", NodeConfig(), data.store, None)
    changing.when = {2}
    with pytest.raises(Conflict, match="while it was exported"):
        await export_data(changing, tmp_path / "data")
    assert list(tmp_path.iterdir()) == []
    await export_data(changing, tmp_path / "data")


async def check_changing_source() -> None:
    data, target = engine_data(), engine_data()
    changing = Changing("shop", NodeConfig(), data.store, None)
    changing.when = {1, 2, 3}
    await import_data(changing, target)
    assert not await compare(data, target)
    changing.when = range(1000)
    with pytest.raises(Conflict, match="all the time"):
        await import_data(changing, target, replace=True)


async def test_a_source_that_changes_is_read_again() -> None:
    await check_changing_source()


async def test_other_data_is_not_overwritten() -> None:
    source, target = engine_data(), engine_data()
    await source.store.commit(Commit((Put("shop/map/a/1", b"new"),)))
    await target.store.commit(Commit((Put("shop/map/a/2", b"old"), Put("bank/map/a/2", b"old"))))
    with pytest.raises(AlreadyExists, match="shop/map/a/2"):
        await import_data(source, target)
    await import_data(source, target, replace=True)
    assert await contents(target) == await contents(source)
    assert await target.store.get("bank/map/a/2") is not None
    with pytest.raises(AlreadyExists):
        await import_data(source, target)


async def test_a_recorded_step_has_another_version_than_the_entry_that_it_wrote() -> None:
    """Else a step that goes on after the move would take an entry that was changed since for its own."""
    source, target = engine_data(), engine_data()
    lease = await source.store.grant(1000)
    journal, entry = "shop/reply/~Shop.buy/1:b/000000001", "shop/map/a/1"
    await source.store.commit(Commit((Put(journal, b"", lease), Put(entry, b"1"))))
    await source.store.commit(Commit((Put(entry, b"2"),)))
    await import_data(source, target)
    step, written = await target.store.get(journal), await target.store.get(entry)
    assert step is not None
    assert written is not None
    assert step.version != written.version


async def test_what_only_nodes_need_stays_behind_and_what_is_unreadable_moves() -> None:
    source, target = engine_data(), engine_data()
    lease = await source.store.grant(1000)
    claim = msgspec.msgpack.encode((b"digest", "claim"))
    no_text = msgspec.msgpack.encode((b"digest", "c")).replace(b"c", b"\xff")
    kept = {
        "shop/reply/Shop.buy/1:a": b"\xc1",
        "shop/reply/Shop.buy/1:c": no_text,
        "shop/reply/~Shop.buy/1:b/000001": b"",
    }
    left = {"shop/reply/Shop.buy/1:b": claim, "shop/lock/lock/till/q/1": b"", "shop/rate/calls/1": b""}
    puts = tuple(Put(key, value, lease) for key, value in (kept | left).items())
    await source.store.commit(Commit(puts))
    await import_data(source, target)
    entries = (await target.store.scan("shop/r")).entries + (await target.store.scan("shop/l")).entries
    assert {entry.key: entry.value for entry in entries} == kept
    assert all(entry.lease for entry in entries)


# A program that goes on


@asynccontextmanager
async def node(url: str) -> AsyncIterator[Node]:
    running = Node(app, NodeConfig(engine=url, http="off", lease_s=30.0))
    await running.start()
    try:
        yield running
    finally:
        await running.close()


async def buy(url: str) -> int:
    async with connect(app, engine=url):
        with idempotency_key("order-7"):
            return await app.client(Shop).buy("tea")


async def lock(url: str) -> int:
    async with connect(app, engine=url), app.lock("till") as lease:
        await stock.put("locked", lease.token, fence=lease)
        return lease.token


async def test_a_program_goes_on_where_it_was(tmp_path: Path) -> None:
    old, new = (f"sqlite:///{tmp_path}/{name}.db" for name in ("old", "new"))
    calls.clear()
    async with open_data("shop", NodeConfig(engine=old), source=True) as source:
        async with node(old):
            assert await buy(old) == 99
            token = await lock(old)
            async with open_data("shop", NodeConfig(engine=new)) as target:
                with pytest.raises(Conflict, match="stop them"):
                    await import_data(source, target)
                await import_data(source, target, running=True)
            with pytest.raises(Unavailable, match="not finished"):
                await buy(new)
            async with connect(app, engine=old):
                version = await stock.put("tea", 50)
        async with open_data("shop", NodeConfig(engine=new)) as target:
            await import_data(source, target)
    async with node(new), connect(app, engine=new):
        assert await buy(new) == 99
        assert calls == ["tea"]
        assert await stock.get("tea") == 50
        with pytest.raises(Conflict):
            await stock.put("tea", 1, expect=version)
        with pytest.raises(Fenced):
            await stock.put("tea", 1, fence=Fence("shop/lock/lock/till", token))
        assert await lock(new) > token
