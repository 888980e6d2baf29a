"""The `Store` port: linearizable versioned keys.

A store holds entries under string keys. All writes go through `commit`, which checks conditions and writes
all of its keys or none. Every commit has a `revision`, an integer, which becomes the version of each entry
that it writes; version 0 means that the key is absent. Fencing tokens, locks and optimistic transactions all
rest on these versions.

There is no single order of all commits, so that commits that share no key can run in parallel:

* The version of a key only rises, even if the key is deleted and written again.
* A commit that begins after another one was acknowledged has the greater revision, also on other keys.
* Commits that overlap in time may become visible in any order, whatever their revisions.
* Commits are strictly serializable: they take effect one after the other, in an order that agrees with
  their checks and with real time.

A conformance suite (see docs/new-engine.md) checks the contract:

* A commit is atomic, and is durable as `guarantees.durability` says before it returns.
* `get` after an acknowledged commit, by any client, returns that commit's entry or a later one.
* A failed `Check`, `KeyRange` or `Fence` has no effect: `Conflict` or `Fenced`, outcome `not_applied`.
* The `outcome` of any other error says truthfully whether the call may have been applied.
* Every call but a watch ends, with its result or with `Unavailable` after the engine's timeout.
* When a lease ends, its entries are deleted as by a commit, or by several if there are more than
  half of `max_commit_keys`. No lease ends before its time.
* A watch always shows the newest state of each key in the end, and the changes of a commit together.
"""

from __future__ import annotations

import math
from types import TracebackType
from typing import Protocol, Self, runtime_checkable

import msgspec

from ..errors import InvalidArgument, TooLarge
from .guarantees import Consistency, Durability, SharingScope

__all__ = [
    "ABSENT",
    "Change",
    "ChangeBatch",
    "Check",
    "Commit",
    "Entry",
    "Fence",
    "KeyRange",
    "Page",
    "Put",
    "RemembersFailure",
    "Store",
    "StoreGuarantees",
    "Watch",
    "validate_commit",
    "validate_key",
    "validate_prefix",
    "validate_scan",
    "validate_ttl",
    "version_of",
]

ABSENT = 0
"""The version of a key that has no entry."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """The value and version of a key. `lease` is the lease that the entry is deleted with, or 0."""

    key: str
    value: bytes
    version: int
    lease: int = 0


def version_of(entry: Entry | None) -> int:
    """Return the version for a `Check` of what `get` has returned."""
    return ABSENT if entry is None else entry.version


class Put(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Write `value` under `key`. If `lease` is not 0, the entry is deleted when that lease ends."""

    key: str
    value: bytes
    lease: int = 0


class Check(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Require that the version of `key` is `version`; `ABSENT` requires that there is no entry."""

    key: str
    version: int


class KeyRange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Require that a range of keys has the entries that a `scan` has returned, and no others.

    The range is all keys that start with `prefix` and do not come after `last` (empty for no bound). The
    commit must also have a `Check` for each entry that the scan returned. So only new entries remain to be
    found: `count` is the number of entries that there were, and `revision` that of the page.
    """

    prefix: str
    last: str
    count: int
    revision: int


class Fence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Require that no commit with the fence `name` has had a greater token.

    The store remembers the greatest token of each fence. So it refuses the holder of a lock that was paused
    for longer than its lease, once the next holder has committed (Kleppmann, 2016). Fences and keys may have
    the same names.
    """

    name: str
    token: int


class Commit(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Checks and writes that succeed or fail together. No key may appear twice among `puts` and `deletes`.

    Deleting an absent key is allowed and changes nothing. A commit that only checks is a linearizable read
    of versions.

    A `relaxed` commit may be lost if the machine of the engine loses power; then all later commits are lost,
    too. An engine may acknowledge it before it is on the disk.
    """

    puts: tuple[Put, ...] = ()
    deletes: tuple[str, ...] = ()
    checks: tuple[Check, ...] = ()
    fences: tuple[Fence, ...] = ()
    ranges: tuple[KeyRange, ...] = ()
    relaxed: bool = False


class Change(msgspec.Struct, frozen=True, gc=False):
    """The new state of a key. `value` is None if the key was deleted or its lease has ended."""

    key: str
    value: bytes | None
    version: int


class ChangeBatch(msgspec.Struct, frozen=True, gc=False):
    """The changes of one or more whole commits. `revision` is at least the greatest version among them.

    A `snapshot` has every entry under the prefix: all other keys are absent. The first batch of a watch is a
    snapshot. So is the next batch after the reader was too slow, or the engine could not resume the watch.
    Between snapshots the versions of each key rise. Commits that overlapped in time may come in any order.
    """

    revision: int
    changes: tuple[Change, ...]
    snapshot: bool = False


class Page(msgspec.Struct, frozen=True, gc=False):
    """Entries, ordered by the code points of their keys. `more` says whether others follow."""

    entries: tuple[Entry, ...]
    revision: int
    """The page shows every commit that was acknowledged before one with this revision began."""
    more: bool


class StoreGuarantees(msgspec.Struct, frozen=True, kw_only=True):
    """What a store guarantees. When a node starts, it compares this with what the app declares."""

    engine: str
    consistency: Consistency
    durability: Durability
    scope: SharingScope
    multi_key_commit: bool = True
    """Commits of several keys are atomic; otherwise a commit with more than one key is refused."""
    max_key_bytes: int = 1024
    max_value_bytes: int = 1024 * 1024
    max_commit_keys: int = 128
    """How many puts, deletes, checks, ranges and fences one commit may have in all."""
    min_lease_s: float = 1.0
    lease_s: float = 3.0
    """The default lease of nodes. It is longer than a failover of the engine."""
    max_keys: int = 0
    """How many keys the engine carries well; 0 for no such limit. `coterie doctor` warns of more."""
    notes: tuple[str, ...] = ()
    """What else users should know, one sentence each."""


class Watch(Protocol):
    """An endless iterator over batches. `aclose` ends it, even while `__anext__` waits.

    An engine subclasses it and writes these two methods.
    """

    async def __anext__(self) -> ChangeBatch: ...

    async def aclose(self) -> None: ...

    def __aiter__(self) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        await self.aclose()


class Store(Protocol):
    """Linearizable versioned keys; see the module for the contract.

    Every method may raise `Unavailable` (whose outcome says whether a write may have been applied)
    and, for arguments that can never be right, `InvalidArgument` or `TooLarge`.
    """

    @property
    def guarantees(self) -> StoreGuarantees: ...

    async def get(self, key: str) -> Entry | None:
        """Return the entry of `key`, or None when it is absent."""
        ...

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        """Return up to `limit` entries (1 to 10,000) whose keys start with `prefix` and come after `after`.

        A page shows the store at one moment. The next page may show it at a later one.
        """
        ...

    async def commit(self, commit: Commit) -> int:
        """Apply all of `commit` or nothing, and return its revision.

        Raises `Conflict` if a check or a range fails, `Fenced` if a fence does, and `LeaseLost` if the lease
        of a put has ended, all with the outcome `not_applied`. A commit that writes nothing returns a
        revision that no earlier commit exceeds.
        """
        ...

    async def grant(self, ttl_s: float) -> int:
        """Create a lease that ends after `ttl_s` seconds unless it is renewed; return its id (> 0)."""
        ...

    async def renew(self, lease: int) -> None:
        """Let the lease last for its full time from now on. Raises `LeaseLost` if it has ended."""
        ...

    async def revoke(self, lease: int) -> None:
        """End the lease now, and delete its entries. Does nothing if it has ended."""
        ...

    def watch(self, prefix: str) -> Watch:
        """Watch all keys that start with `prefix`. The first batch is a snapshot."""
        ...

    async def close(self) -> None:
        """Release all resources. Calls and watches under way raise `Unavailable`. Idempotent."""
        ...


@runtime_checkable
class RemembersFailure(Protocol):
    """A `Store` that can tell the doctor why commits fail. The work that retries them tells nobody."""

    def failure(self, within_s: float) -> str:
        """Return the error of the last commit that raised `Unavailable`, if that was recent; or else ""."""
        ...


def validate_key(key: str, max_bytes: int) -> None:
    """Raise `InvalidArgument` or `TooLarge` unless `key` is one that every engine can hold."""
    if type(key) is not str or not key:
        raise InvalidArgument(f"a key must be a non-empty str, not {key!r}")
    if key.isascii():
        size = len(key)
    else:
        try:
            size = len(key.encode())
        except UnicodeEncodeError as error:
            raise InvalidArgument(f"the key {key!r} is not valid Unicode: {error.reason}") from None
    if size > max_bytes:
        raise TooLarge(f"the key {key[:40]!r}… has {size} bytes; the limit is {max_bytes}")
    if "\0" in key:
        raise InvalidArgument(f"the key {key!r} holds a NUL character, which not every engine can store")


def validate_commit(commit: Commit, guarantees: StoreGuarantees) -> None:
    """Raise `InvalidArgument` or `TooLarge` unless `commit` is one that the engine can hold."""
    puts, deletes, checks = commit.puts, commit.deletes, commit.checks
    fences, ranges = commit.fences, commit.ranges
    max_key, max_value = guarantees.max_key_bytes, guarantees.max_value_bytes
    keys = [put.key for put in puts]
    keys += deletes
    written = len(keys)
    keys += [check.key for check in checks] if checks else ()
    keys += [fence.name for fence in fences] if fences else ()
    for key in keys:
        # Almost every key is right, and is seen to be so without a call.
        if type(key) is not str or not (key and key.isascii()) or len(key) > max_key or "\0" in key:
            validate_key(key, max_key)
    for put in puts:
        if not isinstance(put.value, bytes):
            raise InvalidArgument(f"the value of {put.key!r} must be bytes, not {type(put.value).__name__}")
        if len(put.value) > max_value:
            raise TooLarge(f"the value of {put.key!r} has {len(put.value)} bytes; the limit is {max_value}")
    for read in ranges:
        validate_prefix(read.prefix)
        validate_prefix(read.last)
    if written > 1 and len(set(keys[:written])) != written:
        raise InvalidArgument("a commit names a key twice among its puts and deletes")
    if written > 1 and not guarantees.multi_key_commit:
        raise InvalidArgument(f"{guarantees.engine} writes one key a commit; this one names {written}")
    total = len(keys) + len(ranges)
    if total > guarantees.max_commit_keys:
        raise TooLarge(f"a commit names {total} keys; the limit is {guarantees.max_commit_keys}")


def validate_prefix(prefix: str) -> None:
    """Raise `InvalidArgument` unless `prefix` is a str of valid Unicode; it may be empty."""
    if type(prefix) is not str:
        raise InvalidArgument(f"a prefix must be a str, not {prefix!r}")
    try:
        prefix.isascii() or prefix.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"the prefix {prefix!r} is not valid Unicode: {error.reason}") from None


def validate_scan(prefix: str, after: str, limit: int) -> None:
    """Raise `InvalidArgument` unless these are valid arguments of `Store.scan`."""
    validate_prefix(prefix)
    validate_prefix(after)
    if type(limit) is not int or not 1 <= limit <= 10_000:
        raise InvalidArgument(f"limit must be between 1 and 10,000, not {limit!r}")


def validate_ttl(ttl_s: float, guarantees: StoreGuarantees) -> None:
    """Raise `InvalidArgument` unless a lease of `ttl_s` seconds is one that the engine can keep."""
    if not (guarantees.min_lease_s <= ttl_s < math.inf):
        raise InvalidArgument(
            f"a lease of {guarantees.engine} must last at least {guarantees.min_lease_s} s and not forever, "
            f"not {ttl_s} s"
        )
