"""Causal maps: an operation runs on a replica that has all that its session depends on.

All causal maps share one log, whose records and tails are in causal order. So each replica is causally
consistent by itself, and only a session that moves between replicas has to wait.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec

from coterie.errors import NotHereYet
from coterie._core.kernel import Runtime
from .session import Dependency, Session, Sessions, open_session
from coterie._core.ports.background import backoff_s
from coterie._core.ports.context import Call, current
from .access import Access, Source
from .frontier import Frontier
from .local import LocalReplica, Row
from .messenger import TIMEOUT_S, Contact, Messenger
from .outbox import Outbox
from .spec import MapSpec

__all__ = ["CausalAccess"]

T = TypeVar("T")

_RETRY_AFTER_S = 0.01
"""Lets a client's retry policy try another node, which may have the changes."""
_FIRST = "read"
"""With this question an operation chooses its replica. The questions after it are never refused."""


class _InSession(NamedTuple):
    """A question, with what its session depends on. If that is `required`, a replica without it refuses."""

    needed: list[Dependency]
    required: bool
    question: str
    body: msgspec.Raw


class CausalAccess(Access):
    """The binding of the causal maps. A mere caller has no `frontier`."""

    def __init__(
        self,
        runtime: Runtime,
        messenger: Messenger,
        local: LocalReplica | None,
        outboxes: Mapping[str, Outbox],
        frontier: Frontier | None,
    ) -> None:
        super().__init__(runtime, _SessionMessenger(runtime, messenger), local, outboxes)
        self._frontier, self._counters = frontier, messenger.counters
        if frontier is not None:
            messenger.serve("session", _InSession, partial(_answer, frontier, messenger))
            runtime.bindings[Sessions].confirm = partial(self._confirm, frontier)

    async def watch(self, mapping: MapSpec[Any], prefix: str) -> AsyncGenerator[Row | None, None]:
        async with aclosing(super().watch(mapping, prefix)) as rows:
            async for row in rows:
                if self._frontier is not None:
                    await self._frontier.compact()
                    _session().advance(self._frontier.dots())
                yield row

    async def _run(self, mapping: MapSpec[Any], work: Callable[[Source], Awaitable[T]], *, reads: bool) -> T:
        """Run `work` once a replica has caught up with the session."""
        session, frontier, run = _session(), self._frontier, partial(super()._run, mapping, work, reads=reads)
        needed, until = list(session.dependencies), self._until(session, current().deadline)
        if frontier is None:
            return await self._elsewhere(run, until, stale=reads and session.stale)
        reached = frontier.has(needed) or await frontier.wait(needed, until)
        if not reached:
            self._give_up(frontier.behind(), stale=reads and session.stale)
        await frontier.compact()
        try:
            return await run()
        finally:  # A failed update has read the value, and may even have changed it.
            session.advance(frontier.dots(), needed if reached else ())

    def _until(self, session: Session, deadline: float | None) -> float:
        """Return when to stop waiting for changes. The caller should learn the reason before its deadline."""
        now = self._time()
        return now + (session.wait_s if deadline is None else min(session.wait_s, 0.9 * (deadline - now)))

    async def _confirm(self, frontier: Frontier, here: Call) -> None:
        """Replace the unverified dependencies of a call by some that exist, or else let it wait no more."""
        session: Session = here.session
        claimed = [each for each in session.dependencies if not each.verified]
        if await frontier.wait(claimed, self._until(session, here.deadline)):
            await frontier.compact()
            session.advance([each._replace(verified=False) for each in frontier.dots()], claimed)
        else:
            here.session = copy.copy(session)  # It shares the dependencies with the caller's.
            here.session.wait_s = 0.0

    async def _elsewhere(self, work: Callable[[], Awaitable[T]], until: float, *, stale: bool) -> T:
        """Repeat `work` while all replicas refuse it. They do not wait, because the next one may be ahead."""
        failures = 0
        while True:
            try:
                async with open_session(None, 0, stale=False):
                    return await work()
            except NotHereYet as error:
                if self._time() >= until:
                    self._give_up(error, stale=stale)
                    return await work()
            await asyncio.sleep(min(backoff_s(failures, first_s=0.005, longest_s=0.2), until - self._time()))
            failures += 1

    def _give_up(self, error: NotHereYet, *, stale: bool) -> None:
        if not stale:
            self._counters.sessions_refused += 1
            error.retry_after_s = _RETRY_AFTER_S
            raise error
        self._counters.stale_reads += 1


class _SessionMessenger(Messenger):
    """Asks each question within the session of the running code."""

    def __init__(self, runtime: Runtime, plain: Messenger) -> None:
        super().__init__(runtime)
        self.counters, self.channels, self.clock = plain.counters, plain.channels, plain.clock

    async def ask(
        self, node: Contact, question: str, body: object, tp: type[T], timeout_s: float = TIMEOUT_S
    ) -> T:
        session = _session()
        needed = sorted(session.dependencies)
        required = question == _FIRST and not session.stale
        reply, dots, reached = await super().ask(
            node,
            "session",
            (needed, required, question, body),
            tuple[msgspec.Raw, list[Dependency], bool],
            timeout_s,
        )
        session.advance(dots, needed if reached else ())
        return msgspec.msgpack.decode(reply, type=tp)


async def _answer(frontier: Frontier, messenger: Messenger, request: _InSession) -> object:
    """Answer the question of a `_SessionMessenger`."""
    needed, required, question, body = request
    if not (reached := frontier.has(needed)) and required:
        raise frontier.behind()
    await frontier.compact()
    return await messenger.answer(question, body), frontier.dots(), reached


def _session() -> Session:
    return current().session or Session()
