"""Opens the memory engine."""

from urllib.parse import urlsplit

from ...errors import InvalidConfiguration
from ...ports.clock import Clock
from ...ports.engine import mask_url
from ...ports.entropy import Entropy
from .log import MemoryLog
from .store import MemoryStore


class MemoryEngine:
    """An `Engine` in this process's memory. Nodes share its data by sharing the object."""

    name = "memory"

    def __init__(self, *, clock: Clock) -> None:
        self._store = MemoryStore(clock=clock)
        self._log = MemoryLog(clock=clock)

    @property
    def store(self) -> MemoryStore:
        return self._store

    @property
    def log(self) -> MemoryLog:
        return self._log

    def statistics(self) -> dict[str, int | float | str]:
        return {**self._store.statistics(), **self._log.statistics()}

    async def close(self) -> None:
        await self._store.close()
        await self._log.close()


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> MemoryEngine:
    """Open a new, empty engine for the URL `memory:` or `memory://name`.

    The name is only a label: every call returns a separate engine, even for the same name. Raises
    `InvalidConfiguration` for any other URL.
    """
    parts = urlsplit(url)
    if parts.scheme != "memory" or parts.path or parts.query or parts.fragment:
        raise InvalidConfiguration(
            f"{mask_url(url)!r} is not a URL of the memory engine", hint="write memory: or memory://name"
        )
    return MemoryEngine(clock=clock)
