"""The steps of one workflow that wait for their next attempts. `runs/delays.py` has their entries.

A long backoff is a wait like any other, so the run may leave its node. The next owner then continues the
backoff, unless `retry` has ended it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from ..concurrency.background import ignore_error
from ..runs import transitions
from ..runs.causes import FailedAttempt
from ..runs.delays import Delay, DelayedStep, backoffs_of, is_delay_key, put_delay, read_delay
from ..runs.exceptions import RunSuspended
from ..runs.writer import RunWriter
from .capacity import Capacity


class Backoffs:
    """Waits out the backoffs of a run, and ends them early on request."""

    def __init__(self, writer: RunWriter, capacity: Capacity) -> None:
        self._writer = writer
        self._capacity = capacity
        self._waiting: dict[asyncio.Future[None], str] = {}
        """The tasks that wait out backoffs, each with the key of its `Delay`, if any."""
        self._earlier: dict[str, dict[str, DelayedStep]] = {}
        """By position and key, the entries of earlier owners."""
        self._left: set[str] = set()
        """The keys of the backoffs with which the run is leaving this node."""
        self.left_error: str = ""
        """The last error of one of their steps."""

    async def load(self) -> None:
        """Read the entries of earlier owners. Call `RunWriter.load_journal` first."""
        writer = self._writer
        for key in sorted(key for key in writer.journal.keys if is_delay_key(writer.runs, writer.run, key)):
            if (entry := await writer.get(key)) is not None:
                delayed = read_delay(writer.runs, entry)
                self._earlier.setdefault(delayed.position, {})[key] = delayed

    def earlier(self, position: str) -> DelayedStep | None:
        """Return the last backoff that an earlier owner has begun for a step."""
        entries = self._earlier.get(position, {}).values()
        return max(entries, key=lambda each: (each.delay.attempt, not each.delay.is_backoff), default=None)

    async def wait(
        self,
        position: str,
        delay: Delay | None,
        attempts: tuple[FailedAttempt, ...],
        sleep: Callable[[], Awaitable[None]],
    ) -> None:
        """Call `sleep`. A cancellation cuts it short, and so does `retry`, if there is a `delay` to store."""
        writer = self._writer
        key = ""
        last_error = attempts[-1].error if attempts and delay is not None else ""
        await self._show(last_error)
        if delay is None:
            await writer.save()
        else:
            put = put_delay(writer.runs, writer.run, position, delay, attempts)
            key = put.key
            writer.journal.keys.add(key)
            await writer.commit((put,))
        await self._delete(*self._earlier.pop(position, ()))
        if self._capacity.is_leaving:
            raise RunSuspended
        sleeping = asyncio.ensure_future(sleep())
        self._waiting[sleeping] = key
        try:
            await asyncio.wait([sleeping])
        finally:
            del self._waiting[sleeping]
            sleeping.cancel()
            sleeping.add_done_callback(ignore_error)
        if not sleeping.cancelled() and (error := sleeping.exception()) is not None:
            self._left.add(key)
            self.left_error = last_error
            raise error
        await self._show("")
        if key:
            await self._delete(key)

    async def _show(self, error: str) -> None:
        """Put a step's error in the run's record, unless that would fence off the calls of other branches."""
        if not self._writer.branches and error != self._writer.run.wait.error:
            await self._writer.apply(partial(transitions.with_step_error, error=error))

    async def _delete(self, *keys: str) -> None:
        if keys:
            async with self._writer.lock:
                await self._writer.delete(keys)
            self._writer.journal.keys.difference_update(keys)

    def end_all(self) -> None:
        """End the backoffs of all steps, and those that earlier owners have begun."""
        for entries in self._earlier.values():
            for key, each in entries.items():
                entries[key] = each._replace(delay=each.delay._replace(is_backoff=False))
        for sleeping in self._waiting:
            sleeping.cancel()

    async def check(self) -> None:
        """End the backoffs whose entries `retry` has changed."""
        # Take a copy, because the entry of a later backoff may be written after the read.
        waiting = {key: sleeping for sleeping, key in self._waiting.items() if key}
        if not waiting:
            return
        stored = await backoffs_of(self._writer.runs, self._writer.run)
        for key, sleeping in waiting.items():
            if key not in stored:
                sleeping.cancel()

    async def were_ended(self) -> bool:
        """Return whether `retry` has ended a backoff while the run was being suspended."""
        if not self._left:
            return False
        writer = self._writer
        stored = await writer.retry_outages(partial(backoffs_of, writer.runs, writer.run))
        return not self._left.issubset(stored)
