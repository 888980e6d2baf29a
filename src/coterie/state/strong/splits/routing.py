"""`Routing`: the routing table of one split, and the databases that it names.

A database is known by an id that is stored in it. So its URL may change, and so may the order of the URLs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from ....errors import Conflict, CoterieError, InvalidConfiguration, Outcome, Unavailable
from ....kernel import Attempts
from ....ports import Clock, Entropy, mask_url
from ....ports.background import cancel_and_wait
from ....ports.store import ABSENT, Check, Commit, Put, Store
from ..layout import SPLIT, Layout
from .records import MAIN, Keys, Sharding, Table, encode, read_table

__all__ = ["Routing"]

_CONNECT_S = 3.0
"""How long anybody waits for a connection. The attempt itself continues."""
_FIRST_CONNECT_S = 20.0
"""The same before the first move: a new database may have to create its tables."""
_RESHARD = "`coterie data export` and `import` into new databases bring all data back into the main one"


class Routing:
    """One process's view of a split. `connect` opens one of the `urls`."""

    def __init__(
        self,
        app: str,
        name: str,
        sharding: Sharding,
        main: Store,
        *,
        urls: Sequence[str],
        connect: Callable[[str, Sharding], Awaitable[Store]],
        clock: Clock,
        entropy: Entropy,
    ) -> None:
        self.name: str = name
        self.keys: Keys = Keys(app, name)
        self.main: Store = main
        self.entropy: Entropy = entropy
        self.sharding: Sharding = sharding
        self.table: Table = Table("", sharding)
        self.listed: dict[str, str] = {}
        """The configured databases that this process has reached: their URLs without secrets, by id."""
        self.unreached: dict[str, CoterieError] = {url: Unavailable("no answer yet") for url in urls}
        """Why it has not reached the others, by URL."""
        self.layout: Layout = Layout(app, main, clock, entropy)
        self.on_change: Callable[[], None] = lambda: None
        """Called when the process adopts a new routing table."""
        self._declared = sharding
        self._version = ABSENT
        self._stores = {MAIN: main}
        self._connect = connect
        self._connecting: dict[str, asyncio.Task[None]] = {}

    async def open(self, *, required: bool) -> None:
        """Compare the program and its URLs with what is stored. A database that is down is no error.

        Unless the split is `required`, the process may have no URLs for it. Then it cannot use its maps.
        """
        required = required or bool(self.unreached)
        if not (await self.refresh()).plan and self.unreached:
            await self.update(lambda table: replace(table, id=table.id or self.entropy.identifier()))
        await self.reach()
        for error in self.unreached.values():
            if not isinstance(error, Unavailable):
                raise error
        missing = sorted(self.table.needed - self._stores.keys())
        if required and len(missing) > len(self.unreached):
            raise InvalidConfiguration(
                f"the split {self.name!r} has data in {' and '.join(map(self.describe, missing))}, "
                "but no configured URL leads to that data",
                hint=f"list all its databases: --store {self.name}=URL,URL; "
                "if one was emptied, restore it; to remove one, run `coterie splits drain` first",
            )
        await self._add_maps()

    async def close(self) -> None:
        """Stop connecting."""
        await cancel_and_wait(tuple(self._connecting.values()))

    async def refresh(self) -> Table:
        """Read the routing table and return it."""
        entry = await self.main.get(self.keys.table)
        if entry is not None and entry.version > self._version:
            self._adopt(read_table(entry.value), entry.version)
        return self.table

    async def update(self, change: Callable[[Table], Table], *checks: Check) -> Table:
        """Replace the routing table by `change(table)`, atomically. Raises `Conflict` if `checks` fail."""
        async for _ in Attempts(self.entropy):
            table = change(await self.refresh())
            if table == self.table:
                return table
            seen = Check(self.keys.table, self._version)
            try:
                version = await self.main.commit(Commit((Put(seen.key, encode(table)),), (), (seen, *checks)))
            except Conflict:
                await self.main.commit(Commit(checks=checks))
                continue
            if version > self._version:
                self._adopt(table, version)
            return table
        raise Conflict(f"the routing table of the split {self.name!r} keeps changing")

    def _adopt(self, table: Table, version: int) -> None:
        stored, declared = table.sharding, self._declared
        if table.plan:
            if stored.until != declared.until:
                raise InvalidConfiguration(
                    f"the data of the split {self.name!r} is placed by until={stored.until!r}, "
                    f"but the program declares until={declared.until!r}",
                    hint=f"change it back; or {_RESHARD}",
                )
            for name, per_tenant in declared.maps.items():
                if stored.maps.get(name, per_tenant) != per_tenant:
                    raise InvalidConfiguration(f"per_tenant of the split map {name!r} cannot change")
            self.sharding = stored
        self.table, self._version = table, version
        self.on_change()

    def tags(self, sharding: Sharding) -> dict[str, str]:
        """Return the layout tag of each map. It covers everything that decides the partition of a key."""
        return {
            name: f"{SPLIT}{self.name}:{per_tenant:d}:{sharding.until}"
            for name, per_tenant in sharding.maps.items()
        }

    async def _add_maps(self) -> None:
        """Let new maps join a split that has moved, if they are empty once old writers are fenced off."""
        declared = self._declared

        def joined(table: Table) -> Table:
            return replace(table, sharding=Sharding(declared.until, declared.maps | table.sharding.maps))

        while added := {
            name: tag for name, tag in self.tags(declared).items() if name not in self.sharding.maps
        }:
            unchanged = Check(self.keys.table, self._version)
            with suppress(Conflict):  # Another process has changed the table or the layout.
                if not (name := await self.map_with_data(self.main, added)):
                    announced = await self.layout.announce(added)
                    if not (name := await self.map_with_data(self.main, added)):
                        await self.update(joined, announced)
                        return
                await self.layout.withdraw(added, unchanged)
                raise InvalidConfiguration(
                    f"the map {name!r} has entries, so it can no longer join the split {self.name!r}",
                    hint=f"give it a split of its own, or copy it to a new map; or {_RESHARD}",
                )
            await self.refresh()

    async def undo_abandoned_joins(self) -> None:
        """Remove the tags that have not led to a join since the last call. They keep a map unusable."""
        layout, before = self.layout, self.layout.unchanged
        if await layout.refresh() == before:
            own, maps = f"{SPLIT}{self.name}:", self.sharding.maps
            pairs = ((name, tag) for name, tags in layout.tags.items() for tag in tags)
            if abandoned := {name: tag for name, tag in pairs if tag.startswith(own) and name not in maps}:
                with suppress(Conflict):
                    await layout.withdraw(abandoned, Check(self.keys.table, self._version))

    async def map_with_data(self, store: Store, names: Iterable[str]) -> str:
        """Return one of these maps that has entries in a database; empty if none has."""
        for name in sorted(names):
            if (await store.scan(f"{self.keys.maps}{name}/", limit=1)).entries:
                return name
        return ""

    def describe(self, database: str) -> str:
        """Return how messages name a database."""
        url = self.listed.get(database) or self.table.urls.get(database)
        return "the main database" if database == MAIN else f"the database {database} ({url})"

    async def store(self, database: str) -> Store:
        """Return the database with this id, or raise `Unavailable`."""
        if database not in self._stores:
            await self.reach()
        if database not in self._stores:
            raise Unavailable(
                f"this process has no connection to {self.describe(database)} of the split {self.name!r}",
                hint=self.why_unreached() or f"add it to --store {self.name}=... and restart",
                outcome=Outcome.NOT_APPLIED,
            )
        return self._stores[database]

    def why_unreached(self) -> str:
        """Return what is wrong with the URLs that were not reached; empty if all were."""
        return "; ".join(f"{mask_url(url)}: {error}" for url, error in self.unreached.items())

    async def reach(self) -> None:
        """Try the URLs that were not reached yet."""
        for url in self.unreached:
            if url not in self._connecting:
                self._connecting[url] = task = asyncio.create_task(self._reach(url))
                task.add_done_callback(partial(self._connecting.pop, url))
        if self._connecting:
            timeout_s = _CONNECT_S if self.table.plan else _FIRST_CONNECT_S
            await asyncio.wait(tuple(self._connecting.values()), timeout=timeout_s)

    async def _reach(self, url: str) -> None:
        try:
            store = await self._connect(url, self._declared)
            database = await self._identify(store, mask_url(url))
        except CoterieError as error:
            self.unreached[url] = error
            return
        if database in self.listed:
            self.unreached[url] = InvalidConfiguration(
                f"{self.listed[database]} and {mask_url(url)} are the same database, or copies of one",
                hint="list each database once; a new one must start empty",
            )
            return
        self._stores.setdefault(database, store)
        self.listed[database] = mask_url(url)
        del self.unreached[url]

    async def _identify(self, store: Store, url: str) -> str:
        """Return the id of a database. A new one gets its id here."""
        key, hint = self.keys.identity, "check this URL and that of the main database"
        if (entry := await store.get(self.keys.table)) is not None:
            owner, database = read_table(entry.value).id, MAIN
        else:
            name = await self.map_with_data(store, self.sharding.maps)
            while (entry := await store.get(key)) is None:
                if name:
                    raise InvalidConfiguration(
                        f"{url} is new to the split {self.name!r}, but has entries of the map {name!r}",
                        hint=hint,
                    )
                identity = f"{self.table.id}/db-{self.entropy.identifier()[-6:].lower()}"
                with suppress(Conflict):  # Another node was first.
                    await store.commit(Commit((Put(key, identity.encode()),), (), (Check(key, ABSENT),)))
            owner, _, database = entry.value.decode().partition("/")
        if owner != self.table.id:
            raise InvalidConfiguration(
                f"{url} belongs to the split {self.name!r} of another cluster", hint=hint
            )
        return database
