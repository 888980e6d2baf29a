"""Notices that the engine's data was replaced, as by a restore, while this process was connected.

The engine checks on each new connection, in each new epoch, and whenever a session opens in new tables. No
write gets past that, because each needs a session that was opened in the same tables (see `session.py`).
"""

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from ...errors import CorruptData
from ...ports.places import POSTGRES_PLACE, POSTGRES_SYSTEM, Place
from .config import PostgresConfig
from .scripts import in_schema

type Fetch = Callable[..., Awaitable[list[Any]]]
"""Runs a statement with parameters, as it is written, and returns the rows."""

_FIND = POSTGRES_PLACE.format(table="coterie.kv")
_READ_RECORD = "SELECT value FROM coterie.kv WHERE key = $1"


class PlaceGuard:
    """Compares the engine's place with the one that this process has accepted."""

    def __init__(self, config: PostgresConfig) -> None:
        self._schema = config.schema
        self._expected: Place | None = None
        self._record_key = ""

    async def find(self, fetch: Fetch) -> Place:
        """Return the place of the database that `fetch` reaches."""
        [row] = await fetch(in_schema(_FIND, self._schema))
        system = (await fetch(POSTGRES_SYSTEM))[0][0] if row[-1] else None
        return replace(Place.on_postgres(row, system), address=None)

    def expect(self, place: Place, record_key: str) -> None:
        """See `HasPlace.stay_at`."""
        self._expected = place
        self._record_key = record_key

    async def check(self, fetch: Fetch) -> None:
        """Raise `CorruptData` if the place has changed, and the record there does not confirm that."""
        if self._expected is None:
            return
        found = await self.find(fetch)
        if found.continues(self._expected):
            return
        for [record] in await fetch(in_schema(_READ_RECORD, self._schema), self._record_key):
            if found.continues(msgspec.msgpack.decode(record, type=Place)):
                self._expected = found
                return
        raise CorruptData(
            "the engine's data was replaced while this process was connected, and a restored copy would "
            f"repeat the original's work: found ({found}), expected ({self._expected}). No run was claimed",
            hint="if it replaces the original, confirm that with `coterie data reset-engine TARGET`; "
            "for staging, use an empty engine",
        )
