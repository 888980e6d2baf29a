"""Waits for the run of another app, as a step of a workflow.

The step's id is the id of the remote run, so every attempt and every owner means the same run. Before its
first request, the step stores a `RemoteWait` entry. Without that entry, the run has certainly not started.

The step polls, and pauses for a quarter of the time that it has waited so far. During a long pause, the
parent is unloaded like any run that sleeps, and the next owner continues here.

A `RemoteEnd` entry says that the step has seen the run fail. If the step is executed again, as after a retry
of the parent, it has the provider continue the run.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from coterie._core.effects.outages import is_outage
from coterie._core.effects.stalls import mark_waiting_on
from coterie._core.effects.steps import within_scope
from coterie._core.ports.context import Metadata, enter, leave
from coterie._core.runs.exceptions import MustPark
from coterie._core.runs.journal import UNDO
from coterie._core.runs.remote_waits import (
    END_SUFFIX,
    RemoteEnd,
    RemoteWait,
    delete_wait,
    end_in,
    read_wait,
    store_end,
    store_wait,
)
from coterie._core.runs.state import Status
from coterie._core.tasks.running_step import RunningStep, mark_without_effect
from coterie.errors import (
    Conflict,
    CoterieError,
    Diverged,
    InvalidArgument,
    Outcome,
    Parked,
    TimedOut,
)

from .exported import ExportedRuns, RunReport
from .transport import NEEDS_OPERATOR

_log = logging.getLogger("coterie.workflows")

_SHORTEST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 300.0
_LONGEST_STALLED_PAUSE_S = 60.0
"""A stall is reported until a poll finds that it is over."""
_MIN_RETENTION_S = 3600.0
"""The shortest time for which an app can keep its finished runs: the least value of `keep_runs_s`."""


def poll_pause_s(waited_s: float) -> float:
    """Return how long to pause before the next poll, after waiting for `waited_s` in all."""
    return min(max(waited_s / 4, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S)


class RemoteChild:
    """The remote run of one step. `runs` is the client of `provider`, and `name` describes the run."""

    def __init__(
        self, step: RunningStep, runs: ExportedRuns[Any], arguments: object, *, provider: str, name: str
    ) -> None:
        self._step = step
        self._stalls = step.run.stalls
        self._provider = provider
        self._writer = step.run.writer
        self._clock = self._writer.runs.clock
        self._runs = runs
        self._arguments = arguments
        self._id = step.id
        self._name = name
        self._wait: RemoteWait
        self._end = RemoteEnd()
        self._may_have_started = True

    async def run(self) -> RunReport:
        """Start the run unless it has started, and return its final report.

        Raises `TimedOut` if the step's timeout has cancelled the run, or the error with which the provider
        has refused the start. That is `Parked` if only an operator can help.
        """
        wait = await read_wait(self._writer, self._step.key)
        report = None
        if wait is None:
            self._may_have_started = False
            await self._store(RemoteWait(self._name, await self._clock.now()))
        else:
            self._wait = wait
            self._end = end_in(await self._writer.get(self._step.key + END_SUFFIX))
            is_wanted = self._is_undo or not self._writer.run.is_being_undone
            if self._end.retries is not None and is_wanted:
                await self._retry(self._end.retries)
            report = await self._poll()
        if report is None:
            await self._start()
            await self._stalls.end(self._step.position)
        report = await self._wait_for_end(report)
        if report.status == Status.CANCELLED and await self._time_left_s() <= 0:
            raise TimedOut(f"{self._name} took longer than {self._step.timeout_s:g} s")
        return report

    async def settle(self) -> bool:
        """Cancel the run, and wait until it has ended. Return whether it may have left an effect."""
        await self._writer.check_owned()  # Only the owner may cancel a child.
        wait = await read_wait(self._writer, self._step.key)
        if wait is None:
            return False
        self._wait = wait
        self._end = end_in(await self._writer.get(self._step.key + END_SUFFIX))
        if (
            self._end.is_retrying and self._end.retries is not None
        ):  # So that it cannot arrive after the undo.
            await self._retry(self._end.retries)
        report = await self._poll()
        if report is None:
            if not await self._prevent_start():
                return False
            if await self._age_s() > _MIN_RETENTION_S:  # The run may have ended, and been deleted.
                return True
        elif not report.has_ended:
            await self._cancel()
        report = await self._wait_for_end(report)
        return report.has_effects

    @property
    def _is_undo(self) -> bool:
        return self._step.key.endswith(UNDO)

    async def _retry(self, retries: int) -> None:
        """Ask the provider to continue the run. If it cannot, the step fails as before."""
        if not self._end.is_retrying:
            await self._store(RemoteWait(self._name, await self._clock.now()))  # The timeout begins again.
            await self._store_end(replace(self._end, is_retrying=True))
        try:
            await self._retrying(partial(self._runs.retry, self._id, retries, self._end.may_restart))
        except CoterieError as error:
            raise self._lost_track(error) from None

    async def _start(self) -> None:
        try:
            await self._retrying(self._send_start)
        except Diverged as error:
            raise MustPark(f"{self._name} cannot be started: {error}") from None
        except CoterieError as error:
            refusal = Parked(str(error)) if isinstance(error, NEEDS_OPERATOR) else error
            if not self._may_have_started and error.outcome is Outcome.NOT_APPLIED:
                await delete_wait(self._writer, self._step.key)
                mark_without_effect(refusal)
            raise refusal from None

    async def _send_start(self) -> None:
        age_s = await self._age_s() if self._may_have_started else 0.0
        call, token = enter(key=self._id)
        call.metadata = replace(call.metadata or Metadata(), key_age_s=age_s)
        try:
            await self._runs.start_step(
                self._arguments, self._id, self._step.step_key if self._is_undo else ""
            )
        except CoterieError as error:
            if error.outcome is Outcome.UNKNOWN:
                self._may_have_started = True
            raise
        finally:
            leave(call, token)

    async def _prevent_start(self) -> bool:
        """Stop a start that is still on its way. Return False if the provider would refuse that start."""
        try:
            with suppress(Conflict):  # The start has arrived meanwhile, and the run is past its pivot.
                await self._retrying(partial(self._runs.cancel, self._id, self._arguments))
        except InvalidArgument:
            return False
        except CoterieError as error:
            raise self._lost_track(error) from None
        await self._store(self._wait._replace(cancelled_at=await self._clock.now()))
        return True

    async def _cancel(self) -> None:
        if self._wait.cancelled_at is not None:
            return
        try:
            with suppress(Conflict):  # The run is past its pivot, and will finish.
                await self._retrying(partial(self._runs.cancel, self._id))
        except CoterieError as error:
            raise self._lost_track(error) from None
        await self._store(self._wait._replace(cancelled_at=await self._clock.now()))

    async def _wait_for_end(self, report: RunReport | None) -> RunReport:
        while report is None or not report.has_ended:
            if await self._time_left_s() <= 0:
                await self._cancel()
            await self._pause()
            report = await self._poll()
            if report is None:
                raise self._lost_track("the other app no longer has the run")
        await self._store_end(
            RemoteEnd(
                report.step_key if self._step.call.undo is not None and not self._is_undo else "",
                retries=None if report.result is not None else report.retries,
                needs_restart=report.needs_restart,
            )
        )
        return report

    async def _poll(self) -> RunReport | None:
        try:
            report = await self._retrying(partial(self._runs.poll, self._id))
        except CoterieError as error:
            raise self._lost_track(error) from None
        if report is not None and report.obstacle:
            waits_for = f"the operators of the app {self._provider!r}"
            await self._stalls.show(self._step.position, waits_for, f"{self._name} {report.obstacle}")
        else:
            await self._stalls.end(self._step.position)
        return report

    def _lost_track(self, why: object) -> MustPark:
        return MustPark(f"the outcome of {self._name} is unknown: {why}")

    async def _retrying[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request until the provider answers it. As for a local child, this uses no attempts."""
        while True:
            try:
                with within_scope(None):
                    return await request()
            except CoterieError as error:
                if not is_outage(error):
                    raise
                if self._step.position not in self._stalls:
                    _log.warning("the run %s is waiting for %s: %s", self._writer.path, self._name, error)
                mark_waiting_on(error, f"the app {self._provider!r}")
                await self._stalls.show_error(self._step.position, error)
            await self._pause()

    async def _pause(self) -> None:
        since = self._wait.cancelled_at or self._wait.began
        pause_s = poll_pause_s(await self._clock.now() - since)
        if self._step.position in self._stalls:
            pause_s = min(pause_s, _LONGEST_STALLED_PAUSE_S)
        left_s = await self._time_left_s()
        if left_s > 0:
            pause_s = min(pause_s, left_s)
        await self._step.run.pause(self._step.call.position, pause_s)

    async def _age_s(self) -> float:
        return max(await self._clock.now() - self._wait.began, 0.0)

    async def _time_left_s(self) -> float:
        return self._step.timeout_s - await self._age_s()

    async def _store(self, wait: RemoteWait) -> None:
        await store_wait(self._writer, self._step.key, wait)
        self._wait = wait

    async def _store_end(self, end: RemoteEnd) -> None:
        if end != self._end:
            await store_end(self._writer, self._step.key, end)
            self._end = end
