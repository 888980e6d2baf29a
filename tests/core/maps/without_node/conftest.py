"""A memory store, and a context in which the handles find it."""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.maps import MapBinding, StrongMap, TransactionBinding
from coterie._core.ports.bindings import Bindings
from coterie._core.ports.context import CURRENT, Call
from coterie._core.system import SystemClock, SystemEntropy


@pytest.fixture
async def store() -> AsyncIterator[MemoryStore]:
    store = MemoryStore(clock=SystemClock())
    yield store
    await store.close()


class Home:
    """Binds maps to a store, as a node does."""

    def __init__(self, store: Any) -> None:
        self.bindings = Bindings()
        self._maps: set[StrongMap[Any]] = set()
        self.use(store)

    def use(self, store: Any) -> None:
        self.store = store
        self.bindings[TransactionBinding] = TransactionBinding(store=store, entropy=SystemEntropy())
        for declared in self._maps:
            self.add(declared)

    def add(self, declared: StrongMap[Any]) -> StrongMap[Any]:
        self._maps.add(declared)
        self.bindings[MapBinding, declared] = MapBinding(
            declared, self.store, f"app/map/{declared.name}/", SystemEntropy()
        )
        return declared


@pytest.fixture
def home(store: MemoryStore) -> Home:
    return Home(store)


@pytest.fixture
def numbers(home: Home) -> StrongMap[int]:
    return home.add(StrongMap("numbers", int))


@pytest.fixture(autouse=True)
def _inside(home: Home) -> Iterator[None]:
    # Fixtures that are not async share the test's context only if the test sets it: done here by
    # setting it for the whole thread, until the test ends.
    token = CURRENT.set(Call("test", home.bindings))
    yield
    CURRENT.reset(token)
