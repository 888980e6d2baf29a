"""Exports the doctor's findings as metrics, on which the shipped alerts rest.

The first node that finds the stored findings too old asks the doctor, and the others only read them. So any
node can report them, and their cost does not grow with the number of nodes.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from coterie._core.errors import Conflict, CoterieError
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import CURRENT
from coterie._core.ports.store import Check, Commit, Put, version_of
from coterie._core.runs.keys import RunKeys
from coterie._core.schedules import Schedule
from coterie._core.telemetry import Family, gauges

from .diagnosis import diagnose
from .doctor import gather

_READ_S = 5.0
_MIN_PERIOD_S = 15.0
_MAX_PERIOD_S = 60.0
_PERIODS_PER_EXAMINATION = 20
"""The doctor works for at most this share of the time, unless it would then be over a minute late."""
_MAX_AGE_S = 5 * _MAX_PERIOD_S
_ENGINE_TIMEOUT_S = 10.0


class _Sample(msgspec.Struct, frozen=True):
    """What the doctor has found. Times are in seconds since 1970."""

    begun_at: float = 0.0
    """When a node last began to ask. It may have failed."""
    period_s: float = _MAX_PERIOD_S
    found_at: float = 0.0
    counts: list[tuple[str, str, int]] = []
    """How many findings there are, by check and urgency."""
    successes: dict[str, float] = {}
    """By declared schedule, its `ScheduleState.last_success`."""


class FindingsSampler:
    """Keeps a node's copy of the findings current."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._clock = runtime.ports.clock
        self._key = f"{RunKeys(runtime.app.name).unwatched}findings"
        self._sample = _Sample(period_s=0.0)

    async def run(self) -> NoReturn:
        """Work forever."""
        CURRENT.set(self._runtime.call)  # The first scrape may have had a principal and a deadline.
        while True:
            try:
                await self._share()
            except CoterieError, TimeoutError:  # Without the engine, each node has to see for itself.
                if self._is_due(self._sample):
                    self._sample = await self._examine()
            await asyncio.sleep(_READ_S)

    def _is_due(self, sample: _Sample) -> bool:
        return abs(self._clock.time() - sample.begun_at) >= sample.period_s

    async def _share(self) -> None:
        async with asyncio.timeout(_ENGINE_TIMEOUT_S):
            entry = await self._runtime.ports.store.get(self._key)
        stored = _Sample() if entry is None else msgspec.json.decode(entry.value, type=_Sample)
        if not self._is_due(stored):
            self._sample = stored if stored.found_at else self._sample
            return
        with suppress(Conflict):  # Another node is asking.
            begun = replace(stored, begun_at=self._clock.time(), period_s=_MAX_PERIOD_S)
            version = await self._save(begun, version_of(entry))
            self._sample = await self._examine()
            await self._save(self._sample, version)

    async def _save(self, sample: _Sample, version: int) -> int:
        put = Put(self._key, msgspec.json.encode(sample))
        async with asyncio.timeout(_ENGINE_TIMEOUT_S):
            return await self._runtime.ports.store.commit(
                Commit((put,), checks=(Check(self._key, version),), relaxed=True)
            )

    async def _examine(self) -> _Sample:
        began = self._clock.monotonic()
        facts = await gather(self._runtime)
        counts = Counter({(name, check.urgency): 0 for name, check in facts.checks.items()})
        counts.update((each.check, each.urgency) for each in diagnose(facts))
        declared = self._runtime.app.declared(Schedule).values()
        period_s = _PERIODS_PER_EXAMINATION * (self._clock.monotonic() - began)
        return _Sample(
            begun_at=facts.now,
            period_s=min(max(period_s, _MIN_PERIOD_S), _MAX_PERIOD_S),
            found_at=facts.now,
            counts=[(check, urgency, count) for (check, urgency), count in counts.items()],
            successes={
                each.schedule.name: each.last_success
                for each in facts.schedules
                if each.schedule in declared and each.last_success is not None
            },
        )

    def collect(self) -> Iterator[Family]:
        """Yield the metrics. They have no samples if nobody has asked the doctor for five minutes."""
        now = self._clock.time()
        sample = self._sample if abs(now - self._sample.found_at) < _MAX_AGE_S else _Sample()
        yield gauges(
            "coterie_findings",
            "What `coterie doctor` finds in the whole app.",
            ("check", "urgency"),
            {(check, urgency): count for check, urgency, count in sample.counts},
        )
        yield gauges(
            "coterie_schedule_success_age_seconds",
            "The time since a tick of a declared schedule last succeeded.",
            ("schedule",),
            {(name,): max(0.0, now - at) for name, at in sample.successes.items()},
        )
