"""Paces the callers that poll for the end of a run."""

import asyncio
import math
from collections import Counter

from .state import RunRecord

_MIN_PAUSE_S = 0.001
_MAX_PAUSE_S = 1.0
_POLLS_PER_S = 2000
"""The budget of the callers that have waited for about equally long. So old waits do not delay new ones."""
_TIMER_ERROR_S = 0.001
_EARLY = 0.7
"""The share of its expected time after which a run is first read. Below 1, so that the estimate can fall."""

type _Settled = asyncio.Future[RunRecord | None]


class Pollers:
    """The callers in this process that are pausing between two reads of a run."""

    def __init__(self) -> None:
        self.expected_s: dict[str, float] = {}
        """By task, how long a caller will probably wait for a run that it has just started."""
        self._by_path: dict[str, list[_Settled]] = {}
        self._by_pause: Counter[float] = Counter()

    def notify(self, run: RunRecord) -> None:
        """Give a run that has settled on this node to its callers."""
        for settled in self._by_path.get(run.path, ()):
            _resolve(settled, run)

    def record_wait(self, task: str, waited_s: float) -> None:
        """Update `expected_s`. One slow run must not delay the results of the next ones much."""
        self.expected_s[task] = min(waited_s, 1.5 * self.expected_s.get(task, math.inf) + _MIN_PAUSE_S)

    async def pause_before(self, path: str, expected_s: float) -> RunRecord | None:
        """Sleep for most of the time that a run is expected to take. Return it if it settles on this node."""
        return await self._sleep(path, expected_s * _EARLY)

    async def pause(self, path: str, waited_s: float) -> RunRecord | None:
        """Sleep for about a quarter of `waited_s`. Return the run early if it settles on this node."""
        wanted_s = _power_of_two(min(max(waited_s / 4, _MIN_PAUSE_S), _MAX_PAUSE_S))
        self._by_pause[wanted_s] += 1
        pause_s = _power_of_two(max(wanted_s, self._by_pause[wanted_s] / _POLLS_PER_S))
        # Callers wake at multiples of their pauses, and so share their reads.
        pause_s += _TIMER_ERROR_S - (asyncio.get_running_loop().time() + _TIMER_ERROR_S) % pause_s
        try:
            return await self._sleep(path, pause_s)
        finally:
            self._by_pause[wanted_s] -= 1

    async def _sleep(self, path: str, pause_s: float) -> RunRecord | None:
        loop = asyncio.get_running_loop()
        settled: _Settled = loop.create_future()
        timer = loop.call_later(pause_s, _resolve, settled, None)
        callers = self._by_path.setdefault(path, [])
        callers.append(settled)
        try:
            return await settled
        finally:
            timer.cancel()
            callers.remove(settled)
            if not callers:
                del self._by_path[path]


def _resolve(settled: _Settled, run: RunRecord | None) -> None:
    if not settled.done():
        settled.set_result(run)


def _power_of_two(seconds: float) -> float:
    return math.ldexp(1.0, round(math.log2(seconds)))
