"""The base class that eventual, causal and large maps share."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from typing import Literal

from coterie._core.concurrency.background import backoff_s
from coterie._core.concurrency.synchronous.blocking import Synchronous
from coterie._core.effects.execution import Execution
from coterie._core.effects.records import digest_of
from coterie._core.effects.steps import NoEffects, current_scope, keep_reads, recording
from coterie._core.ports.context import bound, current
from coterie.errors import InvalidArgument, NotHereYet, Outcome, TooLarge, Unavailable, outcome_of

from ...crdt import EMPTY, CrdtEntries, Delta, Dot, Mergeable, is_absent
from ...crdt.deadlines import drop_deadline, has_expired, set_deadline
from ...crdt.entries import CrdtDraft
from ...crdt.untyped import erase
from ..skew import CheckedClock
from ..spec import MapSpec
from ..state.changes import NO_DOT
from .binding import MergedBinding
from .outbox import IdentifiedChange

MAX_KEY_BYTES = 1000
_WATCH_ATTEMPTS = 6


class MergedMap[M: Mergeable](MapSpec[M], Synchronous):
    """The base class of `EventualMap`, `CausalMap` and `LargeMap`, which add the public operations.

    `app.declared(MergedMap)` returns only the maps that every node replicates: the eventual and causal maps.
    """

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r}, {self._kind.name})"

    @property
    def _description(self) -> str:
        """The consistency level, as shown by `coterie maps list`."""
        return self.consistency

    async def _read(self, access: MergedBinding, stored: str, *, fresh: bool) -> CrdtEntries:
        with access.operations.begin("get", self.name, stored):
            return self._visible(await access.read(self, stored, fresh=fresh), access.clock.now())

    def _edit_digest(self, edit: Callable[[M], object] | None, before: CrdtEntries) -> bytes:
        """Return a digest of the change that `edit` makes. It depends on neither the node nor the time."""
        try:
            delta = None if edit is None else self._kind.update(before, edit, NO_DOT, 0.0)[0]
        except Exception:  # noqa: BLE001 - the program's own function, which may need a value
            delta = None
        changes = None if delta is None else delta.changes
        return digest_of((edit is None, changes))

    def _edited(
        self, entries: CrdtEntries, edit: Callable[[M], object] | None, dot: Dot, clock: CheckedClock
    ) -> tuple[Delta | None, CrdtEntries]:
        """Return the delta and the new entries after `edit`, or after a deletion if `edit` is None."""
        now_s = clock.now()
        draft = CrdtDraft(entries, dot, now_s)
        if edit is None or (self.ttl_s and has_expired(entries, now_s)):
            erase(draft)
        if edit is not None:
            self._kind.edit(draft, edit)
            # Without a TTL, drop any deadline that another version of the application has set.
            if not self.ttl_s:
                drop_deadline(draft)
            elif not is_absent(draft.entries):
                set_deadline(draft, clock.after(self.ttl_s))
        return draft.finish()

    async def _write(
        self,
        access: MergedBinding,
        stored: str,
        edit: Callable[[M], object] | None,
        *,
        durable: bool,
        once: bool = True,
    ) -> CrdtEntries:
        """Apply `edit` to a value, or delete the value if `edit` is None."""
        call = current()
        changed = False
        if isinstance(current_scope(), NoEffects):
            raise self._no_transactions()
        execution = recording()
        if execution is not None and not once:
            await keep_reads(execution)

        def mutate(entries: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
            nonlocal changed
            delta, entries = self._edited(entries, edit, dot, access.clock)
            changed = delta is not None
            return delta, entries

        try:
            with access.operations.begin("update", self.name, stored):
                if execution is not None and once and access.has_outbox:
                    update = IdentifiedChange(f"update {stored}", partial(self._edit_digest, edit))
                    entries = await access.write_once(self, stored, mutate, execution, update, fresh=durable)
                else:
                    # A finished execution never runs again, so its changes must survive the loss of a disk.
                    if isinstance(current_scope(), Execution) and access.has_outbox:
                        durable = True
                    entries, _ = await access.write(self, stored, mutate, durable=durable)
        except BaseException as error:
            changed = changed and outcome_of(error) is not Outcome.NOT_APPLIED
            raise
        finally:
            call.acted |= changed
        return entries

    async def _scan(
        self, access: MergedBinding, prefix: str, after: str, *, fresh: bool
    ) -> AsyncGenerator[tuple[str, CrdtEntries]]:
        """Yield the stored keys above `after` that start with `prefix` and have a value."""
        async with aclosing(access.scan(self, prefix, fresh=fresh)) as rows:
            async for stored, entries in rows:
                if stored > after and not is_absent(self._visible(entries, access.clock.now())):
                    yield stored, entries

    async def _watch(
        self, access: MergedBinding, base: str, prefix: str, *, initial: bool
    ) -> AsyncGenerator[tuple[str, M | None]]:
        """Yield each key that changes with its new value, or with None if it is deleted."""
        known: dict[str, int] = {}
        failures = 0
        while True:
            unseen = dict.fromkeys(known)
            try:
                async with aclosing(access.watch(self, base + prefix)) as rows:
                    async for row in rows:
                        # None ends the listing of existing keys, so the keys not listed were deleted.
                        changed = [row] if row else [(key, EMPTY) for key in unseen]
                        for stored, entries in changed:
                            unseen.pop(stored, None)
                            if (
                                _differs(known, stored, self._visible(entries, access.clock.now()))
                                and initial
                            ):
                                value = self._kind.view(entries) if stored in known else None
                                yield stored[len(base) :], value
                        if row is None:
                            initial = True
                            failures = 0
            except Unavailable as error:
                failures += 1
                if failures >= _WATCH_ATTEMPTS or isinstance(error, NotHereYet):
                    raise
                await asyncio.sleep(backoff_s(failures, first_s=0.1, longest_s=2))

    def _locate_update(self, key: str, **flags: object) -> tuple[MergedBinding, str]:
        access, stored = self._locate(key, "write", **flags)
        access.operations.authorize("read", self.name, key)  # The update's function sees the value.
        return access, stored

    def _locate(
        self, key: str, action: Literal["read", "write"], **flags: object
    ) -> tuple[MergedBinding, str]:
        if not self._checked(key):
            raise InvalidArgument(f"a key of the map {self.name!r} must not be empty")
        _check_flags(**flags)
        access = bound(MergedBinding, self)
        if access.operations.is_restricted:
            access.operations.authorize(action, self.name, key)
        return access, f"{self.name}/{key}"

    def _locate_prefix(self, prefix: str, **flags: object) -> tuple[MergedBinding, str]:
        _check_flags(**flags)
        self._checked(prefix)
        access = bound(MergedBinding, self)
        access.operations.authorize("read", self.name, "", lambda: {"prefix": prefix})
        return access, f"{self.name}/"

    def _checked(self, key: str) -> str:
        try:
            size = len(str.encode(key))
        except TypeError, UnicodeError:
            raise InvalidArgument(f"a key of the map {self.name!r} must be text, got {key!r:.80}") from None
        if size > MAX_KEY_BYTES:
            raise TooLarge(f"a key of the map {self.name!r} has {size} bytes; the limit is {MAX_KEY_BYTES}")
        return key


def _check_flags(**flags: object) -> None:
    for name, flag in flags.items():
        if type(flag) is not bool:
            raise InvalidArgument(f"{name}= must be True or False, got {flag!r:.60}")


def _differs(known: dict[str, int], key: str, entries: CrdtEntries) -> bool:
    """Record a fingerprint of a key's state in `known`, and return whether the state has changed."""
    before = known.pop(key, None)
    if not is_absent(entries):
        known[key] = hash(entries)
    return known.get(key) != before
