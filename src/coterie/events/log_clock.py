"""`LogClock`: the time by the clock that stamps the records of a Log."""

from __future__ import annotations

import asyncio
import math

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Log, Record
from coterie.errors import Unavailable

__all__ = ["LogClock"]

_VALID_S = 600.0
"""For so long after a reading, the monotonic clock says how much time has passed."""


class LogClock:
    """Reads the engine's clock by appending an empty record to the topic `<app>:clock`.

    Retention needs it: a single node whose own clock is ahead would delete events that nobody has handled.
    """

    def __init__(self, runtime: Runtime, log: Log) -> None:
        self._log = log
        self._topic = f"{runtime.app.name}:clock"
        self._monotonic = runtime.ports.clock.monotonic
        self._reading = asyncio.Lock()
        self._time, self._read_at = 0.0, -math.inf

    async def time(self) -> float:
        """Return the seconds since 1970, or a little less. Raises the errors of the Log."""
        log = self._log
        async with self._reading:
            if self._monotonic() - self._read_at > _VALID_S:
                await log.create(self._topic, 1)
                offset = await log.append(self._topic, 0, [Record(b"")])
                if not (records := (await log.read(self._topic, 0, offset, limit=1)).records):
                    raise Unavailable(f"the log has lost the last record of {self._topic!r}")
                self._time, self._read_at = records[0].time, self._monotonic()
                await log.trim(self._topic, 0, offset)
        return self._time + self._monotonic() - self._read_at
