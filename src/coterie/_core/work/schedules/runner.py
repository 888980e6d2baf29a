"""`ScheduleRunner`: reads and writes the record of a schedule, and runs its function. `decide` says when."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial

import msgspec

from ...errors import Conflict, CoterieError, LeaseLost
from ...kernel import follow, read_all
from ...kernel.claims import LeasedClaim
from ...kernel.clock import ClusterClock
from ...kernel.commits import erase, fitting
from ...kernel.executions import Again, Done, Execution, Failed, Journal, RetryPolicy, Supervisor
from ...kernel.names import quoted
from ...kernel.telemetry.logs import redact, unexpected
from ...kernel.telemetry.tracing import resumed_span
from ...ports.background import Background, cancel_and_wait, wait_at_most
from ...ports.context import CURRENT, Call, Metadata, current
from ...ports.store import ABSENT, Change, ChangeBatch, Check, Commit, Put
from ...state.coordination.coordination import Coordination
from .machine import (
    Decided,
    Run,
    ScheduleView,
    TickStatus,
    Wait,
    decide,
    read_record,
    replaced,
)
from .schedule import Schedule, Tick

__all__ = ["ScheduleRunner"]

_log = logging.getLogger("coterie.schedules")
_encode = msgspec.msgpack.Encoder().encode

_MAX_SLEEP_S = 60.0
"""The wall clock may be set at any time, so a node looks at it at least this often."""
_STAGGER_S = 0.2
"""Nodes that did not run the last tick wait for up to this time, so that not all of them write at once."""
_HAND_OVER_S = 1.0
"""For how long a node that stops tries to pass a run on. After that, it counts as a death."""
_MAX_ERROR = 500


class ScheduleRunner:
    """Competes with the other nodes for each tick of one schedule, and runs those that it wins.

    It decides a tick only within `turn`, which many runners may share.
    """

    def __init__(
        self,
        schedule: Schedule,
        here: Coordination,
        clock: ClusterClock,
        *,
        longest_sleep_s: float = _MAX_SLEEP_S,
        turn: AbstractAsyncContextManager[None] | None = None,
    ) -> None:
        self._schedule = schedule
        self._here = here
        self._clock = clock
        self._prefix = schedule.prefix(here)
        self._longest_sleep_s = longest_sleep_s
        self._turn = turn or nullcontext()
        self._view = ScheduleView()
        self._known_at = 0.0
        self._known_since_s = 0.0
        self._followed = False
        self._hands_over = False
        self._changed = asyncio.Event()
        self._runs: list[asyncio.Task[None]] = []

    async def run(self) -> None:
        """Watch the schedule's keys, and `compete`."""
        background = Background(self._here.entropy.random)
        watch = partial(follow, self._here.store, self._prefix, self.apply)
        background.run(f"the view of the schedule {self._schedule.name!r}", watch)
        try:
            await self.compete()
        finally:
            await background.stop()

    async def compete(self) -> None:
        """Decide tick after tick, forever. When it is cancelled, it cancels the runs under way."""
        try:
            await self._changed.wait()
            while True:
                self._changed.clear()
                try:
                    try:
                        await self._step()
                    except (Conflict, LeaseLost):  # Another node was first; the watch brings its record.
                        await wait_at_most(self._changed, 1.0)
                        await self._read_again()
                except CoterieError as error:
                    _log.warning("the schedule of %r waits for the store: %s", self._schedule.name, error)
                    await wait_at_most(self._changed, 1.0)
        finally:
            self._changed.set()
            await cancel_and_wait(tuple(self._runs))

    def apply(self, batch: ChangeBatch) -> None:
        """Take over what a watch has seen of the schedule's keys."""
        self._view.apply(batch, self._prefix)
        self._note_decision(followed=not batch.snapshot)
        self._changed.set()

    async def _read_again(self) -> None:
        """Replace the view if the watch has brought no news: the Store may have gone back to a backup."""
        if self._changed.is_set():
            return
        record = await self._here.store.get(f"{self._prefix}record")
        alive = await read_all(self._here.store, f"{self._prefix}alive/")
        if not self._changed.is_set():
            changes = (Change(each.key, each.value, each.version) for each in (record, *alive) if each)
            self._view = ScheduleView()
            self.apply(ChangeBatch(0, tuple(changes), snapshot=True))

    def retire(self) -> None:
        """Let the runs that are cancelled from now on pass to other nodes, without counting as a death."""
        self._hands_over = self._schedule.policy.crashed == "again"

    def _note_decision(self, *, followed: bool) -> None:
        """Remember since when this node knows the last decision, by a clock that never jumps."""
        record = self._view.record
        if record is not None and record.at != self._known_at:
            self._known_at, self._followed = record.at, followed
            self._known_since_s = self._here.clock.boottime()

    async def _step(self) -> None:
        """Wait for the next tick, or decide one that is due."""
        now = await self._clock.after(0)  # The later median: a clock that is behind must not repeat ticks.
        action = self._decide(now)
        if isinstance(action, Wait):
            wait_s = min(max(action.until - now, 0.001), self._longest_sleep_s)
            await wait_at_most(self._changed, wait_s)
            return
        if not self._ran_last():
            await wait_at_most(self._changed, _STAGGER_S * self._here.entropy.random())
        async with self._turn:
            now = await self._clock.after(0)
            if not self._changed.is_set() and isinstance(action := self._decide(now), Decided):
                await self._carry_out(action, now)

    async def _carry_out(self, action: Decided, now: float) -> None:
        store, view = self._here.store, self._view
        record = msgspec.structs.replace(action.record, at=now, node=self._here.node)
        unchanged = Check(self._prefix + "record", view.version)
        put = Put(self._prefix + "record", _encode(record))
        if action.stale is not None:
            journal = await read_all(store, self._journal_of(action.stale))
            await erase(store, (entry.key for entry in journal), (unchanged,))
        if action.run is None:
            dead = () if action.dead is None else (Check(self._key(action.dead), ABSENT),)
            version = await store.commit(Commit((put,), (), (unchanged, *dead)))
        else:
            version = await self._begin(action.run, put, unchanged)
        if version > view.version:  # The watch may have been quicker, and have brought a later one.
            view.record, view.version = record, version
            self._note_decision(followed=True)

    async def _begin(self, run: Run, record: Put, unchanged: Check) -> int:
        """Write the record together with a key for `run`, and start the function; return the version."""
        schedule, leases, deciding = (
            self._schedule,
            self._here.queues.node_leases,
            Commit((record,), (), (unchanged,)),
        )
        claim = await LeasedClaim.take(leases, self._key(run), b"%d" % run.attempt, deciding)
        version = claim.version
        if version > self._view.version:  # Otherwise the watch has seen the key, and perhaps its end.
            self._view.alive[run.tick] = version
        # Runs that may overlap do not end each other's right to write. A workflow never sees its tick.
        fence = None if schedule.policy.overlap == "allow" or schedule.starts_runs else f"{self._prefix}run"
        tick = Tick(schedule.name, claim, fence=fence, run=run)
        running = asyncio.create_task(self._run(run, tick, claim), name=f"coterie-schedule-{schedule.name}")
        self._runs.append(running)
        running.add_done_callback(self._runs.remove)
        tick.when_lost(lambda: _cancel(running))
        claim.when_lost(tick.lose, look=True)  # Calls `lose` at once if the lease was lost meanwhile.
        return version

    def _decide(self, now: float) -> Wait | Decided:
        view, schedule = self._view, self._schedule
        return decide(
            schedule.timing,
            schedule.policy,
            view.record,
            view.alive.keys(),
            now=now,
            node=self._here.node,
            known_s=self._here.clock.boottime() - self._known_since_s,
            followed=self._followed,
        )

    def _key(self, run: Run) -> str:
        """Return the key that lives for as long as the run does."""
        return f"{self._prefix}alive/{run.tick:.6f}"

    def _journal_of(self, run: Run) -> str:
        return f"{self._here.app}/journal/schedule/{quoted(self._schedule.name)}/{run.tick:.6f}/"

    def _ran_last(self) -> bool:
        record = self._view.record
        return record is not None and bool(record.runs) and record.runs[-1].node == self._here.node

    async def _run(self, run: Run, tick: Tick, claim: LeasedClaim) -> None:
        """Run the function until it succeeds or gives up, and write down how it ended."""
        here = self._here
        journal = Journal(here.store, self._journal_of(run), owner=tick, payload_hook=here.payload_hook)
        try:
            ended, keys = await self._attempts(run, tick, journal)
            CURRENT.set(Call(here.node, CURRENT.get().bindings))
            tick.end()
            await claim.release(partial(self._ended, run, ended, keys))
        except asyncio.CancelledError:
            # The lease was lost, or the node leaves. Other nodes find a run that waits, or has no key.
            if self._hands_over and not tick.reason and not tick.over:
                waiting = msgspec.structs.replace(run, status=TickStatus.WAITING)
                with suppress(TimeoutError):
                    async with asyncio.timeout(_HAND_OVER_S):
                        await claim.release(partial(self._ended, run, waiting, ()))
            raise
        finally:
            tick.end()
            claim.abandon()

    async def _attempts(self, run: Run, tick: Tick, journal: Journal) -> tuple[Run, tuple[str, ...]]:
        """Return how the run has ended, and the keys to delete in the commit that says so."""
        schedule, supervisor = self._schedule, current().bindings[Supervisor]
        policy, tries = RetryPolicy(attempts=schedule.policy.tries), 0
        after: Again | None = None
        deaths = 0 if schedule.starts_runs else run.deaths  # Waiting for a run kills no node.
        while True:
            tries += 1
            execution = Execution(journal, journal.prefix, repeatable=schedule.is_repeatable)
            work = partial(self._call, execution, tick, tries)
            verdict = await supervisor.attempt(
                execution, work, policy, after=after, deaths=deaths, is_final=schedule.is_final
            )
            if not isinstance(verdict, Again):
                return self._ending(msgspec.structs.replace(run, tries=tries), verdict, execution)
            if (error := verdict.error) is not None:
                text = "%r failed; retrying in %.2g s: %s"
                _log.warning(text, schedule.name, verdict.pause_s, _text(error), exc_info=unexpected(error))
            after = verdict
            await asyncio.sleep(verdict.pause_s)

    async def _call(self, execution: Execution, tick: Tick, tries: int) -> None:
        span = resumed_span(None, f"schedule {self._schedule.label}", "internal", {"coterie.attempt": tries})
        metadata = Metadata(span.carrier) if span.carrier else None
        CURRENT.set(msgspec.structs.replace(CURRENT.get(), execution=execution, metadata=metadata))
        with (
            span,
            self._here.operations.begin("run", self._schedule.name, (self._schedule, tick)) as operation,
        ):
            operation.result = await self._schedule.run(tick)

    def _ending(
        self, run: Run, verdict: Done[None] | Failed, execution: Execution
    ) -> tuple[Run, tuple[str, ...]]:
        run = msgspec.structs.replace(run, status=TickStatus.DONE, ended=self._clock.time())
        if isinstance(verdict, Failed):
            is_parked = execution.has_effects and self._schedule.policy.crashed == "again"
            text = "%r failed, and its tick is parked: %s" if is_parked else "%r failed: %s"
            _log.error(text, self._schedule.name, _text(verdict.error), exc_info=unexpected(verdict.error))
            status = TickStatus.PARKED if is_parked else TickStatus.FAILED
            run = msgspec.structs.replace(run, status=status, error=_text(verdict.error)[:_MAX_ERROR])
            if is_parked:
                return run, ()
        keys = execution.pages.journal.keys
        if execution.in_doubt or len(keys) > fitting(self._here.store, reserve=4):
            return msgspec.structs.replace(run, is_stale=True), ()
        return run, tuple(sorted(keys))

    async def _ended(self, run: Run, ended: Run, journal: tuple[str, ...]) -> Commit:
        """Return the commit that puts `ended` in the place of `run`, and deletes its keys."""
        entry = await self._here.store.get(key := self._prefix + "record")
        if entry is None or run not in (record := read_record(entry.value)).runs:  # The schedule was removed.
            return Commit((), (self._key(run),))
        put = Put(key, _encode(replaced(record, run, ended)))
        return Commit((put,), (self._key(run), *journal), (Check(key, entry.version),))


def _text(error: BaseException) -> str:
    return redact(f"{type(error).__name__}: {error}")


def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
