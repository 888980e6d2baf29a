"""`Lease`: what the holder of a lock is given."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ...kernel.executions import Execution, Section
from ...kernel.leases import StoreLease
from ...kernel.node_lease import NodeLease
from ...ports.store import Check, Fence

__all__ = ["Lease"]


class Lease:
    """The right to a lock, for as long as `lost` is false.

    Checking `lost` does not make an action safe: the process may be paused right after it. So let the Store
    decide: `put(..., fence=lease)` is refused as soon as the lease is over.
    """

    def __init__(
        self,
        name: str,
        node_lease: NodeLease | StoreLease | None,
        key: str,
        token: int,
        *,
        fence: str | None,
        behind: int = 0,
    ) -> None:
        self.name: str = name
        self.token: int = token
        """The fencing token. Of two leases of one name, the later one has the greater token."""
        self.version: int = token
        """The version of its entry. It is the token, except in the replay of a section that is over."""
        self.behind: int = behind
        """How many waited for the lock when it was taken."""
        self.reason: str = ""
        """Why the lease was lost."""
        self.over: bool = False
        """Whether the lease was given back."""
        self.mark: bytes = b""
        """What an execution has written to the tail of the queue. The tail stays while this is not empty."""
        self.bookmark: str = ""
        """The key that has the mark of a reader, in place of the tail."""
        self.section: tuple[Execution, Section] | None = None
        self.node_lease: NodeLease | StoreLease | None = node_lease
        """What it ends with at the latest."""
        self.key: str = key
        """The key of the entry that stands for this lease."""
        self._fence = fence
        self._ended = asyncio.Event()
        self._on_lost: list[Callable[[], None]] = []

    def __repr__(self) -> str:
        state = "over" if self.over else f"lost: {self.reason}" if self.lost else "held"
        return f"Lease({self.name!r}, token={self.token}, {state})"

    @property
    def lost(self) -> bool:
        """Whether somebody else may hold the lock by now: the lease was lost, or given back."""
        return self._ended.is_set() or not (self.node_lease is None or self.node_lease.valid)

    @property
    def checks(self) -> tuple[Check, ...]:
        """The check that only the holder's commits pass: its entry in the queue is still there."""
        return (Check(self.key, self.version),)

    @property
    def fences(self) -> tuple[Fence, ...]:
        """The name and the token, which another process can pass as `fence=`."""
        return (Fence(self._fence, self.version),) if self._fence is not None else ()

    async def wait_lost(self) -> str:
        """Wait until the lease is lost or given back, and return `reason`."""
        await self._ended.wait()
        return self.reason

    def when_lost(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the lease is lost, but not when it is given back."""
        self._on_lost.append(callback)

    # What follows is for the code that has made this lease.

    def lose(self, reason: str) -> None:
        """Note that somebody else may hold the lock now."""
        if not self._ended.is_set():
            self.reason = reason
            self._ended.set()
            for callback in self._on_lost:
                callback()

    def end(self) -> None:
        """Note that the lease is being given back."""
        self.over = True
        self._on_lost.clear()
        self._ended.set()
