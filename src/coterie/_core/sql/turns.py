"""Keeps a burst of short transactions within the permanent connections of the application's pool.

SQLAlchemy closes a connection beyond `pool_size` as soon as it is idle. Group commits release steps in waves,
so each wave would open new connections, and each of those costs as much as several short transactions.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress

_PATIENCE_S = 0.1
"""How long a transaction waits for its turn, before it goes to the pool regardless."""
_TURN_S = 0.05
"""A turn ends after this long, so that a transaction that is blocked holds up no others."""
_SHORT_S = 0.01
"""Longer transactions take no turns, because they need more connections for their rate."""
_CREDIT = 10
"""For how many long transactions one short one makes up."""
_MAX_CREDIT = 10 * _CREDIT


class Pace:
    """Whether the transactions of one function are short.

    A busy process stretches most of them, and more so without turns. So a tenth of short ones is enough.
    """

    def __init__(self) -> None:
        self._credit = _CREDIT

    @property
    def is_short(self) -> bool:
        """True at first, to find out."""
        return self._credit > 0

    @contextmanager
    def timing(self, time: Callable[[], float]) -> Generator[None]:
        """Note how long a transaction takes. Threads may race, which loses only a sample."""
        began = time()
        try:
            yield
        finally:
            change = _CREDIT if time() - began < _SHORT_S else -1
            self._credit = max(0, min(self._credit + change, _MAX_CREDIT))


class Turns:
    """One turn for each permanent connection. `pool_size` is None if there is nothing to gain."""

    def __init__(self, pool_size: int | None) -> None:
        self._free = None if pool_size is None else asyncio.Semaphore(pool_size)

    @asynccontextmanager
    async def taking(self, pace: Pace) -> AsyncGenerator[None]:
        """Wait briefly for a turn, if the transaction is likely to be short."""
        with ExitStack() as turn:  # It releases the turn once, although it may be closed twice.
            if self._free is not None and pace.is_short:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_PATIENCE_S if self._free.locked() else None):
                        await self._free.acquire()
                        turn.callback(self._free.release)
                        turn.callback(asyncio.get_running_loop().call_later(_TURN_S, turn.close).cancel)
            yield
