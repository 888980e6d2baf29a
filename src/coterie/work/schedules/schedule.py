"""`@app.every` and `@app.cron`: functions that run once for each tick in the whole cluster.

`machine.decide` says what happens to a tick; this module reads and writes the record of a schedule,
and runs the function.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from datetime import datetime
from functools import partial
from typing import Any

import msgspec

from ...errors import Conflict, CoterieError, InvalidArgument, InvalidConfiguration, LeaseLost, Unavailable
from ...kernel import Startable, follow
from ...kernel.clock import ClusterClock
from ...kernel.commits import erase
from ...kernel.executions import Again, Execution, Failed, Journal, RetryPolicy, Supervisor, is_outage
from ...kernel.names import quoted
from ...kernel.node_lease import NodeLease
from ...kernel.sessions.session import Sessions
from ...kernel.table import Table
from ...kernel.telemetry.logs import redact, unexpected
from ...kernel.telemetry.tracing import Span, entered
from ...ports.annotations import signature_of
from ...ports.background import Background, cancel_and_wait, wait_at_most
from ...ports.context import CURRENT, Call, current
from ...ports.store import ABSENT, Batch, Check, Commit, Put
from ...state.coordination.coordination import Coordination, bound
from ...state.coordination.lease import Lease
from ...state.coordination.names import checked_name
from .cron import Schedule, due
from .machine import (
    Decided,
    JobPolicy,
    Run,
    RunStatus,
    ScheduleRecord,
    ScheduleView,
    Wait,
    decide,
    finished,
    read_record,
)

__all__ = ["Job", "JobRunner", "Tick"]

_log = logging.getLogger("coterie.coordination")
_encode = msgspec.msgpack.Encoder().encode

_MAX_SLEEP_S = 60.0
"""The wall clock may be set at any time, so a node looks at it at least this often."""
_MAX_BACKFILLED = 10_000
_AT_ONCE = 100
"""How many runs `backfill` starts at the same time."""
_STAGGER_S = 0.2
"""Nodes that did not run the last tick wait for up to this time, so that not all of them write at once."""


class Tick(Lease):
    """The lease of a run of a scheduled function: `put(..., fence=tick)` fails once another node runs it."""

    def __init__(
        self, name: str, node_lease: NodeLease, key: str, token: int, *, fence: str | None, run: Run
    ) -> None:
        super().__init__(name, node_lease, key, token, fence=fence)
        self.due: float = run.tick
        """When the tick was due, in seconds since 1970."""
        self.attempt: int = run.attempt
        """Greater than 1 if a node has died while it ran this tick."""


class Job:
    """A function or a workflow with a schedule, from `app.every` or `app.cron`. Calling it runs the function.

    Of a workflow, each tick starts a run whose id is the time of the tick, and waits for its result. So there
    is one run for each tick, whichever node dies.
    """

    def __init__(
        self, name: str, function: Callable[..., Awaitable[object]], schedule: Schedule, policy: JobPolicy
    ) -> None:
        self.name: str = checked_name("a scheduled function", name)
        self.function: Callable[..., Awaitable[object]] = function
        self.schedule: Schedule = schedule
        self.policy: JobPolicy = policy
        parameters = len(signature_of(function).parameters)
        if parameters > 1:
            raise InvalidConfiguration(
                f"{name} is run on a schedule, so it takes no parameters, or one: the tick; not {parameters}"
            )
        self._takes_tick = parameters == 1
        workflow: object = function
        self._start = workflow.on_schedule(name) if isinstance(workflow, Startable) else None

    def __repr__(self) -> str:
        return f"Job({self.name!r}, {self.schedule})"

    async def __call__(self, *args: Any) -> object:
        return await self.function(*args)

    async def run(self, tick: Tick) -> object:
        """Run the function for a tick."""
        if self._start is not None:
            return await (await self._start(tick.due)).result()
        return await (self.function(tick) if self._takes_tick else self.function())

    @property
    def is_repeatable(self) -> bool:
        """Whether a tick needs no journal. The run of a workflow has its own."""
        return self.policy.repeatable or self._start is not None

    def is_final(self, error: BaseException) -> bool:
        """Return whether no further try can end otherwise: a run of a workflow has ended with `error`."""
        return self._start is not None and not is_outage(error)

    async def history(self) -> list[Run]:
        """Return how the latest ticks ended, the newest last."""
        row = await self._table().get("record")
        return [] if row is None else list(row.value.runs)

    async def pause(self) -> None:
        """Begin no further tick, on any node, until `resume`. Runs under way continue."""
        await self._pause(paused=True)

    async def resume(self) -> None:
        """Go on with the next tick. Those that were due meanwhile are over; of workflows, see `backfill`."""
        await self._pause(paused=False)

    async def trigger(self) -> None:
        """Have a node begin one extra run now, even while the schedule is paused. Does not wait for it.

        Raises `Conflict` if a run is under way, unless the policy allows overlaps.
        """

        def request(record: ScheduleRecord, now: float) -> ScheduleRecord:
            if self.policy.overlap != "allow" and any(run.status is RunStatus.RUNNING for run in record.runs):
                raise Conflict(f"{self.name!r} is running now", hint="try again when that run has ended")
            return msgspec.structs.replace(record, requested=round(now, 6))  # As exact as the key of a run.

        await self._change(request)

    async def _pause(self, *, paused: bool) -> None:
        def switch(record: ScheduleRecord, now: float) -> ScheduleRecord:
            if record.paused == paused:
                return record
            return msgspec.structs.replace(record, paused=paused, tick=max(record.tick, now))

        await self._change(switch)

    async def _change(self, change: Callable[[ScheduleRecord, float], ScheduleRecord]) -> None:
        now = await current().bindings[ClusterClock].after(0)
        await self._table().update(
            "record", lambda record: change(record or ScheduleRecord(tick=now), now), bound().entropy
        )

    def _table(self) -> Table[ScheduleRecord]:
        return Table(bound().store, self.prefix(bound()), ScheduleRecord, "a schedule")

    async def backfill(self, since: datetime, until: datetime) -> int:
        """Start the runs of a workflow for the ticks from `since` to before `until` that have none.

        Returns how many ticks there are. Runs that ended more than a week ago are forgotten, so they start
        again. Raises `InvalidArgument` for a function that is no workflow, times without a time zone or in
        the future, and more than 10,000 ticks.
        """
        start = self._start
        if start is None:
            raise InvalidArgument(
                f"{self.name!r} runs a function, and only the runs of a workflow can be started later",
                hint="declare the function with @app.workflow, too",
            )
        now = bound().clock.time()
        if since.tzinfo is None or until.tzinfo is None or until.timestamp() > now:
            raise InvalidArgument(f"from {since} to {until} is no past time with a time zone")
        first, last = since.timestamp() - 1e-6, until.timestamp() - 1e-6
        ticks, cut = due(self.schedule, first, last, most=_MAX_BACKFILLED)
        if cut:
            raise InvalidArgument(
                f"{self.name!r} has more than {_MAX_BACKFILLED:,} ticks from {since} to {until}",
                hint="do it in parts",
            )
        for part in range(0, len(ticks), _AT_ONCE):
            await asyncio.gather(*map(start, ticks[part : part + _AT_ONCE]))
        return len(ticks)

    def prefix(self, here: Coordination) -> str:
        """Return what the keys of this job begin with."""
        return f"{here.app}/schedule/{quoted(self.name)}/"


class JobRunner:
    """Competes with the other nodes for each tick of one job, and runs the job for those that it wins."""

    def __init__(
        self, job: Job, here: Coordination, clock: ClusterClock, *, longest_sleep_s: float = _MAX_SLEEP_S
    ) -> None:
        self._job = job
        self._here = here
        self._clock = clock
        self._prefix = job.prefix(here)
        self._longest_sleep_s = longest_sleep_s
        self._view = ScheduleView()
        self._known_at = 0.0
        self._known_since_s = 0.0
        self._followed = False
        self._changed = asyncio.Event()
        self._runs: list[asyncio.Task[None]] = []

    async def run(self) -> None:
        """Decide tick after tick, forever. When it is cancelled, it cancels the runs under way."""
        background = Background(self._here.entropy.random)
        background.run(f"the view of the schedule {self._job.name!r}", self._follow)
        try:
            await self._changed.wait()
            while True:
                self._changed.clear()
                try:
                    await self._step()
                except (Conflict, LeaseLost):  # Another node was first; the watch brings its record.
                    await wait_at_most(self._changed, 1.0)
                except CoterieError as error:
                    _log.warning("the schedule of %r waits for the store: %s", self._job.name, error)
                    await wait_at_most(self._changed, 1.0)
        finally:
            await background.stop()
            await cancel_and_wait(tuple(self._runs))

    async def _follow(self) -> None:
        def apply(batch: Batch) -> None:
            self._view.apply(batch, self._prefix)
            self._note_decision(followed=not batch.snapshot)
            self._changed.set()

        await follow(self._here.store, self._prefix, apply)

    def _note_decision(self, *, followed: bool) -> None:
        """Remember since when this node knows the last decision, by a clock that nobody sets."""
        record = self._view.record
        if record is not None and record.at != self._known_at:
            self._known_at, self._followed = record.at, followed
            self._known_since_s = self._here.clock.boottime()

    async def _step(self) -> None:
        """Wait for the next tick, or decide one that is due."""
        here, view = self._here, self._view
        now = await self._clock.after(0)  # The later median: a clock that is behind must not repeat ticks.
        action = self._decide(now)
        if isinstance(action, Wait):
            wait_s = min(max(action.until - now, 0.001), self._longest_sleep_s)
            await wait_at_most(self._changed, wait_s)
            return
        if not self._ran_last():
            await wait_at_most(self._changed, _STAGGER_S * here.entropy.random())
            if self._changed.is_set():
                return
            action = self._decide(now := await self._clock.after(0))
            if isinstance(action, Wait):
                return
        record = msgspec.structs.replace(action.record, at=now, node=here.node)
        check = Check(self._prefix + "record", view.version)
        put = Put(self._prefix + "record", _encode(record))
        if action.run is None:
            dead = () if action.dead is None else (Check(self._key(action.dead), ABSENT),)
            view.version = await here.store.commit(Commit((put,), (), (check, *dead)))
        else:
            view.version = await self._begin(action.run, put, check)
        view.record = record
        self._note_decision(followed=True)

    async def _begin(self, run: Run, record: Put, unchanged: Check) -> int:
        """Write the record together with a key for `run`, and start the function; return the version."""
        node_lease = await self._here.queues.node_leases.current()
        key = self._key(run)
        commit = Commit((record, Put(key, b"", node_lease.id)), (), (unchanged, Check(key, ABSENT)))
        version = await node_lease.commit(key, commit)
        self._view.alive[run.tick] = version
        # Runs that may overlap do not end each other's right to write.
        fence = f"{self._prefix}run" if self._job.policy.overlap != "allow" else None
        tick = Tick(self._job.name, node_lease, key, version, fence=fence, run=run)
        running = asyncio.create_task(self._run(run, tick), name=f"coterie-schedule-{self._job.name}")
        self._runs.append(running)
        running.add_done_callback(self._runs.remove)
        tick.when_lost(lambda: _cancel(running))
        node_lease.attach(key, tick.lose, version)  # Calls `lose` at once if the lease was lost meanwhile.
        return version

    def _decide(self, now: float) -> Wait | Decided:
        view, job = self._view, self._job
        return decide(
            job.schedule,
            job.policy,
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

    def _ran_last(self) -> bool:
        record = self._view.record
        return record is not None and bool(record.runs) and record.runs[-1].node == self._here.node

    def _span(self, attempt: int) -> Span | None:
        """Start a trace for one attempt, if it is sampled."""
        tracer, name = self._here.operations.tracer, f"job {self._job.name}"
        return (
            tracer.start(name, "internal", {"coterie.attempt": attempt})
            if tracer and tracer.samples(name)
            else None
        )

    async def _run(self, run: Run, tick: Tick) -> None:
        """Run the function until it succeeds or gives up, and write down how it ended."""
        here, job = self._here, self._job
        prefix = f"{here.app}/journal/schedule/{quoted(job.name)}/{tick.due:.6f}/"
        journal = Journal(here.store, prefix, owner=tick, payloads=here.results)
        if (sessions := CURRENT.get().bindings.get(Sessions)) is not None:
            CURRENT.set(msgspec.structs.replace(CURRENT.get(), session=sessions.start()))
        policy, after, tries = RetryPolicy(attempts=job.policy.tries), None, 0
        try:
            while True:
                tries += 1
                execution = Execution(journal, prefix, repeatable=job.is_repeatable)
                verdict = (
                    await current()
                    .bindings[Supervisor]
                    .attempt(
                        execution,
                        partial(self._call, execution, tick, tries),
                        policy,
                        after=after,
                        deaths=run.attempt - 1,
                        is_final=job.is_final,
                    )
                )
                if not isinstance(verdict, Again):
                    break
                if (error := verdict.error) is not None:
                    text = "%r failed; retrying in %.2g s: %s"
                    _log.warning(text, job.name, verdict.pause_s, _text(error), exc_info=unexpected(error))
                CURRENT.get().span, after = None, verdict
                await asyncio.sleep(verdict.pause_s)
        except asyncio.CancelledError:
            # The lease was lost, or the node leaves. Other nodes find a run without its key.
            if not tick.reason:
                tick.node_lease.delete(tick.key)
            tick.end()
            raise
        failure = _text(verdict.error) if isinstance(verdict, Failed) else ""
        if isinstance(verdict, Failed):
            _log.error("%r failed: %s", job.name, failure, exc_info=unexpected(verdict.error))
        CURRENT.set(Call(here.node, CURRENT.get().bindings))
        tick.node_lease.detach(tick.key)
        tick.end()
        stale = () if failure and execution.has_effects else tuple(sorted(journal.keys))
        while not await self._finish(run, tick, failure, tries, stale):  # noqa: ASYNC110 - it tries again
            await asyncio.sleep(0.05 + 0.2 * here.entropy.random())

    async def _call(self, execution: Execution, tick: Tick, tries: int) -> None:
        span = self._span(tries)  # It stays the current one, so that a failure is logged with its id.
        CURRENT.set(msgspec.structs.replace(CURRENT.get(), execution=execution, span=span))
        with (
            entered(span),
            self._here.operations.begin("run", self._job.name, (self._job, tick)) as operation,
        ):
            operation.result = await self._job.run(tick)

    async def _finish(self, run: Run, tick: Tick, failure: str, tries: int, journal: tuple[str, ...]) -> bool:
        """Write down how a run ended, unless another node has taken it over; return False to try again."""
        here, key = self._here, self._prefix + "record"
        try:
            entry = await here.store.get(key)
            record = None if entry is None else read_record(entry.value)
            ended = (
                None if record is None else finished(record, run, self._clock.time(), failure or None, tries)
            )
            if entry is not None and ended is not None:
                put, check = Put(key, _encode(ended)), Check(key, entry.version)
                room = here.store.guarantees.max_commit_keys - 3
                await here.store.commit(Commit((put,), (tick.key, *journal[:room]), (check,)))
                await erase(here.store, journal[room:])
        except (Conflict, Unavailable):
            return tick.node_lease.ended
        return True


def _text(error: BaseException) -> str:
    return redact(f"{type(error).__name__}: {error}")


def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
