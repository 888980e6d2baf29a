"""Runs each operation of a causal map on a replica that has caught up with the operation's tokens.

All causal maps share one log, whose changes every replica applies in causal order. So each replica is
causally consistent by itself, and only a token that moves between replicas has to wait.
"""

import asyncio
import copy
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any, NamedTuple

import msgspec

from coterie._core.concurrency.background import backoff_s
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import current
from coterie.errors import NotHereYet

from ...crdt import Dot
from ..peers.messenger import Contact, Messenger
from ..spec import MapSpec
from .binding import MergedBinding, Source
from .frontier import Frontier
from .local import LocalReplica, Row
from .outbox import ReplicaOutbox
from .remote import RemoteReplica
from .tokens import Dependencies

_RETRY_AFTER_S = 0.01
"""The retry delay on `NotHereYet`. It is short, because another node may already have the changes."""
_FIRST_REQUEST = "read"
"""The RPC method with which a client begins each operation on a remote replica.

A replica that lacks the operation's causal dependencies may refuse this request, but no later one.
"""


class _CausalRequest(NamedTuple):
    """A client's request with its causal dependencies. If they are `required`, a lagging replica refuses."""

    needed: list[Dot]
    required: bool
    method: str
    body: msgspec.Raw


class CausalAccess(MergedBinding):
    """Runs the operations of causal maps, after waiting for the changes that their tokens depend on.

    Each operation uses its own copy of this object, made by `after`. In a client process, `frontier` is None.
    """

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
        self._frontier = frontier
        self._is_required = True
        if frontier is not None:
            messenger.serve("causal", _CausalRequest, partial(_serve_request, frontier, messenger))

    def after(self, needs: Dependencies) -> MergedBinding:
        operation = copy.copy(self)
        operation._needs = needs
        return operation

    async def watch(self, mapping: MapSpec[Any], prefix: str) -> AsyncGenerator[Row | None]:
        async with aclosing(super().watch(mapping, prefix)) as rows:
            async for row in rows:
                if self._frontier is not None:
                    await self._frontier.compact()
                    self._needs.advance(self._frontier.dots(), self._needs.dots)  # A watch is never stale.
                yield row

    async def _run[T](
        self, mapping: MapSpec[Any], work: Callable[[Source], Awaitable[T]], *, reads: bool
    ) -> T:
        """Run `work` once a replica has caught up with the tokens."""
        frontier = self._frontier
        run = partial(super()._run, mapping, work, reads=reads)
        needed = self._needs.dots
        until = self._wait_deadline()
        if frontier is None:
            return await self._run_remotely(run, until)
        reached = await frontier.wait(needed, until)
        if not reached:
            self._give_up(frontier.behind())
        await frontier.compact()
        result = await run()
        self._needs.advance(frontier.dots(), needed if reached else ())
        return result

    def _wait_deadline(self) -> float:
        """Return when to stop waiting for dependencies: early enough to report why before the deadline."""
        now = self._time()
        deadline = current().deadline
        wait_s = self._needs.wait_s
        if deadline is not None:
            wait_s = min(wait_s, 0.9 * (deadline - now))
        return now + wait_s

    async def _run_remotely[T](self, work: Callable[[], Awaitable[T]], until: float) -> T:
        """Retry a client's operation while all nodes are behind its tokens, up to the time `until`.

        A node refuses at once instead of waiting, because the next node may have the changes.
        """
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

    async def _ask[T](self, node: Contact, method: str, body: object, tp: type[T], timeout_s: float) -> T:
        """Send a request with the operation's causal dependencies, and update them from the reply."""
        needed = self._needs.dots
        required = method == _FIRST_REQUEST and self._is_required
        reply, dots, reached = await self._messenger.ask(
            node, "causal", (needed, required, method, body), tuple[msgspec.Raw, list[Dot], bool], timeout_s
        )
        self._needs.advance(dots, needed if reached else ())
        return msgspec.msgpack.decode(reply, type=tp)


async def _serve_request(frontier: Frontier, messenger: Messenger, request: _CausalRequest) -> object:
    needed, required, method, body = request
    reached = frontier.has(needed)
    if not reached and required:
        raise frontier.behind()
    await frontier.compact()
    return await messenger.answer(method, body), frontier.dots(), reached
