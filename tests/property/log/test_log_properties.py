"""Each log does what the model does, whatever the order."""

from __future__ import annotations

from log_machine import SETTINGS, LogMachine

from coterie.engines.memory.log import MemoryLog
from coterie.ports import Log
from coterie.ports.system import SystemClock


class MemoryMachine(LogMachine):
    """The memory log."""

    async def open(self) -> Log:
        return MemoryLog(clock=SystemClock())


TestMemoryLog = MemoryMachine.TestCase
TestMemoryLog.settings = SETTINGS
