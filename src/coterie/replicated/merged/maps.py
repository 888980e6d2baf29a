"""`MergedMap`: an eventual or causal map, as programs use it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Literal, TypeVar

from coterie.errors import InvalidArgument, NotHereYet, Outcome, TooLarge, Unavailable, outcome_of
from coterie._core.kernel.executions import Ask, Execution, NoEffects, current_scope, digest_of, keep_reads, recorded, recorded_scan, recording
from coterie._core.kernel.synchronous import Synchronous
from coterie._core.ports.background import backoff_s
from coterie._core.ports.context import bound, current
from ..crdt import EMPTY, Delta, Dot, Entries, Mergeable, is_absent
from ..crdt.deadlines import drop_deadline, has_expired, set_deadline
from ..crdt.entries import Draft
from ..crdt.untyped import erase
from coterie._core.state.strong import Item, MapChange
from .access import Access
from .changes import NO_DOT
from .skew import CheckedClock
from .spec import MapSpec

__all__ = ["MergedMap"]

M = TypeVar("M", bound=Mergeable)

MAX_KEY_BYTES = 1000
_WATCH_ATTEMPTS = 6


class MergedMap(MapSpec[M], Synchronous):
    """A map from text to mergeable values. Every node takes writes, also alone, and all of them converge.

    Declared with `app.map(name, type, consistency="eventual")`. Keys are non-empty text of up to 1,000 bytes.
    An absent key reads as an empty value. A write returns once it is on its node's disk, and reaches the
    engine a moment later. With `durable=True` it first reads all that the engine has, and returns once the
    engine has it. With `fresh=True` a read does the first of these. Both raise `Unavailable` without the
    engine.

    In a handler, a workflow step, a schedule, an actor or an `@idempotent` method, a write goes through the
    engine, and is not repeated when the code runs again. In a transaction, it raises `InvalidArgument`.

    Not promised: a plain read may be stale, and a plain write is lost with its disk until the engine has it.
    """

    def __repr__(self) -> str:
        return f"MergedMap({self.name!r}, {self.kind.name})"

    async def get(self, key: str, *, fresh: bool = False) -> M:
        """Return a snapshot of the value of `key`."""
        access, stored = self._locate(key, "read", fresh=fresh)

        async def live() -> Entries:
            with access.operations.begin("get", self.name, stored):
                return self.visible(await access.read(self, stored, fresh=fresh), access.clock.now())

        async def encoded() -> bytes:
            return (await live()).encode()

        if recording() is None:
            return self.kind.view(await live())
        return self.kind.view(Entries.decode(await recorded(f"get {self.name}", encoded, bytes, stored)))

    async def update(
        self, key: str, fn: Callable[[M], object], *, durable: bool = False, once: bool = True
    ) -> M:
        """Call `fn` with a draft of the value, store what it does as one change, and return the new value.

        `fn` must have no other effect. If it raises, nothing changes. If the engine does not take a `durable`
        change, `Unavailable` has the outcome `unknown`, and the change still spreads. A change of more than
        512 KiB raises `TooLarge`. Where code may run again, `once=False` makes a change that does no harm
        twice without a commit in the Store.
        """
        access, stored = self._locate(key, "write", durable=durable, once=once)
        access.operations.authorize("read", self.name, key)  # `fn` sees the value.
        return self.kind.view(await self._write(access, stored, fn, durable=durable, once=once))

    async def put(self, key: str, value: object, *, durable: bool = False) -> None:
        """Make `key` read as `value`: elements for a set, a number for a counter, a dict for a record.

        It replaces what its node has seen. Concurrent changes still merge in. Errors are as for `update`.
        """
        access, stored = self._locate(key, "write", durable=durable)
        await self._write(access, stored, lambda draft: self.kind.assign(draft, value), durable=durable)

    async def delete(self, key: str, *, durable: bool = False) -> None:
        """Remove all that its node has seen of `key`. Concurrent changes survive."""
        access, stored = self._locate(key, "write", durable=durable)
        await self._write(access, stored, None, durable=durable)

    def _digest(self, edit: Callable[[M], object] | None, captured: bytes) -> bytes:
        """Return what an execution knows a change by: what it does to an empty value, and has captured."""
        try:
            delta = None if edit is None else self.kind.update(Entries(), edit, NO_DOT, 0.0)[0]
        except Exception:  # noqa: BLE001 - the program's own function, which may need a value
            delta = None
        return digest_of((edit is None, delta and delta.changes, captured))

    def _edited(
        self, entries: Entries, edit: Callable[[M], object] | None, dot: Dot, clock: CheckedClock
    ) -> tuple[Delta | None, Entries]:
        """Return the delta and the entries after `edit`, or after a deletion."""
        draft = Draft(entries, dot, now_s := clock.now())
        if edit is None or (self.ttl_s and has_expired(entries, now_s)):
            erase(draft)
        if edit is not None:
            self.kind.edit(draft, edit)
            if not self.ttl_s:  # An earlier version of the program may have had one, and a later one may.
                drop_deadline(draft)
            elif not is_absent(draft.entries):
                set_deadline(draft, clock.after(self.ttl_s))
        return draft.finish()

    async def _write(
        self,
        access: Access,
        stored: str,
        edit: Callable[[M], object] | None,
        *,
        durable: bool,
        once: bool = True,
    ) -> Entries:
        """Change a value by `edit`, or delete it."""
        call, changed = current(), False
        if isinstance(current_scope(), NoEffects):
            raise self.no_transactions()
        execution = recording()
        if execution is not None and not once:
            await keep_reads(execution)

        def noted(entries: Entries, dot: Dot) -> tuple[Delta | None, Entries]:
            nonlocal changed
            delta, entries = self._edited(entries, edit, dot, access.clock)
            changed = delta is not None
            return delta, entries

        try:
            with access.operations.begin("update", self.name, stored):
                if execution is not None and once and access.has_outbox:
                    with execution.running(edit) as captured:
                        ask = Ask(f"update {stored}", self._digest(edit, captured.digest), captured.held)
                        entries = await access.write_once(self, stored, noted, execution, ask, fresh=durable)
                else:  # Work that has ended is not done again, so its changes must not end with a disk.
                    durable |= isinstance(current_scope(), Execution) and access.has_outbox
                    entries, _ = await access.write(self, stored, noted, durable=durable)
        except BaseException as error:
            changed = changed and outcome_of(error) is not Outcome.NOT_APPLIED
            raise
        finally:
            call.acted |= changed
        return entries

    async def scan(
        self, prefix: str = "", *, limit: int | None = None, fresh: bool = False
    ) -> AsyncGenerator[Item[M], None]:
        """Yield the keys that start with `prefix` and have a value, in order. `version` is always 0."""
        _check_flags(fresh=fresh)
        access, base = self._locate_prefix(prefix)

        async def present(after: str) -> AsyncGenerator[tuple[str, str, bytes], None]:
            async with aclosing(access.scan(self, base + prefix, fresh=fresh)) as rows:
                async for stored, entries in rows:
                    if stored > after and not is_absent(self.visible(entries, access.clock.now())):
                        yield stored, stored, entries.encode()

        found = recorded_scan(f"scan {self.name}", present, bytes, base + prefix, limit=limit)
        async with aclosing(found):
            async for stored, encoded in found:
                yield Item(stored[len(base) :], self.kind.view(Entries.decode(encoded)), 0)

    async def watch(self, prefix: str = "", *, initial: bool = True) -> AsyncGenerator[MapChange[M], None]:
        """Yield each change of the keys that start with `prefix`, beginning with the values that exist.

        `initial=False` leaves those out. A slow watcher skips states, but never a key's newest one. `version`
        is always 0. Raises `Unavailable` if no node answers for several seconds.
        """
        access, base = self._locate_prefix(prefix)
        known: dict[str, int] = {}
        failures = 0
        while True:
            unseen = dict.fromkeys(known)
            try:
                async with aclosing(access.watch(self, base + prefix)) as rows:
                    async for row in rows:
                        for stored, entries in [row] if row else [(key, EMPTY) for key in unseen]:
                            unseen.pop(stored, None)
                            if _differs(known, stored, self.visible(entries, access.clock.now())) and initial:
                                value = self.kind.view(entries) if stored in known else None
                                yield MapChange(stored[len(base) :], value, 0, deleted=value is None)
                        if row is None:
                            initial, failures = True, 0
            except Unavailable as error:
                failures += 1
                if failures >= _WATCH_ATTEMPTS or isinstance(error, NotHereYet):
                    raise
                await asyncio.sleep(backoff_s(failures, first_s=0.1, longest_s=2))

    def _locate(self, key: str, action: Literal["read", "write"], **flags: object) -> tuple[Access, str]:
        if not self._checked(key):
            raise InvalidArgument(f"a key of the map {self.name!r} must not be empty")
        _check_flags(**flags)
        access = bound(Access, self)
        if access.operations.has_rules:
            access.operations.authorize(action, self.name, key)
        return access, f"{self.name}/{key}"

    def _locate_prefix(self, prefix: str) -> tuple[Access, str]:
        self._checked(prefix)
        access = bound(Access, self)
        access.operations.authorize("read", self.name, "", lambda: {"prefix": prefix})
        return access, f"{self.name}/"

    def _checked(self, key: str) -> str:
        try:
            size = len(str.encode(key))
        except (TypeError, UnicodeError):
            raise InvalidArgument(f"a key of the map {self.name!r} must be text, not {key!r:.80}") from None
        if size > MAX_KEY_BYTES:
            raise TooLarge(f"a key of the map {self.name!r} has {size} bytes; the limit is {MAX_KEY_BYTES}")
        return key


def _check_flags(**flags: object) -> None:
    for name, flag in flags.items():
        if type(flag) is not bool:
            raise InvalidArgument(f"{name}= must be True or False, not {flag!r:.60}")


def _differs(known: dict[str, int], key: str, entries: Entries) -> bool:
    """Record a fingerprint of a key's state in `known`, and return whether it has changed."""
    before = known.pop(key, None)
    if not is_absent(entries):
        known[key] = hash(entries)
    return known.get(key) != before
