"""Imported data goes on with greater versions, and with all that a store promises."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from lab.conformance import Check as SuiteCheck
from lab.conformance import StoreFixture, StoreSuite, run_check, store_fixture

from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.node.moved import Move, MovedStore, serve_moved, write_move
from coterie._core.ports import Clock, Engine, Entropy
from coterie._core.ports.store import Check, Commit, Fence, Put
from coterie._core.system import SystemClock
from coterie.errors import Conflict, Fenced, Unavailable

BASE = 1000


class _Lifted(MovedStore):
    """Takes the suite's own small tokens for ones from after the import."""

    async def commit(self, commit: Commit) -> int:
        fences = (Fence(fence.name, fence.token + 2**62) for fence in commit.fences)
        return await super().commit(msgspec.structs.replace(commit, fences=tuple(fences)))


class _MovedEngine(MemoryEngine):
    @property
    def store(self) -> Any:
        return _Lifted(super().store, BASE)


async def open_moved(url: str, *, clock: Clock, entropy: Entropy) -> Engine:
    return _MovedEngine(clock=clock)


@pytest.mark.parametrize("check", StoreSuite().checks(), ids=lambda check: check.name)
async def test_a_migrated_store_keeps_the_contract(check: SuiteCheck[StoreFixture], tmp_path: Path) -> None:
    await run_check(check, lambda: store_fixture(open_moved, "memory:"))


async def check_versions(kind: type[MovedStore]) -> None:
    """Nothing from before the import passes, and everything after it is greater."""
    inner = MemoryEngine(clock=SystemClock()).store
    await inner.commit(Commit((Put("key", b""),)))
    store = kind(inner, BASE)
    entry = await store.get("key")
    assert entry is not None
    assert entry.version > BASE
    page = await store.scan("")
    assert page.entries == (entry,)
    for version in (1, BASE - 1, BASE):
        for key in ("key", "absent"):
            with pytest.raises(Conflict):
                await store.commit(Commit(checks=(Check(key, version),)))
        with pytest.raises(Fenced):
            await store.commit(Commit(fences=(Fence("lock", version),)))
    await store.commit(Commit(checks=(Check("key", entry.version), Check("absent", 0))))
    token = await store.commit(Commit((Put("key", b""),), fences=(Fence("lock", entry.version),)))
    assert token > entry.version


async def test_versions_and_tokens_keep_rising_after_a_migration() -> None:
    await check_versions(MovedStore)


async def test_a_half_copied_store_is_not_served() -> None:
    store = MemoryEngine(clock=SystemClock()).store
    assert await serve_moved(store, "shop") is store
    await write_move(store, "shop", Move(0, done=False))
    with pytest.raises(Unavailable, match="not complete"):
        await serve_moved(store, "shop")
    assert await serve_moved(store, "bank") is store
    await write_move(store, "shop", Move(BASE, done=True))
    assert isinstance(await serve_moved(store, "shop"), MovedStore)
