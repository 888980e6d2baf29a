"""Counters that any number of writers change without conflicts.

An addition writes a new entry, a delta, and reads nothing. A counter's value is the sum of its deltas. Now
and then a writer or a reader compacts them: one commit replaces many deltas by their sum.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Literal

from ...errors import Conflict, InvalidArgument, Overloaded
from ...kernel import Attempts
from ...kernel.commits import EXECUTION_KEYS, fitting
from ...kernel.executions import begin_step, recorded, recorded_scan
from ...kernel.reading import pages
from ...kernel.synchronous import Synchronous
from ...ports.context import current
from ...ports.store import Check, Commit, Entry, Put, Store
from .binding import MapBinding, binding_of
from .catalog import Catalog
from .draft import Draft
from .fencing import Fencing
from .values import MapValues

__all__ = ["StrongCounter"]

_PAGE = 1000
"""Every engine reads so many keys as one snapshot."""
_COMPACT_EVERY = 32


def _escaped(key: str) -> str:
    head, slash, tail = key.partition("/")
    return head + slash + tail.replace("%", "%25").replace("#", "%23")


class StrongCounter(Synchronous):
    """Linearizable whole numbers by key, which start at 0. Declared with `app.counter(name)`.

    An addition does not return the new value and cannot enforce a bound. Use a map for that.
    """

    def __init__(self, deltas: MapValues[str]) -> None:
        self.name: str = deltas.name
        self.deltas: MapValues[str] = deltas
        """The map that holds them. As text, because a sum can exceed MessagePack's 64 bits."""

    def __repr__(self) -> str:
        return f"StrongCounter({self.name!r})"

    async def add(self, key: str, amount: int = 1, *, fence: Fencing | None = None) -> None:
        """Add `amount`, which may be negative. Within an execution, such as an idempotent call, only once.

        Raises `Unavailable`, whose outcome says whether it may have been added, or `Fenced` as `put` does.
        """

        async def change(draft: Draft) -> None:
            self.draft_add(draft, key, amount)

        binding, prefix = self._locate(key, "write")
        await binding.transact(begin_step(binding.named("add", prefix), str(amount)), fence, change)

    async def get(self, key: str) -> int:
        """Return the sum of all additions, including every one that was acknowledged before this call."""
        binding, prefix = self._locate(key, "read")
        return int(await recorded(binding.named("get", prefix), partial(self._total, binding, prefix), str))

    async def _total(self, binding: MapBinding[str], prefix: str) -> str:
        deltas = await self._snapshot(binding, prefix, _PAGE)
        if len(deltas) > _COMPACT_EVERY:
            await self._compact_once(binding.store, prefix)
        return str(self._sum(deltas))

    async def scan(self, prefix: str = "") -> AsyncGenerator[tuple[str, int], None]:
        """Iterate over the keys that start with `prefix` and their sums. Like `get` for each key."""
        binding = binding_of(self.deltas)
        name = binding.named("scan", binding.locate_prefix(prefix))
        async with aclosing(recorded_scan(name, partial(self._totals, prefix), str)) as totals:
            async for key, total in totals:
                yield key, int(total)

    async def _totals(self, prefix: str, after: str) -> AsyncGenerator[tuple[str, str, str], None]:
        binding, last = binding_of(self.deltas), ""
        scope = binding.locate_prefix(prefix).removesuffix(prefix)
        async for page in pages(binding.store, scope + _escaped(prefix)):
            for delta in page:
                head, slash, tail = delta.key[len(scope) :].rpartition("/#/")[0].partition("/")
                key = head + slash + tail.replace("%23", "#").replace("%25", "%")
                place = f"{scope}{_escaped(key)}/#/"
                if key and key != last and key.startswith(prefix) and place > after:
                    yield place, (last := key), await self._total(binding, place)

    async def delete(self, key: str, *, fence: Fencing | None = None) -> None:
        """Reset a counter to 0 and free its space. Concurrent additions may count as later ones."""
        binding, prefix = self._locate(key, "write")

        async def change(draft: Draft) -> None:
            deltas = await self._snapshot(binding, prefix, _batch(binding.store))
            draft.reads.update((each.key, each) for each in deltas)
            draft.deletes.update(draft.reads)

        await binding.transact(begin_step(binding.named("delete", prefix)), fence, change)

    def _locate(self, key: str, action: Literal["read", "write"]) -> tuple[MapBinding[str], str]:
        binding = binding_of(self.deltas)
        scope = binding.locate(key, action).removesuffix(key)
        return binding, f"{scope}{_escaped(key)}/#/"

    def draft_add(self, draft: Draft, key: str, amount: int) -> None:
        """Add to a counter in `draft`, which gets one delta for each key."""
        if type(amount) is not int or amount.bit_length() > 128:
            raise InvalidArgument(
                f"{self!r} adds whole numbers of up to 128 bits, and cannot add this {type(amount).__name__}",
                hint="count in a smaller unit, such as cents",
            )
        binding, prefix = self._locate(key, "write")
        draft.ask("add", prefix, str(amount), keys=self.deltas.encrypt)
        if stored := next((each for each in draft.puts if each.startswith(prefix)), None):
            amount += self._sum([Entry(stored, draft.puts[stored], 0)])
        else:
            stored = prefix + binding.entropy.identifier()
            if not binding.entropy.randbelow(_COMPACT_EVERY):
                # Writers wait for it, so they cannot add deltas faster than they compact them.
                draft.defer(prefix, lambda _: self._compact_once(binding.store, prefix))
        binding.draft_put(draft, stored, str(amount))

    def _sum(self, deltas: Sequence[Entry]) -> int:
        return sum(int(self.deltas.decode(each)) for each in deltas)

    async def _snapshot(self, binding: MapBinding[str], prefix: str, limit: int) -> Sequence[Entry]:
        """Return all deltas of one moment, after compacting them to at most `limit`."""
        async for _ in Attempts(binding.entropy):
            page = await binding.store.scan(prefix, limit=limit)
            if not page.more:
                return page.entries
            await self._compact_once(binding.store, prefix)
        raise Overloaded(f"{self!r} changes too fast to be read", hint="add larger amounts less often")

    async def _compact_once(self, store: Store, prefix: str) -> None:
        await current().bindings[Catalog].upkeep.shared(prefix, partial(self._compact, store, prefix))

    async def _compact(self, store: Store, prefix: str) -> None:
        async def merge(batch: Sequence[Entry]) -> None:
            first, *others = (each.key for each in batch)
            total = self.deltas.sealed(first, self.deltas.codec.encode(str(self._sum(batch))))
            checks = tuple(Check(each.key, each.version) for each in batch)
            with suppress(Conflict):  # Another process has compacted some of them.
                await store.commit(Commit((Put(first, total),), tuple(others), checks))

        deltas, size = (await store.scan(prefix, limit=_PAGE)).entries, _batch(store)
        await asyncio.gather(*(merge(deltas[at : at + size]) for at in range(0, len(deltas) - 1, size)))


def _batch(store: Store) -> int:
    """Return how many deltas one commit replaces. Each takes a check and a deletion."""
    return max(2, fitting(store, each=2, reserve=EXECUTION_KEYS + 4))  # And a new delta, and a fence.
