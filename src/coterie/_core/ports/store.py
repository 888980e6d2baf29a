"""The `Store` port: linearizable versioned keys.

A store holds entries under string keys. All writes go through `commit`, which checks conditions and writes
all of its keys or none. Every commit has a `revision`, an integer, which becomes the version of each entry
that it writes; version 0 means that the key is absent. Fencing tokens, locks and optimistic transactions all
rest on these versions.

There is no single order of all commits, so that commits that share no key can run in parallel:

* The version of a key only increases, even if the key is deleted and written again.
* A commit that begins after another was acknowledged has a greater revision, even if their keys differ.
* Commits that overlap in time may become visible in any order, whatever their revisions.
* Commits are strictly serializable: they take effect one after the other, in an order that agrees with
  their checks and with real time.

A conformance suite checks the contract:

* A commit is atomic, and is as durable as `guarantees.durability` says before it returns.
* `get` after an acknowledged commit, by any client, returns that commit's entry or a later one.
* A failed `Check`, `KeyRange` or `Fence` has no effect: `Conflict` or `Fenced`, outcome `not_applied`.
* The `outcome` of any other error says truthfully whether the call may have been applied.
* Every call except a watch finishes, with its result or with `Unavailable` after the engine's timeout.
* When a lease expires or is revoked, its entries are deleted as if by one commit, or by several commits if
  the entries number more than half of `max_commit_keys`. No lease expires early.
* A watch eventually shows the latest state of each key, and shows the changes of a commit together.
"""

import math
from collections import Counter
from types import TracebackType
from typing import Protocol, Self, runtime_checkable

import msgspec

from ..errors import InvalidArgument, TooLarge
from .guarantees import Consistency, Durability, SharingScope

ABSENT = 0
"""The version of a key that has no entry."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """The value and version of a key. `lease` is the lease that the entry is attached to, or 0."""

    key: str
    value: bytes
    version: int
    lease: int = 0


def version_offset(store: Store) -> int:
    """Return how much higher the versions of a Store are than its engine's own. See `MovedStore`."""
    offset: int = getattr(store, "version_offset", 0)
    return offset


def version_of(entry: Entry | None) -> int:
    """Return the version to use in a `Check` for a result of `get`: `ABSENT` if `entry` is None."""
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
    commit must also have a `Check` for each entry that the scan returned, so this condition only has to
    detect new entries. `count` is the number of entries that the scan returned, and `revision` is the
    revision of its page.
    """

    prefix: str
    last: str
    count: int
    revision: int


class Fence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Require that no commit with the fence `name` has had a greater token.

    The store remembers the greatest token of each fence. So once a lock's next holder has committed, the
    store rejects a previous holder that was paused for longer than its lease (Kleppmann, 2016). A fence may
    have the same name as a key.
    """

    name: str
    token: int


class Commit(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Checks and writes that succeed or fail together. No key may appear twice among `puts` and `deletes`.

    Deleting an absent key is allowed and changes nothing. A commit that only checks is a linearizable read of
    versions.

    An engine may acknowledge a `relaxed` commit before the commit is on disk. Such a commit may be lost if
    the engine's machine loses power, in which case all later commits are lost too. So nothing that a caller
    has been told may rest on one.

    A `bulk` commit may have up to the engine's `max_bulk_keys`. It is for a writer that sends one at a time.
    """

    puts: tuple[Put, ...] = ()
    deletes: tuple[str, ...] = ()
    checks: tuple[Check, ...] = ()
    fences: tuple[Fence, ...] = ()
    ranges: tuple[KeyRange, ...] = ()
    relaxed: bool = False
    bulk: bool = False


class Change(msgspec.Struct, frozen=True, gc=False):
    """The new state of a key. `value` is None if the key was deleted or its lease has ended."""

    key: str
    value: bytes | None
    version: int


class ChangeBatch(msgspec.Struct, frozen=True, gc=False):
    """The changes of one or more whole commits. `revision` is at least the greatest version among them.

    A `snapshot` batch has every entry under the prefix: all other keys are absent. A watch sends a snapshot
    as its first batch, after the reader has fallen behind, and after the engine has failed to resume the
    watch. Between snapshots, the versions of each key increase. Commits that overlapped in time may arrive in
    any order.
    """

    revision: int
    changes: tuple[Change, ...]
    snapshot: bool = False


class Page(msgspec.Struct, frozen=True, gc=False):
    """A page of entries, ordered by the code points of their keys. `more` is true if more entries follow."""

    entries: tuple[Entry, ...]
    revision: int
    """The page reflects every commit that was acknowledged before a commit with this revision began."""
    more: bool


class StoreGuarantees(msgspec.Struct, frozen=True, kw_only=True):
    """The guarantees and limits of a Store. A starting node checks them against the app's declarations."""

    engine: str
    consistency: Consistency
    durability: Durability
    scope: SharingScope
    multi_key_commit: bool = True
    """Whether commits of several keys are atomic. If false, a commit that writes several keys is rejected."""
    max_key_bytes: int = 1024
    max_value_bytes: int = 1024 * 1024
    max_commit_keys: int = 128
    """The maximum total number of puts, deletes, checks, ranges and fences in one commit."""
    max_bulk_keys: int = 0
    """The higher limit for a `bulk` commit, or 0 if there is none."""
    min_lease_s: float = 1.0
    max_keys: int = 0
    """How many keys the engine handles well, or 0 for no limit. `coterie doctor` warns above this number."""
    notes: tuple[str, ...] = ()
    """Further facts that users should know about the engine, one sentence each."""


class Watch(Protocol):
    """An endless iterator of `ChangeBatch` objects. `aclose` stops it, even while `__anext__` is waiting.

    An engine subclasses this protocol and implements those two methods.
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
    """Linearizable versioned keys. The module docstring states the contract.

    Every method may raise `Unavailable` (whose outcome says whether a write may have been applied) and, for
    invalid arguments, `InvalidArgument` or `TooLarge`.
    """

    @property
    def guarantees(self) -> StoreGuarantees: ...

    async def get(self, key: str) -> Entry | None:
        """Return the entry of `key`, or None when it is absent."""
        ...

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        """Return up to `limit` entries (1 to 10,000) whose keys start with `prefix` and come after `after`.

        Each page is a snapshot of one moment. The next page may be from a later moment.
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
        """Create a lease that expires after `ttl_s` seconds unless it is renewed. Return its id (> 0)."""
        ...

    async def renew(self, lease: int) -> None:
        """Extend the lease to its full duration from now. Raises `LeaseLost` if it expired or was revoked."""
        ...

    async def revoke(self, lease: int) -> None:
        """End the lease now and delete its entries. Does nothing if the lease has already ended."""
        ...

    def watch(self, prefix: str) -> Watch:
        """Watch all keys that start with `prefix`. The first batch is a snapshot.

        An engine may track changes by *folder*, the part of `prefix` up to a slash. Watching `shop/flag` then
        makes every write under `shop/` more expensive, so keep watched keys in a folder of their own.
        """
        ...

    async def close(self) -> None:
        """Release all resources. Calls and watches in progress raise `Unavailable`. Idempotent."""
        ...


@runtime_checkable
class RemembersFailure(Protocol):
    """A `Store` that can tell `coterie doctor` why commits fail. Code that retries a commit does not."""

    def failure(self, within_s: float) -> str:
        """Return the error message of the last commit that raised `Unavailable`.

        Returns an empty string if no commit has done so in the last `within_s` seconds.
        """
        ...


def validate_key(key: str, max_bytes: int) -> None:
    """Raise `InvalidArgument` or `TooLarge` unless every engine can store `key`."""
    if type(key) is not str or not key:
        raise InvalidArgument(f"a key must be a non-empty str, got {key!r}")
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
        raise InvalidArgument(f"the key {key!r} contains a NUL character, which not every engine can store")


def validate_commit(commit: Commit, guarantees: StoreGuarantees) -> None:
    """Raise `InvalidArgument` or `TooLarge` unless `commit` is well formed and within the engine's limits."""
    puts = commit.puts
    deletes = commit.deletes
    checks = commit.checks
    fences = commit.fences
    ranges = commit.ranges
    max_key = guarantees.max_key_bytes
    max_value = guarantees.max_value_bytes
    keys = [put.key for put in puts]
    keys += deletes
    written = len(keys)
    keys += [check.key for check in checks] if checks else ()
    keys += [fence.name for fence in fences] if fences else ()
    for key in keys:
        # Fast path: almost every key is valid ASCII, so avoid the function call.
        if type(key) is not str or not (key and key.isascii()) or len(key) > max_key or "\0" in key:
            validate_key(key, max_key)
    for put in puts:
        if not isinstance(put.value, bytes):
            raise InvalidArgument(f"the value of {put.key!r} must be bytes, got {type(put.value).__name__}")
        if len(put.value) > max_value:
            raise TooLarge(f"the value of {put.key!r} has {len(put.value)} bytes; the limit is {max_value}")
    for read in ranges:
        validate_prefix(read.prefix)
        validate_prefix(read.last)
    if written > 1 and len(set(keys[:written])) != written:
        [(repeated, _)] = Counter(keys[:written]).most_common(1)
        raise InvalidArgument(f"duplicate key {repeated!r} among the puts and deletes of a commit")
    if written > 1 and not guarantees.multi_key_commit:
        raise InvalidArgument(f"{guarantees.engine} can write only one key in a commit, got {written}")
    total = len(keys) + len(ranges)
    max_keys = max_keys_of(guarantees, bulk=commit.bulk)
    if total > max_keys:
        raise TooLarge(f"a commit must have at most {max_keys} keys, got {total}")


def max_keys_of(guarantees: StoreGuarantees, *, bulk: bool) -> int:
    """Return how many keys a commit may name."""
    if bulk and guarantees.max_bulk_keys:
        return guarantees.max_bulk_keys
    return guarantees.max_commit_keys


def validate_prefix(prefix: str) -> None:
    """Raise `InvalidArgument` unless `prefix` is a str of valid Unicode; it may be empty."""
    if type(prefix) is not str:
        raise InvalidArgument(f"a prefix must be a str, got {prefix!r}")
    try:
        if not prefix.isascii():
            prefix.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"the prefix {prefix!r} is not valid Unicode: {error.reason}") from None


def validate_scan(prefix: str, after: str, limit: int) -> None:
    """Raise `InvalidArgument` unless these are valid arguments of `Store.scan`."""
    validate_prefix(prefix)
    validate_prefix(after)
    if type(limit) is not int or not 1 <= limit <= 10_000:
        raise InvalidArgument(f"limit must be between 1 and 10,000, got {limit!r}")


def validate_ttl(ttl_s: float, guarantees: StoreGuarantees) -> None:
    """Raise `InvalidArgument` unless the engine supports a lease of `ttl_s` seconds."""
    if not (guarantees.min_lease_s <= ttl_s < math.inf):
        raise InvalidArgument(
            f"a lease of {guarantees.engine} must be finite, and last at least {guarantees.min_lease_s} s, "
            f"got {ttl_s} s"
        )
