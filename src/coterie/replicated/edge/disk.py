"""`EdgeDisk`: the copies of an edge, and the writer that it writes as."""

from __future__ import annotations

from typing import Any

import msgspec

from coterie import StrongMap
from coterie._core.codec.records import record_decoder
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Runtime
from coterie.errors import InvalidConfiguration, Unsupported

from ..merged.durable import Durable
from ..merged.maps import MergedMap
from ..merged.skew import CheckedClock
from ..merged.storage import Storage
from .copy import Copy
from .protocol import FIRST_WRITER, Park
from .settings import EdgeSettings, edge_directory, parse_sync

__all__ = ["EdgeDisk", "check_syncable", "subscriptions"]

_read_parked = record_decoder(Park, "the parked writer of an edge")


def check_syncable(mapping: MergedMap[Any] | StrongMap[Any]) -> None:
    """Raise `Unsupported` unless edges can use this map."""
    if isinstance(mapping, MergedMap) and mapping.consistency == "causal":
        raise Unsupported(
            f"edge nodes cannot use the map {mapping.name!r}: it is causal, and an edge would miss the "
            "causes outside its prefixes",
            hint="use an eventual map",
        )


def subscriptions(app: Declarations, sync: str) -> dict[str, list[str]]:
    """Return the prefixes of each map in the setting `sync`. Raises `InvalidConfiguration`."""
    maps, subscribed = app.declared(MergedMap), parse_sync(sync)
    for name in subscribed:
        if name not in maps:
            hint = f"there are: {', '.join(maps) or 'none'}; strong maps need no --sync"
            raise InvalidConfiguration(f"sync: the app declares no eventual map {name!r}", hint=hint)
        check_syncable(maps[name])
    return subscribed


class EdgeDisk:
    """Each start is a new writer, unless the centre confirms that nobody else has continued the last one."""

    def __init__(self, runtime: Runtime) -> None:
        maps, ports = runtime.app.declared(MergedMap), runtime.ports
        self._subscribed = subscriptions(runtime.app, runtime.config.of(EdgeSettings).sync)
        directory = edge_directory(runtime.app.name, runtime.config)
        self.clock: CheckedClock = CheckedClock(ports.clock)
        self.storage: Storage[Durable] = Storage(
            directory, maps, runtime.app.payload_hook, ports.entropy, Durable
        )
        self.copies: dict[str, Copy] = {}
        self.writer: int = FIRST_WRITER + self.storage.new_writer()
        self.parked: Park | None = None
        """The writer of the last start, if this one may ask to continue it."""
        self.stopping: bool = False
        """From now on, writes are refused: the writer is about to be parked."""

    async def open(self) -> None:
        """Load the copies, and adjust them to the subscriptions."""
        storage = self.storage
        await storage.open()
        parked = _read_parked(stored) if (stored := storage.meta.get("parked")) else None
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
