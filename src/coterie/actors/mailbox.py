"""Makes the messages of one actor run one at a time, in the order of their arrival."""

import asyncio

from .turns import Turn


class Mailbox:
    """A FIFO lock on one actor. `holder` is the running turn, and `waiting` has the queued turns."""

    __slots__ = ("holder", "waiting")

    def __init__(self) -> None:
        self.holder: Turn | None = None
        self.waiting: dict[Turn, asyncio.Future[None]] = {}

    def take(self, turn: Turn) -> bool:
        """Lock the actor for `turn` if it is free, without waiting. Return whether `turn` holds the lock."""
        if self.holder is None:
            self.holder = turn
        return self.holder is turn

    async def wait(self, turn: Turn) -> None:
        """Queue `turn` until it holds the actor's lock, or until `admit` lets it run without the lock."""
        waiter = asyncio.get_running_loop().create_future()
        self.waiting[turn] = waiter
        try:
            await waiter
        finally:
            self.waiting.pop(turn, None)

    def release(self, turn: Turn) -> None:
        """Pass the actor's lock to the next queued turn, if `turn` holds the lock."""
        if self.holder is turn:
            self.holder = None
            while self.waiting and self.holder is None:
                following = next(iter(self.waiting))
                if self.admit(following):
                    self.holder = following

    def admit(self, turn: Turn) -> bool:
        """Wake `turn`, and remove it from the queue. Return False if it was cancelled while waiting."""
        waiter = self.waiting.pop(turn)
        if waiter.done():
            return False
        waiter.set_result(None)
        return True

    def put_first(self, turn: Turn) -> None:
        """Give the actor's lock to `turn` at once. The previous holder must queue again."""
        self.holder = turn

    def refuse(self, turn: Turn, error: Exception) -> None:
        """Fail a message, if it is still waiting."""
        waiter = self.waiting.pop(turn, None)
        if waiter is not None and not waiter.done():
            waiter.set_exception(error)
