"""The lease that the holder of a lock receives."""

import asyncio
from collections.abc import Callable

from ..cluster.node_lease import NodeLease
from ..concurrency.synchronous.forwarding import on_loop
from ..concurrency.threads import Occupants
from ..effects import Execution, Section
from ..ports.store import Check, Fence


class Lease:
    """The right to hold a lock, valid for as long as `lost` is false.

    Checking `lost` does not make an action safe, because the process may be paused right after the check. Let
    the Store decide instead: `put(..., fence=lease)` is refused as soon as the lease has ended.
    """

    def __init__(
        self,
        name: str,
        node_lease: NodeLease | None,
        key: str,
        token: int,
        *,
        fence: str | None,
        behind: int = 0,
    ) -> None:
        """Only Coterie calls this constructor."""
        self.name: str = name
        """The name of the lock."""
        self.token: int = token
        """The fencing token. Of two leases on the same lock, the later lease has the greater token."""
        self._version: int = token
        """The version of the queue entry. Equals `token`, except while a finished section is replayed."""
        self._behind: int = behind
        """How many requests were waiting for the lock when it was acquired."""
        self.reason: str = ""
        """Why the lease was lost."""
        self._over: bool = False
        """Whether the lease has been released."""
        self._mark: bytes = b""
        """The mark that an execution wrote to the queue's tail. While it is set, a release keeps the tail."""
        self._bookmark: str = ""
        """The key that holds a reader's mark. Readers use such a key instead of the tail."""
        self._section: tuple[Execution, Section] | None = None
        self._node_lease: NodeLease | None = node_lease
        """The node's lease. This lease ends when the node's lease does, at the latest."""
        self._key: str = key
        """The key of the Store entry that represents this lease."""
        self._occupants: Occupants = Occupants()
        self._fence = fence
        self._ended = asyncio.Event()
        self._handed_over = asyncio.Event()
        """Set once a release has deleted the entry, if other requests may be waiting."""
        self._loop = asyncio.get_running_loop()
        self._on_lost: list[Callable[[], None]] = []

    def __repr__(self) -> str:
        if self._over:
            state = "over"
        elif self.lost:
            state = f"lost: {self.reason}"
        else:
            state = "held"
        return f"Lease({self.name!r}, token={self.token}, {state})"

    @property
    def lost(self) -> bool:
        """Whether the lock may have another holder by now, because the lease was lost or released."""
        return self._ended.is_set() or not (self._node_lease is None or self._node_lease.valid)

    @property
    def _checks(self) -> tuple[Check, ...]:
        """The check that only the holder's commits pass: the holder's queue entry must still exist."""
        return (Check(self._key, self._version),)

    @property
    def fences(self) -> tuple[Fence, ...]:
        """The name and the token, which another process can pass as `fence=`."""
        return (Fence(self._fence, self._version),) if self._fence is not None else ()

    async def wait_lost(self) -> str:
        """Wait until the lease is lost or released, and return `reason`."""
        await on_loop(self._loop, self._ended.wait)  # The lock may have been taken from another loop.
        return self.reason

    def _when_lost(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the lease is lost. It is not called when the lease is released."""
        self._on_lost.append(callback)

    # The remaining methods are for the code that created this lease.

    def _lose(self, reason: str) -> None:
        """Mark the lease as lost: the lock may have another holder now."""
        if not self._ended.is_set():
            self.reason = reason
            self._ended.set()
            for callback in self._on_lost:
                callback()

    def _end(self) -> None:
        """Mark the lease as released."""
        self._over = True
        self._on_lost.clear()
        self._ended.set()
