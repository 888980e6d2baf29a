"""What a split stores besides the entries of its maps, and where a key belongs. No I/O."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Literal, TypeAlias

import msgspec

from ....ports.codec import record_decoder
from ....ports.store import Commit, Entry, Put
from ..split import tables_prefix

__all__ = [
    "MAIN",
    "Guard",
    "Intent",
    "Keys",
    "Move",
    "Placement",
    "Sharding",
    "Table",
    "balanced",
    "encode",
    "read_changed",
    "read_guard",
    "read_table",
    "written",
]

PARTITIONS = 256
MAIN = "main"
"""The id of the app's main database. It has all partitions until one is moved."""

State: TypeAlias = Literal["open", "copying", "frozen", "incoming", "away"]


class Sharding(msgspec.Struct, frozen=True):
    """How a split assigns keys to partitions. Its methods take keys of the Store: `app/map/name/key`."""

    until: str
    maps: dict[str, bool]
    """Whether each map is kept per tenant, by its name."""

    def shard_key(self, stored: str) -> str:
        """Return the part of a key before `until`, with its tenant."""
        _, _, name, key = stored.split("/", 3)
        start = key.find("/") + 1 if self.maps[name] else 0
        end = key.find(self.until, start) if self.until else -1
        return key if end < 0 else key[:end]

    def pins(self, prefix: str) -> bool:
        """Return whether all keys that start with `prefix` have the same shard key."""
        return self.shard_key(prefix) == self.shard_key(prefix + "\0")

    def partition(self, stored: str) -> int:
        """Return the partition of a key. Stored data depends on this function, so it must never change."""
        text = self.shard_key(stored).encode(errors="replace")
        return hashlib.blake2b(text, digest_size=1).digest()[0] % PARTITIONS


class Placement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a partition is."""

    database: str = MAIN
    epoch: int = 0
    """How often it has moved."""
    base: int = 0
    """Added to the database's versions, so that they exceed all versions from before the last move."""

    def shown(self, entry: Entry) -> Entry:
        """Return an entry of the database with the version that programs see."""
        return Entry(entry.key, entry.value, entry.version + self.base)


class Move(msgspec.Struct, frozen=True):
    """Partitions on their way from one database to another."""

    source: str
    target: str
    partitions: tuple[int, ...]
    copied: int = 0
    """How many entries the mover has copied so far."""


class Table(msgspec.Struct, frozen=True):
    """The routing table of a split, in the main database."""

    id: str
    """The split's other databases are marked with it."""
    sharding: Sharding
    placements: tuple[Placement, ...] = msgspec.field(default_factory=lambda: (Placement(),) * PARTITIONS)
    plan: tuple[str, ...] = ()
    """The database that each partition should be in. Empty until the first move; then `until` is final."""
    move: Move | None = None
    urls: dict[str, str] = {}
    """Where each database was last seen, without secrets. Only for messages."""

    @property
    def owners(self) -> list[str]:
        """The database of each partition."""
        return [each.database for each in self.placements]

    @property
    def needed(self) -> set[str]:
        """The databases that have data or will get some."""
        return {*self.owners, *self.plan, *((self.move.source, self.move.target) if self.move else ())}

    @property
    def to_move(self) -> int:
        """How many partitions are not yet where the plan says."""
        return sum(now != planned for now, planned in zip(self.owners, self.plan, strict=False))

    def next_move(self) -> Move | None:
        """Return the move that is under way, or else the next one of the plan."""
        pairs = list(zip(self.owners, self.plan, strict=False))
        first = next((pair for pair in pairs if pair[0] != pair[1]), None)
        if self.move is not None or first is None:
            return self.move
        return Move(*first, tuple(number for number, pair in enumerate(pairs) if pair == first))


class Intent(msgspec.Struct, frozen=True, array_like=True):
    """Prepared writes that wait for the decision of the main database."""

    puts: tuple[Put, ...]
    deletes: tuple[str, ...]


class Guard(msgspec.Struct, frozen=True, array_like=True):
    """A partition's record beside its entries. Every commit to the partition checks its version."""

    state: State = "open"
    epoch: int = 0
    decided: int = 0
    """The last known version of the partition's decision in the main database."""
    intent: Intent | None = None
    """While there is one, the partition takes no other write."""


class Keys:
    """The keys of one split."""

    def __init__(self, app: str, name: str) -> None:
        own = f"{app}/split/{name}/"
        self.maps: str = f"{app}/map/"
        # In the main database:
        self.table: str = tables_prefix(app) + name
        self.mover: str = f"{own}mover"
        self.decisions: str = f"{own}decision/"
        # In each database:
        self.identity: str = f"{own}identity"
        self.guards: str = f"{own}guard/"
        self.changes: str = f"{own}changed/"

    def guard(self, partition: int) -> str:
        """Return the key of a `Guard`."""
        return f"{self.guards}{partition}"

    def changed(self, partition: int, keys: Sequence[str]) -> Put:
        """Return the record that tells the mover to copy `keys` again."""
        value = encode(keys)
        return Put(f"{self.changes}{partition}/{hashlib.blake2b(value, digest_size=16).hexdigest()}", value)


def written(writes: Commit | Intent) -> list[str]:
    """Return the keys that are put or deleted."""
    return [*(put.key for put in writes.puts), *writes.deletes]


def balanced(owners: Sequence[str], databases: Collection[str]) -> tuple[str, ...]:
    """Return a plan that gives `databases` equal shares, and moves as few partitions as possible."""
    counts = Counter(owners)
    share, extra = divmod(len(owners), len(databases))
    fullest = sorted(databases, key=lambda each: (-counts[each], each))
    room = Counter({each: share + (rank < extra) for rank, each in enumerate(fullest)})
    free = (room - counts).elements()
    plan = []
    for owner in owners:
        room[owner] -= 1
        plan.append(owner if room[owner] >= 0 else next(free))
    return tuple(plan)


encode: Callable[[object], bytes] = msgspec.msgpack.Encoder().encode
read_table: Callable[[bytes], Table] = record_decoder(Table, "a routing table")
read_guard: Callable[[bytes], Guard] = record_decoder(Guard, "a partition")
read_changed: Callable[[bytes], list[str]] = record_decoder(list[str], "changed keys")
