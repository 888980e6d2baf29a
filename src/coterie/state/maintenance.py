"""Adds timers and index records to a transaction, and reads and commits many keys in batches."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from ..errors import TooLarge
from ..ports.guarantees import Scope
from ..ports.store import Entry, Store
from .deadlines import deadline_of, with_deadline
from .fencing import unapplied

if TYPE_CHECKING:
    from .catalog import Catalog
    from .maps import StrongMap
    from .transactions import Transaction

__all__ = ["concurrently", "in_batches", "maintain", "read_many"]

T = TypeVar("T")
V = TypeVar("V")

_READS_AT_ONCE = 128


async def maintain(txn: Transaction, catalog: Catalog) -> None:
    """Add the deadlines, timers and index records of a transaction's writes to it."""
    needed = [key for key, each in txn._maintained.items() if each.mapping.indexes or each.ttl_s]
    unread = [key for key in needed if key not in txn._reads]
    formers = txn._reads | dict(zip(unread, await read_many(txn._store, unread, txn._read), strict=True))
    for stored, (mapping, ttl_s, keep_ttl) in txn._maintained.items():
        former, key = formers.get(stored), stored.split("/", 3)[3]
        before = deadline_of(former)
        if before or ttl_s:
            expiry = catalog.expiry(mapping)
            after = await expiry.deadline_after(ttl_s) if ttl_s else before if keep_ttl else 0
            if before and before != after:
                txn._deletes.add(expiry.timer(stored, before))
            if after:
                txn._puts[stored] = with_deadline(txn._puts[stored], after)
                txn._puts[expiry.timer(stored, after)] = b""
        for index in mapping.indexes.values():
            txn._reads[stored] = former
            await index.records(catalog).update(txn, stored, former)
        for id_ in catalog.undeclared.get(mapping.name, ()):
            txn._puts[f"{catalog.derived(mapping.name)}{id_}/pending/|{key}"] = b""


async def read_many(
    store: Store, keys: Sequence[str], read: Callable[[str], Awaitable[Entry | None]] | None = None
) -> list[Entry | None]:
    """Read keys with `read`, by default `store.get`. A server answers concurrent reads in one request."""
    read = read or store.get
    if len(keys) > 1 and store.guarantees.scope is Scope.NETWORK:
        return await concurrently(read, keys)
    return [await unapplied(read(key)) for key in keys]  # A task would cost more than the read.


async def concurrently(read: Callable[[V], Awaitable[T]], keys: Sequence[V]) -> list[T]:
    """Return `read(key)` for each key, with a bounded number under way."""
    found: list[T] = []
    for start in range(0, len(keys), _READS_AT_ONCE):
        found += await unapplied(asyncio.gather(*map(read, keys[start : start + _READS_AT_ONCE])))
    return found


async def in_batches(
    mapping: StrongMap[Any],
    items: Iterable[tuple[str, T]],
    size: int,
    commit: Callable[[Sequence[T]], Awaitable[object]],
) -> None:
    """Pass up to `size` items at a time to `commit`, and fewer once the engine has refused that many.

    Each item comes with the key in the Store that it belongs to. A batch stays within one shard.
    """
    shards: dict[str, list[T]] = {}
    for stored, item in items:
        shards.setdefault(mapping.shard_key(stored), []).append(item)
    for shard in shards.values():
        done = 0
        while batch := shard[done : done + size]:
            try:
                await commit(batch)
            except TooLarge:
                if len(batch) == 1:
                    raise
                size = len(batch) // 2
            else:
                done += len(batch)
            await asyncio.sleep(0)  # An embedded engine may answer without letting other tasks run.
