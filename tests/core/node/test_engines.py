"""Engines by URL, and what an app needs of them."""

from typing import Any

import pytest
from msgspec.structs import replace

from coterie import App
from coterie._core.engines import engines_that_outlive
from coterie._core.engines.memory.store import MemoryStore
from coterie._core.node.engines import check_guarantees, open_engine
from coterie._core.ports import Consistency, Durability
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import InvalidConfiguration, Unsupported


async def opened(url: str) -> Any:
    return await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())


async def test_an_engine_is_found_by_its_scheme() -> None:
    engine = await opened("memory:")
    assert engine.name == "memory"
    await engine.close()


async def test_an_unknown_engine_is_explained() -> None:
    with pytest.raises(InvalidConfiguration, match=r"'sqlte'.*did you mean 'sqlite'"):
        await opened("sqlte:///x.db")
    with pytest.raises(InvalidConfiguration, match=r"'quux'.*choose from: sqlite, memory"):
        await opened("quux://x")


async def test_an_app_is_not_started_on_an_engine_that_cannot_keep_its_promises() -> None:
    app = App("a")
    app.map("ledger", int, durability=Durability.POWER_LOSS)
    store = MemoryStore(clock=SystemClock())
    with pytest.raises(
        Unsupported, match=r"'ledger'.*survive power loss.*'memory'.*provide it: sqlite, postgres"
    ):
        check_guarantees(app, store)
    await store.close()


def test_the_engines_that_keep_a_promise_are_named_with_the_configuration_that_it_takes() -> None:
    assert engines_that_outlive(Durability.POWER_LOSS)[:2] == ["sqlite", "postgres"]
    assert (
        engines_that_outlive(Durability.MACHINE_LOSS)[0] == "postgres with a majority of synchronous standbys"
    )


async def test_a_strong_map_needs_a_linearizable_store() -> None:
    class Weak:
        guarantees = replace(MemoryStore(clock=SystemClock()).guarantees, consistency=Consistency.EVENTUAL)

    app = App("a")
    app.map("stock", int)
    weak: Any = Weak()
    with pytest.raises(Unsupported, match=r"'stock'.*needs linearizable reads.*only eventual"):
        check_guarantees(app, weak)
