"""`MergedMap`: an eventual or causal map, as programs use it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from typing import Literal, TypeVar

from ...errors import (
    InvalidArgument,
    NotHereYet,
    Outcome,
    TooLarge,
    Unavailable,
    outcome_of,
)
from ...kernel.tenancy import Budgets, tenant_of, tenant_prefix
from ...ports.background import backoff_s
from ...ports.context import bound, current
from ..crdt import Delta, Dot, Entries, Mergeable, delete, is_absent
from ..strong import Item, MapChange
from ..strong.transactions import in_transaction
from .access import Access
from .log import Mutator
from .once import Once
from .spec import MapSpec

__all__ = ["MergedMap"]

M = TypeVar("M", bound=Mergeable)

MAX_KEY_BYTES = 1000
_WATCH_ATTEMPTS = 6


class MergedMap(MapSpec[M]):
    """A map from text to mergeable values. Every replica takes writes, also alone, and all of them converge.

    Declared with `app.map(name, type, consistency="eventual")`. Keys are non-empty text of up to 1,000 bytes.
    An absent key reads as an empty value. A write returns once it is on the disk of `write` replicas.

    In a handler, a workflow step, a job, an actor or an `@idempotent` method, a write is recorded in the
    engine, and is not repeated when the code runs again. In a transaction, it raises `InvalidArgument`.

    Not promised: a read may be stale, and even with quorums it is not linearizable.
    """

    def __repr__(self) -> str:
        return f"MergedMap({self.name!r}, {self.kind.name})"

    async def get(self, key: str, *, read: int = 1) -> M:
        """Return a snapshot of the value of `key`, merged from `read` replicas.

        Raises `Unavailable` if fewer answer.
        """
        access, stored = self._locate(key, "read", read)
        with access.operations.begin("get", self.name, stored):
            entries, _ = await access.read(self, stored, read)
        return self.kind.view(entries)

    async def update(self, key: str, fn: Callable[[M], object], *, write: int = 1, once: bool = True) -> M:
        """Call `fn` with a draft of the value, store what it does as one change, and return the new value.

        `fn` must have no other effect. If it raises, nothing changes. If fewer than `write` replicas confirm
        the change, `Unavailable` has the outcome `unknown`, and the change still spreads. A change of more
        than 4 MiB raises `TooLarge`. `once=False` saves two commits in the engine where code may run again,
        for a change that does no harm twice.
        """
        access, stored = self._locate(key, "write", write)
        access.operations.authorize("read", self.name, key)  # `fn` sees the value.
        return self.kind.view(await self._write(access, stored, self._edit(access, fn), write, once=once))

    async def put(self, key: str, value: object, *, write: int = 1) -> None:
        """Make `key` read as `value`: elements for a set, a number for a counter, a dict for a record.

        It replaces what the replica has seen. Concurrent changes still merge in. Errors are as for `update`.
        """
        access, stored = self._locate(key, "write", write)
        await self._write(
            access, stored, self._edit(access, lambda draft: self.kind.assign(draft, value)), write
        )

    async def delete(self, key: str, *, write: int = 1) -> None:
        """Remove all that the replica has seen of `key`. Concurrent changes survive."""
        access, stored = self._locate(key, "write", write)
        await self._write(access, stored, delete, write)

    def _edit(self, access: Access, fn: Callable[[M], object]) -> Mutator:
        return lambda entries, dot: self.kind.update(entries, fn, dot, access.now())

    async def _write(
        self, access: Access, stored: str, mutate: Mutator, quorum: int, *, once: bool = True
    ) -> Entries:
        call, changed = current(), False
        if in_transaction():
            raise self.no_transactions()
        as_step = call.bindings.get(Once) if once and call.execution else None
        write = access.write if as_step is None else partial(as_step.write, access)

        def noted(entries: Entries, dot: Dot) -> tuple[Delta | None, Entries]:
            nonlocal changed
            delta, entries = mutate(entries, dot)
            if delta is not None and self.per_tenant and (budgets := call.bindings.get(Budgets)):
                added = sum(
                    len(path) + len(content) for path, _, content in delta.changes if content is not None
                )
                if added and mutate is not delete:
                    budgets.charge(tenant_of(stored.partition("/")[2]), len(stored) + added)
            changed = delta is not None
            return delta, entries

        try:
            with access.operations.begin("update", self.name, stored):
                entries, _ = await write(self, stored, noted, quorum)
        except BaseException as error:
            changed = changed and outcome_of(error) is not Outcome.NOT_APPLIED
            raise
        finally:
            call.acted |= changed
        return entries

    async def scan(self, prefix: str = "", *, limit: int | None = None) -> AsyncGenerator[Item[M], None]:
        """Yield the keys that start with `prefix` and have a value, in order. `version` is always 0."""
        access, base = self._locate_prefix(prefix)
        count = 0
        async with aclosing(access.scan(self, base + prefix)) as rows:
            async for stored, entries in rows:
                if limit is not None and count >= limit:
                    return
                if not is_absent(entries):
                    count += 1
                    yield Item(stored[len(base) :], self.kind.view(entries), 0)

    async def watch(self, prefix: str = "", *, initial: bool = True) -> AsyncGenerator[MapChange[M], None]:
        """Yield each change of the keys that start with `prefix`, beginning with the values that exist.

        `initial=False` leaves those out. A slow watcher skips states, but never a key's newest one. `version`
        is always 0. Raises `Unavailable` if no replica answers for several seconds.
        """
        access, base = self._locate_prefix(prefix)
        known: dict[str, int] = {}
        failures = 0
        while True:
            unseen = dict.fromkeys(known)
            try:
                async with aclosing(access.watch(self, base + prefix)) as rows:
                    async for row in rows:
                        for stored, entries in [row] if row else [(key, Entries()) for key in unseen]:
                            unseen.pop(stored, None)
                            if _differs(known, stored, entries) and initial:
                                value = self.kind.view(entries) if stored in known else None
                                yield MapChange(stored[len(base) :], value, 0, deleted=value is None)
                        if row is None:
                            initial, failures = True, 0
            except Unavailable as error:
                failures += 1
                if failures >= _WATCH_ATTEMPTS or isinstance(error, NotHereYet):
                    raise
                await asyncio.sleep(backoff_s(failures, first_s=0.1, longest_s=2))

    def _bound(self) -> tuple[Access, str]:
        """Return the running node's binding, and what the stored keys of the running code start with."""
        access = bound(Access, self)
        return access, f"{self.name}/{tenant_prefix(self) if self.per_tenant else ''}"

    def _locate(self, key: str, action: Literal["read", "write"], quorum: int) -> tuple[Access, str]:
        if not self._checked(key):
            raise InvalidArgument(f"a key of the map {self.name!r} must not be empty")
        if type(quorum) is not int or not 1 <= quorum <= (self.replicas or 1000):
            raise InvalidArgument(
                f"{action}= must be a number of replicas from 1 to {self.replicas or 1000}, not {quorum!r}"
            )
        access, base = self._bound()
        if access.operations.has_rules:
            access.operations.authorize(action, self.name, key)
        return access, base + key

    def _locate_prefix(self, prefix: str) -> tuple[Access, str]:
        self._checked(prefix)
        access, base = self._bound()
        access.operations.authorize("read", self.name, "", lambda: {"prefix": prefix})
        return access, base

    def _checked(self, key: str) -> str:
        try:
            size = len(str.encode(key))
        except (TypeError, UnicodeError):
            raise InvalidArgument(f"a key of the map {self.name!r} must be text, not {key!r:.80}") from None
        if size > MAX_KEY_BYTES:
            raise TooLarge(f"a key of the map {self.name!r} has {size} bytes; the limit is {MAX_KEY_BYTES}")
        return key


def _differs(known: dict[str, int], key: str, entries: Entries) -> bool:
    """Record a fingerprint of a key's state in `known`, and return whether it has changed."""
    before = known.pop(key, None)
    if not is_absent(entries):
        known[key] = hash(entries)
    return known.get(key) != before
