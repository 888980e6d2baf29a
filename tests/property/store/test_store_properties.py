"""Each store does what the model does, whatever the order."""

from __future__ import annotations

from hypothesis import strategies as st
from hypothesis.stateful import rule
from store_machine import SETTINGS, StoreMachine

from coterie.engines.memory.store import MemoryStore
from coterie.ports import Store
from coterie.ports.store import Commit
from coterie.ports.system import SystemClock


class ManualClock(SystemClock):
    """A clock that stands still until it is told."""

    __slots__ = ("now",)

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now


class MemoryMachine(StoreMachine):
    """The memory store on a clock that the machine moves."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        super().__init__()

    async def open(self) -> Store:
        return MemoryStore(clock=self.clock)

    def now(self) -> float:
        return self.clock.now

    @rule(seconds=st.sampled_from([0.1, 2.5, 4.999, 5.0, 30.0]))
    def advance(self, seconds: float) -> None:
        self.clock.now += seconds
        alive = set(self.model.leases)
        self.model.expire(self.clock.now)
        self.ended += sorted(alive - set(self.model.leases))
        self.model.note(self.run(self.store.commit(Commit())))


TestMemoryStore = MemoryMachine.TestCase
TestMemoryStore.settings = SETTINGS
