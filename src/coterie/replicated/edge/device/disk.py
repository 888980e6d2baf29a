"""`EdgeDisk`: an edge's local copies of maps, and the writer id of its updates."""

import msgspec

from coterie._core.codec.records import record_decoder
from coterie._core.kernel.runtime import Runtime

from ...merged.access.maps import MergedMap
from ...merged.persistence.storage import Storage
from ...merged.skew import CheckedClock
from ...merged.state.durable import Durable
from ..settings import EdgeSettings, edge_directory
from ..shared.protocol import FIRST_WRITER, Park
from ..shared.subscriptions import subscriptions
from .copy import Copy

_read_parked = record_decoder(Park, "the parked writer of an edge")


class EdgeDisk:
    """An edge's copies of maps on its disk, and its writer id.

    Each start uses a new id, unless the centre confirms that no clone of this disk has resumed the last one.
    """

    def __init__(self, runtime: Runtime) -> None:
        maps = runtime.app.declared(MergedMap)
        ports = runtime.ports
        self._subscribed = subscriptions(runtime.app, runtime.config.of(EdgeSettings).sync)
        directory = edge_directory(runtime.app.name, runtime.config)
        self.clock: CheckedClock = CheckedClock(ports.clock)
        self.storage: Storage[Durable] = Storage(
            directory, maps, runtime.app._payload_hook, ports.entropy, Durable
        )
        self.copies: dict[str, Copy] = {}
        self.writer: int = FIRST_WRITER + self.storage.new_writer()
        self.parked: Park | None = None
        """The writer id and resume token saved at the last clean shutdown, if this start may reuse the id."""
        self.stopping: bool = False
        """Whether the edge is shutting down. Writes are then refused, so that the writer id can be reused."""

    async def open(self) -> None:
        """Load the copies, and adjust them to the subscriptions."""
        storage = self.storage
        await storage.open()
        stored = storage.meta.get("parked")
        parked = _read_parked(stored) if stored else None
        await storage.put_meta("parked", b"")
        for name in storage.logs:
            copy = Copy(storage, name, self._subscribed.get(name, []))
            copy.narrow()
            if parked is not None and parked.writer not in copy.scope.writers:
                if parked.writer in copy.log.view.seen:
                    parked = None  # The copy has given it up.
                else:
                    copy.scope.writers.append(parked.writer)
            copy.scope.writers.append(self.writer)
            await copy.save(copy.scope.horizon)
            await copy.evict()
            if copy.scope.prefixes:
                self.copies[name] = copy
        self.parked = parked
        self.write_as(self.writer)

    @property
    def has_written(self) -> bool:
        """Whether the current writer has made an update."""
        return any(self.writer in copy.log.view.seen for copy in self.copies.values())

    def write_as(self, writer: int) -> None:
        """Make all further updates as `writer`."""
        self.writer = writer
        for copy in self.copies.values():
            copy.log.writer = writer

    async def park(self, park: Park) -> None:
        """Remember the token with which the next start may continue as this writer."""
        await self.storage.put_meta("parked", msgspec.msgpack.encode(park))
