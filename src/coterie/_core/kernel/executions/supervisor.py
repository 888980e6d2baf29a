"""`Supervisor`: one policy for failure, whichever block runs the code.

    it meets an outage        again, without limit: that does not count as an attempt
    it raises anything else   again, until its attempts are used up
    it diverges               no further attempt
    its node dies             again; after two deaths alone, and after five no more
    it holds the GIL          as if its node had died; after the second time no more

Attempts and pauses are stored with the execution, so a restart does not reset them. What gives up keeps its
journal: the block parks it, and it continues where it was when somebody resumes it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext
from typing import Generic, Protocol, TypeVar

import msgspec

from ...errors import Conflict, CoterieError, Diverged, LeaseLost, Parked, Unavailable
from ...ports import Clock, Entropy, Store
from ...ports.background import backoff_s
from ..retention import Retention
from .execution import Execution, never
from .outages import is_cancelled, is_outage, outage_pause_s, patiently
from .pages import Tries

__all__ = ["SUSPECT", "Again", "Done", "Failed", "RetryPolicy", "Supervisor"]

T = TypeVar("T")

SUSPECT = 2
"""After this many deaths, an execution runs apart from the other suspects."""
_KILLS_ITS_NODE = (
    "code that crashes, blocks the event loop or holds the GIL belongs in a task with process=True"
)
_MAX_DEATHS = 5
_ALONE_S = 60.0
"""How long a suspect keeps the others waiting. It doubles with each further death."""
_TRIES_S = 7 * 86400.0
"""For how long a count is kept after its last change, in case its work vanishes without a word."""
_TICK_S = 0.002
"""A timer may fire this much before its time."""


class RetryPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """How often failing code is tried, and the pauses in between. The default takes about a minute."""

    attempts: float = 10
    base_s: float = 0.25
    longest_s: float = 20.0

    def pause_s(self, failures: int) -> float:
        """Return the longest pause after this many failures. The shortest is half as long."""
        return backoff_s(failures - 1, first_s=self.base_s, longest_s=self.longest_s)


class Done(msgspec.Struct, Generic[T], frozen=True):
    """The code has returned `value`."""

    value: T


class Again(msgspec.Struct, frozen=True):
    """Make another attempt after `pause_s`. There is no `error` if an earlier pause is not over yet."""

    pause_s: float
    tries: Tries
    error: BaseException | None = None


class Failed(msgspec.Struct, frozen=True):
    """Make no further attempt. `tries` says what has led to that; the stored count begins anew."""

    tries: Tries
    error: BaseException


class StallWatcher(Protocol):
    """Notices whether the GIL is held for longer than a lease, which looks like a death to other nodes."""

    @property
    def address(self) -> str:
        """Where other nodes can ask this one."""
        ...

    def watching(self, execution: str) -> AbstractContextManager[None]:
        """Look out for that during an attempt at the execution with this prefix."""
        ...

    async def has_stalled(self, address: str, execution: str) -> bool:
        """Return whether the node at `address` has noticed it. If that is silent, wait for it a while."""
        ...


class Supervisor:
    """Makes the attempts at the executions of one node."""

    def __init__(self, store: Store, clock: Clock, entropy: Entropy) -> None:
        self.witness: StallWatcher | None = None
        self._retention = Retention(store, _TRIES_S)
        self._clock = clock
        self._random = entropy.random
        self._alone = asyncio.Lock()

    async def attempt(
        self,
        execution: Execution,
        work: Callable[[], Awaitable[T]],
        policy: RetryPolicy,
        *,
        after: Again | None = None,
        deaths: int = 0,
        timeout_s: float | None = None,
        is_final: Callable[[BaseException], bool] = never,
    ) -> Done[T] | Again | Failed:
        """Run `work` once, and say what follows. Raises only if somebody asks the task or the process to end.

        `timeout_s` is the limit that `work` sets itself. `admit` and `judge` explain the other parameters.
        """
        async with self.admit(execution, policy, after=after, deaths=deaths) as verdict:
            if verdict is not None:
                return verdict
            deadline = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
            try:
                return Done(await execution.run(work, is_final))
            except BaseException as error:  # noqa: BLE001 - even `sys.exit()`, which would kill node after node
                return await self.judge(
                    execution, error, policy, after=after, deadline=deadline, is_final=is_final
                )

    def admit(
        self, execution: Execution, policy: RetryPolicy, *, after: Again | None = None, deaths: int = 0
    ) -> AbstractAsyncContextManager[Again | Failed | None]:
        """Yield None if the code may run within the `async with`, and else why not.

        `after` is how the last attempt on this node has ended. `deaths` is at least 1 if a node may have died
        in the execution; if the block knows of more, it says so.
        """
        if execution.is_loaded and not execution.pages.tries.due and not deaths:
            return nullcontext()
        return self._admit(execution, policy, after, deaths)

    @asynccontextmanager
    async def _admit(
        self, execution: Execution, policy: RetryPolicy, after: Again | None, deaths: int
    ) -> AsyncGenerator[Again | Failed | None, None]:
        try:
            await patiently(execution.load, self._random)
        except Diverged as unreadable:
            yield Failed(Tries(1), unreadable)
            return
        tries = execution.pages.tries
        left_s = min(tries.due - self._clock.time(), policy.longest_s)
        if after is None and left_s > _TICK_S:
            yield Again(left_s, tries)
        elif not deaths or (after is not None and after.error is not None):
            yield None
        elif why := await self._why_not(execution, deaths := max(tries.deaths + 1, min(deaths, SUSPECT))):
            await self._store(execution, Tries())
            yield Failed(msgspec.structs.replace(tries, deaths=deaths), Parked(why, hint=_KILLS_ITS_NODE))
        else:
            witness, prefix = self.witness, execution.pages.prefix
            tries = msgspec.structs.replace(tries, deaths=deaths, address=witness.address if witness else "")
            async with self._apart(deaths):
                await self._store(execution, tries)  # The death is counted first: the code may be its cause.
                await patiently(execution.reload, self._random)
                with witness.watching(prefix) if witness else nullcontext():
                    yield None

    async def _why_not(self, execution: Execution, deaths: int) -> str:
        """Return why code in which this many nodes have died must not run again; empty if it may."""
        address, prefix = execution.pages.tries.address, execution.pages.prefix
        if address and self.witness is not None and await self.witness.has_stalled(address, prefix):
            return "it has held the GIL for longer than a lease, which blocks its node"
        if deaths >= _MAX_DEATHS:
            return f"{deaths} nodes in a row have died or were blocked while they ran it"
        return ""

    @asynccontextmanager
    async def _apart(self, deaths: int) -> AsyncGenerator[None, None]:
        """Let one suspect run at a time, so that the next death counts only against the guilty one."""
        if deaths < SUSPECT:
            yield
            return
        await self._alone.acquire()
        holding = [self._alone]

        def release() -> None:
            if holding:
                holding.pop().release()

        timer = asyncio.get_running_loop().call_later(_ALONE_S * 2 ** (deaths - SUSPECT), release)
        try:
            yield
        finally:
            timer.cancel()
            release()

    async def judge(
        self,
        execution: Execution,
        error: BaseException,
        policy: RetryPolicy,
        *,
        after: Again | None = None,
        deadline: float | None = None,
        is_final: Callable[[BaseException], bool] = never,
    ) -> Again | Failed:
        """Count an attempt that has raised `error`, and say what follows.

        It waits out an outage of the Store.
        An attempt that has reached its `deadline`, a time of the loop's clock, has failed whatever it was
        waiting for. An error that `is_final` is an answer, which no further attempt would change.
        """
        raised, error = error, execution.cause_of(error)
        if is_cancelled() or isinstance(raised, KeyboardInterrupt | GeneratorExit):
            raise raised
        stored = execution.pages.tries
        is_late = deadline is not None and asyncio.get_running_loop().time() >= deadline - _TICK_S
        if is_final(error):
            if execution.in_doubt:
                await self._store(execution, Tries())
            return Failed(Tries(stored.failures + 1), error)
        if is_outage(error) and not is_late:
            outages = 1 + max(stored.outages, 0 if after is None else after.tries.outages)
            tries, pause_s = Tries(stored.failures, outages=outages), outage_pause_s(outages)
        else:
            tries, pause_s = Tries(stored.failures + 1), policy.pause_s(stored.failures + 1)
        if not tries.outages and (isinstance(error, Diverged) or tries.failures >= policy.attempts):
            await self._end_attempt(execution, Tries())
            return Failed(tries, error)
        pause_s *= 0.5 + 0.5 * self._random()
        pause_s += (error.retry_after_s or 0.0) if isinstance(error, CoterieError) else 0.0
        tries = msgspec.structs.replace(tries, due=self._clock.time() + pause_s)
        if execution.has_written or not tries.outages or stored.deaths:  # Otherwise waiting costs no commit.
            await self._end_attempt(execution, tries)
        return Again(pause_s, tries, error)

    async def fence(self, execution: Execution) -> None:
        """End an attempt that was cancelled, so that the Store refuses its commits that are under way."""
        await self._store(execution, Tries())

    async def postpone(self, execution: Execution, again: Again) -> None:
        """Make sure that the Store has the count of `again`, because any node may make the next attempt."""
        if execution.pages.tries != again.tries:
            await self._store(execution, again.tries)

    async def _end_attempt(self, execution: Execution, tries: Tries) -> None:
        if await self._store(execution, tries):
            await execution.trim()

    async def _store(self, execution: Execution, tries: Tries) -> bool:
        """Store `tries`. Return False if the owner has changed, which ends the attempt as well."""

        async def count() -> None:
            try:
                await execution.pages.count(tries, await self._retention.lease())
            except LeaseLost as error:
                self._retention.forget()
                raise Unavailable(error.message) from error

        try:
            await patiently(count, self._random)
        except Conflict:
            return False
        return True
