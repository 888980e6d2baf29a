"""Finds the attempts that hang, says where, and keeps them from stopping other work.

1. An attempt *hangs* a minute after its `timeout_s` or, if it has none, after ten minutes without progress.
2. It also does after one minute, if such attempts hold all threads while another function waits for one.
3. The pool then grows by a quarter, and the functions that hold most of it get no further thread.
4. If all threads hang even so, the node leaves its partitions and new runs to the others, if any can work.

One loop looks at all attempts, so an attempt costs no timer.
"""

import asyncio
import logging
import math
import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NoReturn

from ..cluster.membership import MembershipBlock, MemberState
from ..concurrency.background import Background
from ..concurrency.stacks import format_stack, place_of
from ..effects.attempts import HAS_HUNG_THREADS, WatchedAttempt, function_title
from ..effects.stalls import Hang, Stall, StalledWork
from ..errors import CoterieError
from ..kernel.runtime import Block, Runtime
from ..replay.definition import Definitions
from ..runs.admission import obstacles_of
from ..runs.client import Runs
from ..runs.ready_queues import THREADS
from ..runs.search import read_runs
from ..telemetry import Family, gauge

_log = logging.getLogger("coterie.hangs")

_LOOK_S = 2.0
_GRACE_S = 60.0
_WITHOUT_TIMEOUT_S = 600.0
_READ_AGAIN_S = 60.0
"""How often the stack of a hung attempt is read."""
_ASK_ENGINE_S = 10.0
_FRONT = 1000
_RESERVE = 0.25
"""By this share, the pool grows for other work. A function whose hung attempts hold more gets none of it."""
_SPARE_DESCRIPTORS = 8
_IS_UNFIT = "unfit"
"""The key in `Member.announced` of a node whose threads all hang."""


class HangBlock(Block):
    """Watches the attempts of a node."""

    name = "hangs"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.has_only_hung_threads: bool = False
        self._attempts = runtime.attempts
        self._slots = runtime.thread_slots
        self._membership = runtime.block(MembershipBlock)
        self._loop = asyncio.get_running_loop()
        self._background = Background(runtime.ports.entropy.random)
        self._share = int(runtime.config.threads * _RESERVE)
        self._reserve = 0
        self._asked_engine_at = -math.inf
        self._lacks_descriptors = False
        self._announced = False, False, False

    async def run(self) -> None:
        self._background.run("looking for attempts that hang", self._keep_looking)

    async def close(self) -> None:
        await self._background.stop()

    async def _keep_looking(self) -> NoReturn:
        while True:
            await asyncio.sleep(_LOOK_S)
            self._attempts.sweep()
            now = self._loop.time()
            standing = self._standing(now)
            if self._fill_the_pool(standing) and await self._is_other_work_waiting(standing):
                for attempt in standing:
                    attempt.holds_up = bool(attempt.threads.identifiers)
            self._contain([attempt for attempt in standing if attempt.holds_up])
            hung = [attempt for attempt in standing if attempt.holds_up or _is_overdue(attempt, now)]
            self.has_only_hung_threads = self._fill_the_pool(hung)
            await self._show(hung)
            await self._step_back_if_unfit()

    def _standing(self, now: float) -> list[WatchedAttempt]:
        """Return the attempts that have been quiet for a minute, and are not within a declared time."""
        standing = []
        for attempt in self._attempts:
            if not attempt.is_abandoned and attempt.is_excused():
                attempt.quiet_since = now
                attempt.holds_up = False
                if attempt.stall is not None:
                    attempt.show(None)
            elif attempt.threads.are_waiting and not attempt.threads.identifiers:
                attempt.quiet_since = now  # It is held up itself.
            elif now - attempt.quiet_since >= _GRACE_S and now >= (_deadline_of(attempt) or 0):
                standing.append(attempt)
        return standing

    # Containing.

    def _fill_the_pool(self, attempts: Sequence[WatchedAttempt]) -> bool:
        """Return whether these attempts hold all threads, or all that steps and handlers may have."""
        on_threads = [attempt for attempt in attempts if attempt.threads.identifiers]
        return (
            sum(len(attempt.threads.identifiers) for attempt in on_threads) >= self.runtime.threads.size
            or sum(attempt.is_plain for attempt in on_threads) >= self._slots.limit
            or sum(attempt.takes_slot for attempt in on_threads) >= self._slots.for_functions
        )

    async def _is_other_work_waiting(self, standing: Sequence[WatchedAttempt]) -> bool:
        functions = {attempt.name.function for attempt in standing}
        in_the_pool = {attempt.name.function for attempt in self._attempts if attempt.threads.are_waiting}
        if (in_the_pool | (+self._slots.waiting).keys()) - functions:
            return True
        runs = self.runtime.bindings.get(Runs)
        if runs is None or self._loop.time() < self._asked_engine_at + _ASK_ENGINE_S or self._slots.for_tasks:
            return False
        self._asked_engine_at = self._loop.time()
        with suppress(CoterieError):
            return bool(await _tasks_that_wait_for_threads(runs) - functions)
        return False

    def _contain(self, holding_up: Sequence[WatchedAttempt]) -> None:
        by_function = Counter(attempt.name.function for attempt in holding_up)
        self._attempts.barred = frozenset(
            function for function, count in by_function.items() if count > self._share
        )
        threads = self.runtime.threads
        wanted = min(max(1, self._share), len(holding_up))
        threads.resize(min(0, wanted - self._reserve))
        for _ in range(self._reserve, wanted):
            threads.resize(1)
            threads.on_slot_free()
        self._reserve = wanted

    async def _step_back_if_unfit(self) -> None:
        runtime = self.runtime
        if not getattr(self._loop, "virtual_time", False):
            self._lacks_descriptors = not _has_spare_descriptors()
        steps_back = self.has_only_hung_threads and any(
            each.id != runtime.id and each.state is MemberState.SERVING and _IS_UNFIT not in each.announced
            for each in self._membership.members
        )
        runtime.set_unfit(is_unfit=steps_back or self._lacks_descriptors)
        has_hung_threads = self.has_only_hung_threads or bool(self._attempts.barred)
        if (state := (self.has_only_hung_threads, has_hung_threads, steps_back)) != self._announced:
            if steps_back:
                _log.warning(
                    "all threads hang, so this node leaves its partitions and new runs to the others"
                )
            flags = {_IS_UNFIT: self.has_only_hung_threads, HAS_HUNG_THREADS: has_hung_threads}
            announced = runtime.announced | {name: True for name, is_set in flags.items() if is_set}
            with suppress(CoterieError):
                await self._membership.membership.update(
                    announced=announced, units=() if steps_back else runtime.units
                )
                self._announced = state

    def not_ready(self) -> Iterable[str]:
        if self._lacks_descriptors:
            yield "it has no file descriptors left, so it claims no runs: find the leak, or raise `ulimit -n`"

    # Showing.

    async def _show(self, hung: Sequence[WatchedAttempt]) -> None:
        logged = {attempt.name.function for attempt in hung if attempt.stall is not None}
        for attempt in hung:
            now = self.runtime.ports.clock.time()
            if attempt.stall is not None and not self._is_outdated(attempt, attempt.stall, now):
                continue
            stall = await self._stall_of(attempt, now)
            await asyncio.sleep(0)  # There may be thousands.
            if attempt not in self._attempts:
                continue
            attempt.show(stall)
            if attempt.name.function not in logged:
                logged.add(attempt.name.function)
                text = "%s has not returned for %.0f s, in %s; %s"
                name = attempt.name
                _log.warning(text, name.function, now - stall.since, name.work, stall.error)

    def _is_outdated(self, attempt: WatchedAttempt, stall: Stall, now: float) -> bool:
        state = _is_overdue(attempt, self._loop.time()), attempt.holds_up, attempt.needs_restart
        hang = stall.hang
        is_same = hang is not None and (hang.is_overdue, hang.holds_up, hang.needs_restart) == state
        return not is_same or now - stall.updated >= _READ_AGAIN_S

    async def _stall_of(self, attempt: WatchedAttempt, now: float) -> Stall:
        stack = await attempt.read_stack()
        hang = Hang(
            node=self.runtime.name,
            stack=format_stack(stack),
            needs_restart=attempt.needs_restart,
            is_overdue=_is_overdue(attempt, self._loop.time()),
            holds_up=attempt.holds_up,
        )
        quiet_s = self._loop.time() - attempt.quiet_since
        since = now - quiet_s if attempt.stall is None else attempt.stall.since
        detail = f"it is at {place_of(stack)}, on the node {self.runtime.name}"
        return Stall(f"{attempt.name.function} to return", since, detail, now, hang)

    def _stalled(self) -> Iterable[StalledWork]:
        by_function = defaultdict[str, list[tuple[WatchedAttempt, Stall]]](list)
        for attempt in self._attempts:
            if attempt.stall is not None:
                by_function[attempt.name.function].append((attempt, attempt.stall))
        for (oldest, stall), *others in by_function.values():
            yield StalledWork(oldest.name.work, stall, oldest.name.command, len(others))

    def collect(self) -> Iterable[Family]:
        now = self._loop.time()
        oldest = min((attempt.began for attempt in self._attempts), default=now)
        yield gauge("coterie_oldest_attempt_seconds", "The age of this node's oldest attempt.", now - oldest)


def _deadline_of(attempt: WatchedAttempt) -> float | None:
    other = attempt.other_process
    if other is not None and other.limit_s != math.inf:
        return attempt.quiet_since + other.limit_s
    return attempt.deadline


def _is_overdue(attempt: WatchedAttempt, now: float) -> bool:
    deadline = _deadline_of(attempt)
    return now >= (attempt.quiet_since + _WITHOUT_TIMEOUT_S if deadline is None else deadline + _GRACE_S)


async def _tasks_that_wait_for_threads(runs: Runs) -> set[str]:
    """Return the plain tasks with queued runs that no limit holds back, as `AttemptName.function`."""
    definitions = runs.runtime.bindings[Definitions]
    fronts = await runs.storage.fronts(_FRONT)
    oldest = list((await read_runs(runs, [front.oldest.path for front in fronts])).values())
    obstacles = await obstacles_of(runs, oldest)
    return {
        function_title(run.name, is_task=True)
        for run in oldest
        if run.workflow in definitions and definitions[run.workflow].pool == THREADS
        if run.path not in obstacles and not runs.controls.current.is_paused(run.routing.queue)
    }


def _has_spare_descriptors() -> bool:
    opened: list[int] = []
    try:
        for _ in range(_SPARE_DESCRIPTORS // 2):
            opened += os.pipe()
    except OSError:
        return False
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return True
