"""Adds timers and index records to a transaction, and reads and commits many keys in batches."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from ...errors import TooLarge
from ...ports.guarantees import Scope
from ...ports.store import Store
from .deadlines import deadline_of, with_deadline
from .fencing import unapplied

if TYPE_CHECKING:
    from .maps import StrongMap
    from .transactions import Transaction

__all__ = ["concurrently", "in_batches", "maintain", "read_checked", "read_many"]

T = TypeVar("T")
V = TypeVar("V")

_READS_AT_ONCE = 128


async def maintain(txn: Transaction) -> None:
    """Add the deadlines, timers and index records of a transaction's writes to it."""
    indexed: dict[StrongMap[Any], list[str]] = {}
    for stored, (mapping, ttl_s, keep_ttl) in txn._maintained.items():
        if ttl_s:
            for put in await mapping._catalog().expiry(mapping).with_timer(stored, txn._puts[stored], ttl_s):
                txn._puts[put.key] = put.value
        elif keep_ttl:
            txn._puts[stored] = with_deadline(txn._puts[stored], deadline_of(txn._reads[stored]))
        if mapping.indexes:
            indexed.setdefault(mapping, []).append(stored)
    for mapping, keys in indexed.items():
        await read_checked(txn, keys)
        for index in mapping.indexes.values():
            await index.records(mapping._catalog()).update(txn, keys)


async def read_checked(txn: Transaction, keys: Iterable[str]) -> None:
    """Add keys to what `txn` has read, so that its commit checks them."""
    unread = [key for key in keys if key not in txn._reads]
    txn._reads.update(zip(unread, await read_many(txn._store, unread, txn._read), strict=True))


async def read_many(store: Store, keys: Sequence[V], read: Callable[[V], Awaitable[T]]) -> list[T]:
    """Return `read(key)` for each key. A server answers concurrent reads in one request."""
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
    items: Sequence[T], size: int, commit: Callable[[Sequence[T]], Awaitable[object]]
) -> None:
    """Pass up to `size` items at a time to `commit`, and fewer once the engine has refused that many."""
    done = 0
    while batch := items[done : done + size]:
        try:
            await commit(batch)
        except TooLarge:
            if len(batch) == 1:
                raise
            size = len(batch) // 2
        else:
            done += len(batch)
        await asyncio.sleep(0)  # An embedded engine may answer without letting other tasks run.
