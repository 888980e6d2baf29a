"""Cancels calls that were in flight when etcd's leader changed, so that they fail or are retried sooner.

A member forwards calls to the leader. If the leader has died, the member says so only after seven seconds,
though another leader is elected after one or two.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import grpc.aio

from coterie._core.concurrency.background import Background

from .messages import Response

_TICK_S = 0.15
_SLOW_S = 0.3


@dataclass(slots=True, eq=False)
class PendingCall:
    """A call that a member has not answered."""

    member: int
    call: grpc.aio.Call
    since: float
    last_response: bytes
    """The client's last response before this call was sent. Its header has the Raft term of that time."""
    suspected: bool = False
    given_up: bool = False


class Watchdog:
    """Cancels a call, and sets its `given_up`, if its member has since entered a later Raft term.

    `probe(member)` returns a response with the member's term, or empty bytes if the member has no leader.
    Only members with a slow call are probed.
    """

    def __init__(self, probe: Callable[[int], Awaitable[bytes]], background: Background) -> None:
        self.last_response: bytes = b""
        self._probe = probe
        self._background = background
        self._loop = asyncio.get_running_loop()
        self._sent: dict[PendingCall, None] = {}
        self._task: asyncio.Task[None] | None = None

    def watch(self, member: int, call: grpc.aio.Call) -> PendingCall:
        """Begin to watch a call that is sent now."""
        sent = PendingCall(member, call, self._loop.time(), self.last_response)
        self._sent[sent] = None
        if self._task is None or self._task.done():
            self._task = self._background.run("the watchdog of calls to etcd", self._run)
        return sent

    def forget(self, sent: PendingCall) -> None:
        """Stop watching a call."""
        del self._sent[sent]

    async def _run(self) -> None:
        while self._sent:
            await asyncio.sleep(_TICK_S)
            now = self._loop.time()
            slow = {sent.member for sent in self._sent if now - sent.since > _SLOW_S}
            for member in slow:
                self._check(member, _term_of(await self._probe(member)), probed_at=now)

    def _check(self, member: int, term: int, *, probed_at: float) -> None:
        """Cancel slow calls from an earlier term. Each is spared once, as its response may be in transit."""
        for sent in tuple(self._sent):
            if sent.member != member or sent.since >= probed_at - _SLOW_S:
                continue
            if term > _term_of(sent.last_response):
                if sent.suspected:
                    sent.given_up = True
                    sent.call.cancel()
                sent.suspected = True


def _term_of(response: bytes) -> int:
    """Return the Raft term in the header of a response, or 0 for an empty response."""
    return Response.FromString(response).header.raft_term
