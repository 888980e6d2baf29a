"""`Mailbox`: lets the turns of one actor have it to themselves, in the order of their arrival."""

from __future__ import annotations

import asyncio

from .turns import Turn

__all__ = ["Mailbox"]


class Mailbox:
    """The turn that has an actor, and those that wait for it."""

    __slots__ = ("holder", "waiting")

    def __init__(self) -> None:
        self.holder: Turn | None = None
        self.waiting: dict[Turn, asyncio.Future[None]] = {}

    def take(self, turn: Turn) -> bool:
        """Give the actor to `turn` if it is free. Return whether `turn` has it."""
        if self.holder is None:
            self.holder = turn
        return self.holder is turn

    async def wait(self, turn: Turn) -> None:
        """Return when `turn` has the actor, or was admitted without it."""
        waiter = self.waiting[turn] = asyncio.get_running_loop().create_future()
        try:
            await waiter
        finally:
            self.waiting.pop(turn, None)

    def release(self, turn: Turn) -> None:
        """Pass the actor on to the next turn, if `turn` has it."""
        if self.holder is turn:
            self.holder = None
            while self.waiting and self.holder is None:
                if self.admit(following := next(iter(self.waiting))):
                    self.holder = following

    def admit(self, turn: Turn) -> bool:
        """End the wait of `turn`. Return False if it was cancelled meanwhile."""
        waiter = self.waiting.pop(turn)
        if waiter.done():
            return False
        waiter.set_result(None)
        return True

    def put_first(self, turn: Turn) -> None:
        """Give the actor to `turn`. The turn that had it must wait for it again."""
        self.holder = turn

    def refuse(self, turn: Turn, error: Exception) -> None:
        """Fail a message, if it is still waiting."""
        if (waiter := self.waiting.pop(turn, None)) is not None and not waiter.done():
            waiter.set_exception(error)
