"""Commits as values: joining several into one, and cutting a large one into parts that the engine takes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from ..ports.store import Check, Commit, Fence, KeyRange, Put, Store

__all__ = ["EXECUTION_KEYS", "erase", "fitting", "in_parts", "joined", "piece_bytes", "size_of"]

EXECUTION_KEYS = 8
"""How many keys an execution may add to the commit of an effect. Every effect leaves room for them."""


def size_of(commit: Commit) -> int:
    """Return how many keys of a commit count towards the engine's `max_commit_keys`."""
    return (
        len(commit.puts) + len(commit.deletes) + len(commit.checks) + len(commit.fences) + len(commit.ranges)
    )


def fitting(store: Store, *, each: int = 1, reserve: int = 0) -> int:
    """Return how many items of `each` keys fit into a commit beside `reserve` other keys; at least one."""
    limits = store.guarantees
    return max(1, (limits.max_commit_keys - reserve) // each) if limits.multi_key_commit else 1


def piece_bytes(store: Store) -> int:
    """Return the size of the pieces in which to keep what is large. Each leaves room for an envelope."""
    return min(256 * 1024, store.guarantees.max_value_bytes // 2)


def joined(*commits: Commit) -> Commit:
    """Return the commit that does what all of these do, or nothing. No two of them may write the same key."""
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
    """Cut writes that need not be atomic into commits that `store` takes, with room for `reserve` more keys.

    Each part has all the conditions of `commit`. A commit that writes nothing has no parts.
    """
    puts, deletes = commit.puts, commit.deletes
    size = fitting(store, reserve=reserve + size_of(commit) - len(puts) - len(deletes))
    while puts or deletes:
        rest = max(0, size - len(puts))
        yield replace(commit, puts=puts[:size], deletes=deletes[:rest])
        puts, deletes = puts[size:], deletes[rest:]


async def erase(store: Store, keys: Iterable[str], checks: tuple[Check, ...] = ()) -> None:
    """Delete any number of keys, in their order. Raises `Conflict` as soon as one of `checks` fails."""
    for part in in_parts(store, Commit((), tuple(keys), checks)):
        await store.commit(part)
