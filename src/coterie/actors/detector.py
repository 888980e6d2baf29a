"""`DeadlockDetector`: ends deadlocks between chains of calls. It costs nothing while no chain is stuck."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import NoReturn

from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.kernel.runtime import Runtime
from coterie.errors import CoterieError

from .cycles import MailboxWait, deadlocks
from .mailbox import Mailbox
from .turns import Turn

__all__ = ["DeadlockDetector"]

_WAITS = NodeRequest[None, list[MailboxWait]]("actor_waits")
_PATIENCE_S = 0.1
_ASK_S = 0.5
_MAX_REPORTED = 1000


class DeadlockDetector:
    """Collects the waits of all nodes when a message from another actor stays in a mailbox."""

    def __init__(self, runtime: Runtime) -> None:
        self._waiting: dict[Turn, Mailbox] = {}
        """The messages from other actors that are in a mailbox, oldest first."""
        self._runtime = runtime
        self._needed = asyncio.Event()
        _WAITS.answer(runtime, lambda _: self._waits())

    async def wait(self, turn: Turn, mailbox: Mailbox) -> None:
        """Like `mailbox.wait`, for a message from another actor. Raises `CallCycle` for a deadlock."""
        if mailbox.holder is not None:
            for _, error in deadlocks([MailboxWait(turn.label, turn.callers, mailbox.holder.label)]):
                turn.actor.resources.count("cycle")
                raise error
        self._waiting[turn] = mailbox
        self._needed.set()
        try:
            await mailbox.wait(turn)
        finally:
            del self._waiting[turn]

    async def run(self) -> NoReturn:
        """Refuse one message of each deadlock, until cancelled."""
        while True:
            await self._needed.wait()
            oldest = next(iter(self._waiting), None)
            await asyncio.sleep(_PATIENCE_S)
            if oldest in self._waiting:
                await self._detect()
            if not self._waiting:
                self._needed.clear()

    async def _detect(self) -> None:
        members = self._runtime.block(MembershipBlock).members
        others = (each.address for each in members if each.id != self._runtime.id)
        answers = await asyncio.gather(*map(self._ask, others))
        victims = dict(deadlocks([wait for waits in (self._waits(), *answers) for wait in waits]))
        for turn, mailbox in self._waiting.items():
            if turn.label in victims:
                turn.actor.resources.count("cycle")
                mailbox.refuse(turn, victims[turn.label])

    async def _ask(self, address: str) -> list[MailboxWait]:
        try:
            return await _WAITS.ask(self._runtime.channels[address], None, timeout_s=_ASK_S)
        except CoterieError:
            return []  # The deadlines of the calls end a deadlock that involves this node.

    def _waits(self) -> list[MailboxWait]:
        return [
            MailboxWait(turn.label, turn.callers, holder.label)
            for turn, mailbox in islice(self._waiting.items(), _MAX_REPORTED)
            if (holder := mailbox.holder) is not None and holder is not turn
        ]
