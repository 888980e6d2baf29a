"""Gives up calls whose leader is gone.

A member hands calls on to the leader. If the leader has died, the member says so only after seven seconds,
though another leader is elected after one or two.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from coterie._core.concurrency.background import Background

from .messages import term_of

__all__ = ["Sent", "Watchdog"]

_TICK_S = 0.15
_SLOW_S = 0.3


@dataclass(slots=True, eq=False)
class Sent:
    """A call that a member has not answered."""

    member: int
    call: Any
    since: float
    last_response: bytes
    """The last response before the call was sent. It names the term at that time."""
    suspected: bool = False
    given_up: bool = False


class Watchdog:
    """Cancels a call, with `given_up` set, when its member has entered a later term since it was sent.

    `ask` returns a response of a member that knows a leader, or nothing. A member is asked only if a call to
    it takes long.
    """

    def __init__(self, ask: Callable[[int], Awaitable[bytes]], background: Background) -> None:
        self.last_response: bytes = b""
        self._ask = ask
        self._background = background
        self._loop = asyncio.get_running_loop()
        self._sent: dict[Sent, None] = {}
        self._task: asyncio.Task[None] | None = None

    def watch(self, member: int, call: Any) -> Sent:
        """Begin to watch a call that is sent now."""
        sent = Sent(member, call, self._loop.time(), self.last_response)
        self._sent[sent] = None
        if self._task is None or self._task.done():
            self._task = self._background.run("the watchdog of calls to etcd", self._run)
        return sent

    def forget(self, sent: Sent) -> None:
        """Stop watching a call."""
        del self._sent[sent]

    async def _run(self) -> None:
        while self._sent:
            await asyncio.sleep(_TICK_S)
            now = self._loop.time()
            slow = {sent.member for sent in self._sent if now - sent.since > _SLOW_S}
            for member in slow:
                self._check(member, term_of(await self._ask(member)), asked_at=now)

    def _check(self, member: int, term: int, *, asked_at: float) -> None:
        """Give up a call of an earlier term at the second check: at the first, its answer may yet come."""
        for sent in tuple(self._sent):
            if sent.member != member or sent.since >= asked_at - _SLOW_S:
                continue
            if term > term_of(sent.last_response):
                if sent.suspected:
                    sent.given_up = True
                    sent.call.cancel()
                sent.suspected = True
