"""Runs Celery's beat on the leader node. The project's own scheduler decides which entries are due.

The engine stores when each entry last ran. A tick first sends its message, with a key derived from that time,
and then stores the new time. After a failover between these two steps, the next leader sends the message
again with the same key, which does not start a second run.
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import Any, NoReturn

import msgspec
from celery import beat, signals
from celery.utils.time import maybe_make_aware
from kombu.utils.imports import symbol_by_name

from coterie import Lease, StrongMap
from coterie._core.concurrency.synchronous.plain import in_thread
from coterie._core.ranges import DAY_S

from .messages import ORIGIN, Origin, digest

__all__ = ["Beat", "LastRun", "scheduler_class"]

_LAST_RUN_TTL_S = 400 * DAY_S
"""How long the record of an entry's last run is retained. It must outlast a yearly crontab."""
_ALIASES = {"django": "django_celery_beat.schedulers:DatabaseScheduler"}


class LastRun(msgspec.Struct, frozen=True):
    """When a schedule entry last ran, or was first seen, as a Unix timestamp.

    The fields other than `at` are only for display.
    """

    at: float
    task: str
    schedule: str
    has_run: bool


def scheduler_class(celery: Any) -> Any:
    """Return the project's scheduler class. The engine replaces the file of Celery's default scheduler."""
    chosen = symbol_by_name(celery.conf.beat_scheduler, _ALIASES)
    return beat.Scheduler if chosen is beat.PersistentScheduler else chosen


class Beat:
    """Sends the scheduled tasks that are due, for as long as this node holds `lease`."""

    def __init__(self, celery: Any, last_runs: StrongMap[LastRun], lease: Lease) -> None:
        self.app: Any = celery
        self._stored, self._lease = last_runs, lease
        self._last_runs: dict[str, LastRun] = {}
        self.scheduler: Any = None

    async def run(self) -> NoReturn:
        """Tick until cancelled."""
        self._last_runs = {item.key: item.value async for item in self._stored.scan()}
        await in_thread(self._open)
        while True:
            wait_s = await in_thread(self._tick)
            await asyncio.sleep(wait_s)

    def _open(self) -> None:
        self.app.set_current()
        self.scheduler = scheduler_class(self.app)(app=self.app)
        signals.beat_init.send(sender=self)

    def _tick(self) -> float:
        """Send the entries that are due, and return the number of seconds until the next check."""
        self.app.set_current()
        waits_s = [self.scheduler.max_interval]
        for entry in tuple(self.scheduler.schedule.values()):
            self._restore(entry)
            is_due, wait_s = self.scheduler.is_due(entry)
            if is_due:
                self._send(entry)
            waits_s.append(0.0 if is_due else wait_s)
        return max(0.001, float(min(each for each in waits_s if each is not None)))

    def _restore(self, entry: Any) -> None:
        """Restore an entry's last run time. A new scheduler would otherwise count from its own start."""
        own = maybe_make_aware(entry.last_run_at).timestamp()
        if (last := self._last_runs.get(entry.name)) is None:
            self._store(entry, own, has_run=False)
        elif last.at > own or (entry.name in self.app.conf.beat_schedule and not entry.total_run_count):
            entry.last_run_at = datetime.fromtimestamp(last.at, self.app.timezone)

    def _send(self, entry: Any) -> None:
        after = round(maybe_make_aware(entry.last_run_at).timestamp(), 3)
        token = ORIGIN.set(origin := Origin(digest(entry.name, after), lambda: True))
        try:
            self.scheduler.apply_entry(entry, producer=self.scheduler.producer)
        finally:
            ORIGIN.reset(token)
        # Fail without advancing the entry, so that the next leader tries again.
        if origin.failure is not None:
            raise origin.failure
        following = self.scheduler.reserve(entry)
        self.scheduler.sync()
        self._store(entry, maybe_make_aware(following.last_run_at).timestamp(), has_run=True)

    def _store(self, entry: Any, at: float, *, has_run: bool) -> None:
        last = self._last_runs[entry.name] = LastRun(at, entry.task, repr(entry.schedule), has_run)
        self._stored.sync.put(entry.name, last, ttl_s=_LAST_RUN_TTL_S, fence=self._lease)
