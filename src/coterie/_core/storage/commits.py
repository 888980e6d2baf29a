"""Helpers that merge several commits into one, or split a large commit to fit the engine's limits."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from ..ports.store import Check, Commit, Fence, KeyRange, Put, Store

EXECUTION_KEYS = 8
"""How many keys an execution may add to an effect's commit. Every effect must leave room for them."""


def size_of(commit: Commit) -> int:
    """Return how many keys of a commit count towards the engine's `max_commit_keys`."""
    return (
        len(commit.puts) + len(commit.deletes) + len(commit.checks) + len(commit.fences) + len(commit.ranges)
    )


def items_per_commit(store: Store, *, each: int = 1, reserve: int = 0) -> int:
    """Return how many items of `each` keys fit in a commit with `reserve` other keys. Always at least 1."""
    limits = store.guarantees
    return max(1, (limits.max_commit_keys - reserve) // each) if limits.multi_key_commit else 1


def piece_bytes(store: Store) -> int:
    """Return the chunk size in bytes for storing large values. Each chunk leaves room for an envelope."""
    return min(256 * 1024, store.guarantees.max_value_bytes // 2)


def joined(*commits: Commit) -> Commit:
    """Merge `commits` into one atomic commit. No two of them may write the same key."""
    puts: list[Put] = []
    deletes: list[str] = []
    checks: list[Check] = []
    fences: list[Fence] = []
    ranges: list[KeyRange] = []
    for commit in commits:
        puts += commit.puts
        deletes += commit.deletes
        checks += commit.checks
        fences += commit.fences
        ranges += commit.ranges
    once = dict.fromkeys
    return Commit(tuple(puts), tuple(deletes), tuple(once(checks)), tuple(once(fences)), tuple(once(ranges)))


def in_parts(store: Store, commit: Commit, *, reserve: int = 0) -> Iterator[Commit]:
    """Split writes that need not be atomic into commits that fit the limits of `store`.

    Each part carries all the conditions of `commit`, and leaves room for `reserve` more keys. A commit that
    writes nothing yields no parts.
    """
    puts = commit.puts
    deletes = commit.deletes
    size = items_per_commit(store, reserve=reserve + size_of(commit) - len(puts) - len(deletes))
    while puts or deletes:
        rest = max(0, size - len(puts))
        yield replace(commit, puts=puts[:size], deletes=deletes[:rest])
        puts = puts[size:]
        deletes = deletes[rest:]


async def erase(store: Store, keys: Iterable[str], checks: tuple[Check, ...] = ()) -> None:
    """Delete any number of keys, in the given order. Raises `Conflict` as soon as one of `checks` fails."""
    for part in in_parts(store, Commit((), tuple(keys), checks)):
        await store.commit(part)
