"""The engine's record of where it and the application's databases live, and of a move to another engine.

A node on a copy of the engine would repeat the original's work, and a node with another database would commit
that work in the wrong tables. So a process compares the record with what it finds, when it connects.

The entries lie among the markers of the format, which `coterie data copy` omits in every release.
"""

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress

import msgspec

from ..codec import record_decoder
from ..errors import Conflict, InvalidConfiguration, PermissionDenied
from ..ports.places import Place
from ..ports.store import ABSENT, Check, Commit, Put, Store
from .versions import markers_prefix

type FindPlace = Callable[[], Awaitable[Place]]

_decode = record_decoder(Place, "the place of a database")


class PlaceRecord:
    """The recorded place of the engine itself, or of the application's database with the name `database`."""

    def __init__(self, store: Store, app: str, database: str | None = None) -> None:
        self._store = store
        self._database = database
        name = "engine" if database is None else f"database/{database}"
        self.key: str = f"{markers_prefix(app)}place/{name}"

    async def read(self) -> Place | None:
        """Return the recorded place, if there is one."""
        entry = await self._store.get(self.key)
        return None if entry is None else _decode(entry.value)

    async def write(self, place: Place) -> None:
        """Record `place`, whatever was recorded before."""
        await self._store.commit(Commit((self._put(place),)))

    async def claim(self, find: FindPlace) -> Place:
        """Record and return the result of `find`. Raises `InvalidConfiguration` if another is recorded."""
        while True:
            entry = await self._store.get(self.key)
            found = await find()
            if entry is not None:
                recorded = _decode(entry.value)
                self.check(recorded, found)
                found = found.updated(recorded)
                if found == recorded:
                    return found
            unchanged = Check(self.key, ABSENT if entry is None else entry.version)
            # After a conflict, compare with what the other process has recorded.
            with suppress(Conflict):
                with suppress(PermissionDenied):  # A role that only reads leaves the record to the nodes.
                    await self._store.commit(Commit((self._put(found),), checks=(unchanged,)))
                return found

    def check(self, recorded: Place | None, found: Place) -> None:
        """Raise `InvalidConfiguration` if `found` is another place than `recorded`, the result of `read`."""
        if recorded is None or found.continues(recorded):
            return
        difference = f"found ({found}), expected ({recorded}). Nothing was changed"
        if self._database is None:
            raise InvalidConfiguration(
                f"the engine is a restored or moved copy, and would repeat the original's work: {difference}",
                hint="if it replaces the original, confirm that with `coterie data reset-engine TARGET`; "
                "for staging, use an empty engine",
            )
        raise InvalidConfiguration(
            f"the database {self._database!r} is not the one that this engine works with: {difference}",
            hint="if it replaces that one, confirm that with `coterie data reset-engine TARGET`; "
            "for staging, set COTERIE_ENGINE to an empty engine of its own",
        )

    def _put(self, place: Place) -> Put:
        return Put(self.key, msgspec.msgpack.encode(place))


class Successor:
    """The mark that `coterie data copy` leaves in its source: the target's URL, without secrets."""

    def __init__(self, store: Store, app: str) -> None:
        self._store = store
        self._app = app
        self._prefix = f"{markers_prefix(app)}place/"
        self._key = f"{self._prefix}successor"

    async def read(self) -> str | None:
        """Return the URL of the engine that the app's data was moved to, if it was."""
        entry = await self._store.get(self._key)
        return None if entry is None else entry.value.decode()

    async def write(self, url: str) -> None:
        """Mark the data as moved to `url`."""
        await self._store.commit(Commit((Put(self._key, url.encode()),)))

    async def delete(self) -> None:
        """Remove the mark."""
        await self._store.commit(Commit(deletes=(self._key,)))

    async def check(self, allowed: str | None = None) -> None:
        """Raise `InvalidConfiguration` if the data was moved, except to the URL `allowed`."""
        url = await self.read()
        if url is not None and url != allowed:
            raise self.refusal(url)

    def refusal(self, url: str) -> InvalidConfiguration:
        """Return the error for a process that uses this engine, although the data was moved to `url`."""
        return InvalidConfiguration(
            f"the data of the app {self._app!r} was moved from this engine to {url}. Nothing was changed",
            hint="set COTERIE_ENGINE to that engine; to return to this one, without what has happened "
            "since the copy, run `coterie data reset-engine TARGET`",
        )

    async def follow(self, on_change: Callable[[str | None], None]) -> None:
        """Pass what `read` would return to `on_change`, at once and after each change, until cancelled."""
        async with aclosing(self._store.watch(self._prefix)) as watch:
            async for batch in watch:
                if batch.snapshot or any(change.key == self._key for change in batch.changes):
                    on_change(await self.read())
