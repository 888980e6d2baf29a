"""The record, in the application's database, of the engine that drains its outbox.

Two engines would each take some of the rows, and nobody would notice the tasks that went to the wrong one.
An engine is known by a random identity in its Store, and not by its URL. So a new host name or password leads
to the same engine, and a new SQLite file at the old path does not.

A second row has the database's own random id, which is part of the place that the engine records.
"""

import asyncio
import re
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from ..errors import Conflict, InvalidConfiguration
from ..kernel.settings.config import app_variable
from ..ports import Entropy, mask_url
from ..ports.places import POSTGRES_PLACE, POSTGRES_SYSTEM, Place
from ..ports.store import ABSENT, Check, Commit, Put, Store
from .connector import Connector, Dialect, Sql

_SCHEMA_OPTION = re.compile(r"[?&]schema=([a-z_][a-z0-9_]*)(?:&|$)")


class EngineIdentity(NamedTuple):
    """An engine's random id, and its URL without secrets."""

    id: str
    url: str

    @classmethod
    def of(cls, id_: str, url: str) -> EngineIdentity:
        """Return the identity of the engine at `url`. Of the URL's options, only `schema` is kept."""
        option = _SCHEMA_OPTION.search(url)
        if option is None:
            return cls(id_, mask_url(url))
        return cls(id_, f"{mask_url(url)}?schema={option[1]}")

    @property
    def schema(self) -> str:
        """The schema in which the engine has its tables, if it is a SQL server."""
        option = _SCHEMA_OPTION.search(self.url)
        if option is None:
            return "coterie"
        return option[1]

    def __str__(self) -> str:
        return f"{self.url} (id {self.id[:8]})"


def engine_id_key(app: str) -> str:
    """Return the key of the engine's id in the Store."""
    return f"{app}/engine-id"


async def engine_identity(store: Store, app: str, url: str, entropy: Entropy) -> EngineIdentity:
    """Return the identity of the engine at `url`, and create its id on first use."""
    key = engine_id_key(app)
    while True:
        entry = await store.get(key)
        if entry is not None:
            return EngineIdentity.of(entry.value.decode(), url)
        put = Put(key, entropy.secret(16).hex().encode())
        with suppress(Conflict):  # Another process was first.
            await store.commit(Commit((put,), checks=(Check(key, ABSENT),)))


class EngineRecord:
    """The rows of one `source` in the table `coterie_engine`. Methods that take `sql` block."""

    def __init__(self, connector: Connector, source: str, *, is_engine_local: bool = False) -> None:
        self._is_engine_local = is_engine_local
        self._connector = connector
        self._source = source
        self._source_of_id = f"{source}/id"

    def read(self, sql: Sql) -> EngineIdentity | None:
        """Return the recorded engine, if there is one."""
        select = "SELECT engine_id, url FROM coterie_engine WHERE source = :source"
        rows = sql.execute(select, source=self._source).rows
        if not rows:
            return None
        return EngineIdentity(*rows[0])

    def check(self, recorded: EngineIdentity | None, engine: EngineIdentity) -> None:
        """Raise `InvalidConfiguration` if `recorded`, the result of `read`, is another engine."""
        if recorded is None or recorded.id == engine.id:
            return
        message = f"the outbox of {self._source} belongs to the engine {recorded}, and not to {engine}"
        if recorded.url == engine.url:
            raise InvalidConfiguration(
                f"{message}, which has the same address but other data",
                hint="if the first engine was deleted, run `coterie data reset-engine`; if it is in another "
                "container, set COTERIE_ENGINE to a server that all containers share",
            )
        own_variable = app_variable(self._source.partition("/")[0], "engine")
        raise InvalidConfiguration(
            message,
            hint="if this database is a copy, or to abandon the first engine and its unfinished runs, use "
            "`coterie data reset-engine`; otherwise set COTERIE_ENGINE to the first engine (for a cell, "
            f"{own_variable}), or move its data with `coterie data copy`",
        )

    def claim(self, sql: Sql, engine: EngineIdentity) -> None:
        """Record `engine` if none is recorded, and then `check` it. The primary key decides a race."""
        if self.read(sql) is None:
            self._insert_if_absent(sql, self._source, engine.id, engine.url)
        self.check(self.read(sql), engine)

    def place(self, sql: Sql) -> Place:
        """Return where this database lives. It has no id until `claim_place` has given it one."""
        select = "SELECT engine_id FROM coterie_engine WHERE source = :source"
        id_ = next((row[0] for row in sql.execute(select, source=self._source_of_id).rows), None)
        if self._connector.dialect is Dialect.SQLITE:
            [[file]] = sql.execute("SELECT file FROM pragma_database_list WHERE name = 'main'").rows
            # Only with a shared engine can two machines mean different files by the same path.
            return Place(id=id_, address=file if self._is_engine_local else f"{socket.gethostname()} {file}")
        if self._connector.dialect is Dialect.MYSQL:
            [[name, address]] = sql.execute("SELECT DATABASE(), CONCAT(@@hostname, ' port ', @@port)").rows
            return Place(id=id_, database=name, address=address)
        [row] = sql.execute(POSTGRES_PLACE.format(table="coterie_step")).rows
        system = sql.execute(POSTGRES_SYSTEM).rows[0][0] if row[-1] else None
        return Place.on_postgres(row, system, id_)

    def claim_place(self, sql: Sql, entropy: Entropy, id_: str | None = None) -> Place:
        """Give this database `id_` or a new id, if it has none, and return its place."""
        place = self.place(sql)
        if place.id is not None:
            return place
        self._insert_if_absent(sql, self._source_of_id, id_ or entropy.secret(16).hex(), "")
        return self.place(sql)

    def _insert_if_absent(self, sql: Sql, source: str, id_: str, url: str) -> None:
        insert = "INSERT INTO coterie_engine (source, engine_id, url) VALUES (:source, :id, :url)"
        if self._connector.dialect is Dialect.MYSQL:
            insert += " ON DUPLICATE KEY UPDATE source = source"
        else:
            insert += " ON CONFLICT DO NOTHING"
        sql.execute(insert, source=source, id=id_, url=url)

    def check_move(self, sql: Sql, old: EngineIdentity, new: EngineIdentity) -> None:
        """Raise if a third engine is recorded. An interrupted copy may already have recorded `new`."""
        recorded = self.read(sql)
        if recorded is not None and recorded.id != new.id:
            self.check(recorded, old)

    def move(self, sql: Sql, old: EngineIdentity, new: EngineIdentity) -> None:
        """Record `new` in place of `old`. Raises `InvalidConfiguration` if a third engine is recorded."""
        sql.execute(
            "UPDATE coterie_engine SET engine_id = :id, url = :url "
            "WHERE source = :source AND engine_id = :old",
            source=self._source,
            id=new.id,
            url=new.url,
            old=old.id,
        )
        self.claim(sql, new)

    def delete(self, sql: Sql) -> None:
        """Delete the record, so that the next node records its own engine."""
        sql.execute("DELETE FROM coterie_engine WHERE source = :source", source=self._source)


async def run_once[T](connector: Connector, work: Callable[[Sql], T]) -> T:
    """Run `work` for a command, and close its connection, because no lifespan will dispose of the pool."""

    def run() -> T:
        with connector.connected() as sql, connector.needing_tables():
            try:
                return work(sql)
            finally:
                sql.discard()

    if connector.is_async:
        return await connector.bridged(run)
    return await asyncio.to_thread(run)
