"""An engine as the node sees it: a bundle of ports that is opened by URL."""

import re
from collections.abc import Callable, Collection
from typing import Protocol, runtime_checkable

import msgspec

from ..errors import CorruptData
from .clock import Clock
from .entropy import Entropy
from .log import Log, LogGuarantees
from .store import Entry, Store, StoreGuarantees
from .usage import ConnectionUsage
from .wire import WireGuarantees

_HOST = r"(?:[\w.%-]*+|\[[\w:.%]++\])(?::\d++)?"
_URL = re.compile(rf"(?:[^/?#]*@)?(?P<place>{_HOST}(?:,{_HOST})*+(?:/[^?#@=]*+)?)(?:[?#][^@]*+)?")
"""Matches the part of a URL after `://`.

A URL with an `@` after the host never matches, because that `@` may end a password that contains `/` or `?`.
"""
_ADDRESS = re.compile(r"[^@=]*|unix:/[^:=]*")
"""Matches an address that is not a URL and has no login or options: `127.0.0.1:8000` or `memory:`."""


def mask_url(text: str) -> str:
    """Strip the secrets from a URL, leaving only its scheme, hosts and path.

    Input that cannot be parsed, such as a libpq connection string, becomes `(secret)`, because any part of it
    may be a password.
    """
    scheme = re.match(r"[\w+.-]+://", text)
    if scheme is None:
        return text if _ADDRESS.fullmatch(text) else "(secret)"
    found = _URL.fullmatch(text, scheme.end())
    return scheme[0] + (found["place"] if found else "(secret)")


class Engine(Protocol):
    """An open engine. Each port that the engine does not implement is None."""

    @property
    def name(self) -> str:
        """The name in the engine's descriptor."""
        ...

    @property
    def store(self) -> Store | None: ...

    @property
    def log(self) -> Log | None: ...

    def statistics(self) -> dict[str, int | float | str]:
        """Return counters and states for metrics and for `coterie status`."""
        ...

    async def close(self) -> None:
        """Release everything. Idempotent."""
        ...


@runtime_checkable
class HasClock(Protocol):
    """An `Engine` whose server has a clock, which then is the clock of the whole cluster."""

    async def server_time(self) -> float:
        """Return the server's time, in seconds since 1970. Raises `Unavailable`."""
        ...


class Lifeline(Protocol):
    """A lock that a node holds for as long as its process lives, and its view of the other nodes' locks.

    A lock that was released is evidence that its node has died. A node that is merely slow keeps its lock.
    """

    poll_s: float
    """How often to call `find_broken`."""
    grace_s: float
    """How long a node whose lock was released gets to show that it is alive."""
    is_certain: bool
    """Whether a released lock proves that the process has ended. A lost connection, for one, does not."""

    async def hold(self) -> None:
        """Take this node's lock, unless it is held. Raises `Unavailable` if that is not possible."""
        ...

    async def keep_alive(self, lease: int) -> None:
        """Try to extend the node's lease in a way that works even if the process gets little CPU time."""
        ...

    async def find_broken(self, members: Collection[str]) -> Collection[str]:
        """Return the ids of the nodes that held their lock and have lost it. In doubt, return none.

        `members` are the ids of the current members. The result may also have ids of former members.
        """
        ...

    def forget(self, node_id: str) -> None:
        """Discard the evidence about a node, because the node has left, was evicted, or has objected."""
        ...

    def close(self) -> None:
        """Release this node's lock, as the end of its process would. Idempotent."""
        ...


@runtime_checkable
class HasLifelines(Protocol):
    """An `Engine` that can tell when the process of a node has ended."""

    def lifeline(self, app: str, node_id: str) -> Lifeline:
        """Return the lifeline of a node. It does no I/O until it is used."""
        ...


@runtime_checkable
class HasConnectionPool(Protocol):
    """An engine whose connections count against a limit that it may share with the application."""

    def limit_connections(self, tasks: int) -> None:
        """Open no more connections than a node needs that runs this many tasks at a time."""
        ...


@runtime_checkable
class HasSequences(Protocol):
    """An `Engine` whose versions come from counters that a copy of its data may have left behind."""

    on_refusal: Callable[[CorruptData], None]
    """Called if the open engine would repeat a version, or was replaced. Calls fail until a repair."""

    async def check_sequences(self) -> None:
        """Raise `CorruptData` if the engine would repeat a version."""
        ...


@runtime_checkable
class HasFailovers(Protocol):
    """An `Engine` whose server may be replaced by a replica that lacks the last commits."""

    @property
    def failovers(self) -> int:
        """A number that rises soon after each failover. It may also rise without one."""
        ...


class Space(msgspec.Struct, frozen=True):
    """How much of its limit an engine uses, in bytes."""

    used: int
    limit: int
    setting: str
    """What sets the limit, such as "maxmemory"."""
    is_history_kept: bool = False
    """Whether deleted data stays, because nobody compacts the server's history."""
    foreign_key: str = ""
    """A key of another program, if that is why the engine leaves the history alone."""


@runtime_checkable
class HasSpace(Protocol):
    """An `Engine` that can tell how full it is."""

    async def space(self) -> Space | None:
        """Return None if there is no limit, or the server does not say. Raises `Unavailable`."""
        ...


class OpenEngine(Protocol):
    """The function that opens an engine."""

    async def __call__(self, url: str, *, clock: Clock, entropy: Entropy) -> Engine:
        """Open the engine at `url`.

        Raises `InvalidConfiguration` if the URL or the settings behind it are invalid, `CorruptData` if the
        data cannot be read, and `Unavailable` if the engine cannot be reached.
        """
        ...


class DescribeEngine(Protocol):
    """The function that queries a server's properties without changing anything on the server."""

    async def __call__(self, url: str, *, entropy: Entropy) -> tuple[StoreGuarantees, ConnectionUsage | None]:
        """Return the guarantees of the engine's Store, and the server's connection limit if it has one.

        Raises the same errors as `OpenEngine`.
        """
        ...


Guarantees = tuple[StoreGuarantees | LogGuarantees | WireGuarantees, ...]
"""The guarantees of each of an engine's ports, for one configuration of the engine."""


class SchemaPlan(msgspec.Struct, frozen=True):
    """The pending migrations of an engine's own tables."""

    descriptions: tuple[str, ...] = ()
    sql: str = ""
    """A script for `psql` that applies the migrations. It may be run again after an interruption."""
    is_empty: bool = False
    """Whether there are no tables yet. Opening the engine would create them."""


class SchemaMigrations(Protocol):
    """Migrates an engine's own tables. `plan` and `apply` raise `CorruptData` for an unknown format."""

    async def plan(self) -> SchemaPlan:
        """Return the pending migrations, and change nothing."""
        ...

    async def read(self, prefix: str) -> list[Entry]:
        """Return the Store's entries below `prefix`. It is called only while a migration is pending."""
        ...

    async def apply(self, report: Callable[[str], object]) -> None:
        """Apply the pending migrations while nodes are running. `report` is told what they wait for."""
        ...


UPGRADE_THROUGH_0_3 = (
    "for data of Coterie 0.2, stop the app, install Coterie 0.3 (commit 9b3267f2), and run "
    "`coterie migrate TARGET` and your project's own migrations. Then install this release, and do the same"
)


def format_hint(found: int, *, current: int, of_0_2: int) -> str:
    """Say what to do with data in the format `found`. Coterie 0.2 wrote the format `of_0_2`."""
    if found > current:
        return "a newer version has migrated it. Install that version, or restore a backup"
    if found < of_0_2:
        return "data of Coterie 0.1 has no migration. Use an empty engine"
    return UPGRADE_THROUGH_0_3


class EngineDescriptor(msgspec.Struct, frozen=True, kw_only=True):
    """Describes an engine, so that Coterie can find and list it without importing it.

    A *reference* is a string of the form `package.module:name`. It is imported on first use, so an engine's
    client library has to be installed only where that engine is used.
    """

    name: str
    """The engine's name, which is also a URL scheme for the engine."""
    aliases: tuple[str, ...] = ()
    """Further URL schemes for the engine, for instance for TLS."""
    open: str = ""
    """Reference to an `OpenEngine` function. Empty if the engine has no Store or Log."""
    open_persistent: str = ""
    """Reference to an `OpenEngine` that also refuses a server which keeps no writes on disk, if one can."""
    describe: str = ""
    """Reference to a `DescribeEngine`, if `open` creates something on the server. `coterie check` uses it."""
    migrations: str = ""
    """Reference to a `SchemaMigrations` class that takes the URL, if the engine has tables of its own."""
    purpose: str = ""
    """For an engine without a Store or Log: what it is for. Shown as a hint if it is used as the engine."""
    open_participant: str = ""
    """Reference to an `OpenParticipant` function, or empty if there is none.

    The function opens a database of this kind that is not the app's engine, but commits together with that
    engine.
    """
    open_topic: str = ""
    """Reference to an `OpenTopic` function. Empty if the engine has no external topics."""
    open_rows: str = ""
    """Reference to an `OpenRows` function. Empty if the engine does not implement `Rows`."""
    cloudevents_prefix: str = "ce-"
    """The prefix of the headers that hold CloudEvents attributes in the engine's external topics."""
    guarantees: str = ""
    """Reference to a mapping from descriptions of configurations to their `Guarantees`.

    A description is a phrase such as "with three members", or empty for the default configuration. The
    strongest configuration comes first.
    """
    requirement: str = ""
    """What to install with pip when a module is missing, such as `coterie[redis]`."""

    @property
    def schemes(self) -> tuple[str, ...]:
        """All schemes of the engine's URLs."""
        return (self.name, *self.aliases)
