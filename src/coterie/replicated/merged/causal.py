"""Causal maps: an operation runs on a replica that has all that its tokens depend on.

All causal maps share one log, whose records and tails are in causal order. So each replica is causally
consistent by itself, and only a token that moves between replicas has to wait.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec

from coterie._core.concurrency.background import backoff_s
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import current
from coterie.errors import NotHereYet

from ..crdt import Dot
from .access import MergedBinding, Source
from .frontier import Frontier
from .local import LocalReplica, Row
from .messenger import Contact, Messenger
from .outbox import ReplicaOutbox
from .remote import RemoteReplica
from .spec import MapSpec
from .tokens import Dependencies

__all__ = ["CausalAccess"]

T = TypeVar("T")

_RETRY_AFTER_S = 0.01
"""Lets a client's retry policy try another node, which may have the changes."""
_FIRST = "read"
"""With this request an operation chooses its replica. The requests after it are never refused."""


class _CausalRequest(NamedTuple):
    """A request and the dots that it needs. If those are `required`, a replica without them refuses."""

    needed: list[Dot]
    required: bool
    question: str
    body: msgspec.Raw


class CausalAccess(MergedBinding):
    """The binding of the causal maps. Each operation uses a copy from `after`. A caller has no `frontier`."""

    _needs: Dependencies

    def __init__(
        self,
        runtime: Runtime,
        messenger: Messenger,
        local: LocalReplica | None,
        outboxes: Mapping[str, ReplicaOutbox],
        frontier: Frontier | None,
    ) -> None:
        super().__init__(runtime, messenger, local, outboxes)
        self._frontier, self._is_required = frontier, True
        if frontier is not None:
            messenger.serve("causal", _CausalRequest, partial(_answer, frontier, messenger))

    def after(self, needs: Dependencies) -> MergedBinding:
        operation = copy.copy(self)
        operation._needs = needs  # noqa: SLF001 - it is of this class
        return operation

    async def watch(self, mapping: MapSpec[Any], prefix: str) -> AsyncGenerator[Row | None, None]:
        async with aclosing(super().watch(mapping, prefix)) as rows:
            async for row in rows:
                if self._frontier is not None:
                    await self._frontier.compact()
                    self._needs.advance(self._frontier.dots(), self._needs.dots)  # A watch is never stale.
                yield row

    async def _run(self, mapping: MapSpec[Any], work: Callable[[Source], Awaitable[T]], *, reads: bool) -> T:
        """Run `work` once a replica has caught up with the tokens."""
        frontier, run = self._frontier, partial(super()._run, mapping, work, reads=reads)
        needed, until = self._needs.dots, self._until()
        if frontier is None:
            return await self._elsewhere(run, until)
        if not (reached := await frontier.wait(needed, until)):
            self._give_up(frontier.behind())
        await frontier.compact()
        result = await run()
        self._needs.advance(frontier.dots(), needed if reached else ())
        return result

    def _until(self) -> float:
        """Return when to stop waiting for changes. The caller should learn the reason before its deadline."""
        now, deadline, wait_s = self._time(), current().deadline, self._needs.wait_s
        return now + (wait_s if deadline is None else min(wait_s, 0.9 * (deadline - now)))

    async def _elsewhere(self, work: Callable[[], Awaitable[T]], until: float) -> T:
        """Repeat `work` while all replicas refuse it. They do not wait, because the next one may be ahead."""
        failures = 0
        while True:
            try:
                return await work()
            except NotHereYet as error:
                if self._time() >= until:
                    self._give_up(error)
                    self._is_required = False
                    return await work()
            await asyncio.sleep(min(backoff_s(failures, first_s=0.005, longest_s=0.2), until - self._time()))
            failures += 1

    def _give_up(self, error: NotHereYet) -> None:
        if not self._needs.stale:
            self._messenger.counters.tokens_refused += 1
            error.retry_after_s = _RETRY_AFTER_S
            raise error
        self._messenger.counters.stale_reads += 1

    def _remote(self, node: Contact) -> RemoteReplica:
        return RemoteReplica(node, self._ask, self.clock)

    async def _ask(self, node: Contact, question: str, body: object, tp: type[T], timeout_s: float) -> T:
        """Do as `Messenger.ask`. The request carries the operation's dots, and the reply the node's."""
        needed, required = self._needs.dots, question == _FIRST and self._is_required
        reply, dots, reached = await self._messenger.ask(
            node, "causal", (needed, required, question, body), tuple[msgspec.Raw, list[Dot], bool], timeout_s
        )
        self._needs.advance(dots, needed if reached else ())
        return msgspec.msgpack.decode(reply, type=tp)


async def _answer(frontier: Frontier, messenger: Messenger, request: _CausalRequest) -> object:
    needed, required, question, body = request
    if not (reached := frontier.has(needed)) and required:
        raise frontier.behind()
    await frontier.compact()
    return await messenger.answer(question, body), frontier.dots(), reached
