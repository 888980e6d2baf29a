"""The implementation of a strong map's reads and writes in one process.

Every put goes through `draft_put`, which adds the entry and its expiry timer to a `Draft`. A transaction
commits its draft itself. A write outside a transaction is committed by `transact`.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

from ..effects import PLAIN, Step, begin_step, is_outage, recorded, recording
from ..errors import Conflict, CoterieError, InvalidArgument, Outcome, TooLarge, Unsupported
from ..kernel.operations import Operations
from ..ports.context import bound
from ..ports.entropy import Entropy
from ..ports.store import ABSENT, Entry, Store, version_of
from ..storage.contention import Attempts
from .batches import in_batches, read_many
from .contenders import Contender
from .deadlines import KEEP, Ttl, check_ttl, deadline_of, with_deadline
from .draft import DeferredWork, Draft, rehearse
from .expiry import Expiry
from .fencing import Fencing
from .hot_keys import HotKeyQueues
from .values import MapValues

type Drafting = Callable[[Draft], Awaitable[None]]
"""A function that adds one attempt of a write to a draft."""


@dataclass(frozen=True, eq=False)
class MapBinding[V]:
    """A strong map, bound to the Store of one process.

    In the methods, `key` is the application's key, and `stored` is the full key in the Store.
    """

    values: MapValues[V]
    store: Store
    prefix: str
    """The prefix of all of the map's keys in the Store."""
    entropy: Entropy
    operations: Operations = field(default_factory=Operations)
    expiry: Expiry | None = None
    """None if the Store is only a view of another Store, which deletes the expired entries."""
    wait_queues: HotKeyQueues | None = None

    # Finding keys

    def locate(self, key: str, action: Literal["read", "write"] = "read") -> str:
        """Return the Store key for `key`. Raises `PermissionDenied` if the map's rule forbids `action`."""
        given: object = key
        # The Store would accept an empty key, since the prefix is added to it.
        if not isinstance(given, str) or not given:
            raise InvalidArgument(
                f"a key of the map {self.values.name!r} must be a non-empty str, got {key!r}"
            )
        stored = self.prefix + key
        if self.operations.is_restricted:
            self.operations.authorize(action, self.values.name, key)
        return stored

    def locate_prefix(self, prefix: str) -> str:
        """Like `locate`, for reading the keys that start with `prefix`, which may be empty."""
        stored = self.prefix + prefix
        self.operations.authorize("read", self.values.name, "", lambda: {"prefix": prefix})
        return stored

    def named(self, verb: str, stored: str) -> str:
        """Return the name of an operation in an execution's journal, such as `put stock/tea`."""
        return f"{verb} {self.values.name}/{stored[len(self.prefix) :]}"

    # Reading

    async def get(self, key: str) -> Entry | None:
        """Return the entry of `key`, unless it has expired."""
        stored = self.locate(key)
        if recording() is None:
            return await self.unexpired(await self.store.get(stored))
        return await recorded(
            self.named("get", stored), partial(self._get, stored), Entry | None, version_of=version_of
        )

    async def _get(self, stored: str) -> Entry | None:
        return await self.unexpired(await self.store.get(stored))

    async def get_many(self, keys: Iterable[str], *, atomic: bool) -> dict[str, Entry]:
        """Implement `StrongMap.get_many`."""
        located = {self.locate(key): key for key in keys}
        stored = list(located)
        read = partial(self._get_together if atomic else self._get_each, stored)
        entries = await recorded(self.named("get_many", self.prefix), read, list[Entry], stored)
        return {located[each.key]: each for each in entries}

    async def _get_each(self, stored: Sequence[str]) -> list[Entry]:
        found = await read_many(self.store, stored, self.store.get)
        return await self.all_unexpired([each for each in found if each is not None])

    async def _get_together(self, stored: Sequence[str]) -> list[Entry]:
        entries: list[Entry | None] = []

        async def read_all(draft: Draft) -> None:
            entries[:] = await read_many(self.store, stored, partial(self.read, draft))

        await _in_one_commit(self.transact(PLAIN, None, read_all))
        return [each for each in entries if each is not None]

    async def page(self, start: str, after: str, limit: int) -> tuple[list[Entry], str]:
        """Return a page of entries with the prefix `start`, and the next page's cursor (empty at the end)."""

        async def read() -> tuple[list[Entry], str]:
            page = await self.store.scan(start, after=after, limit=limit)
            return await self.all_unexpired(page.entries), page.entries[-1].key if page.more else ""

        return await recorded(self.named("scan", start), read, tuple[list[Entry], str], after, limit)

    async def unexpired(self, entry: Entry | None) -> Entry | None:
        """Return `entry` unless it has expired. Otherwise delete it, and return the key's current entry."""
        return await self._expiry().unexpired(entry) if deadline_of(entry) else entry

    async def all_unexpired(self, entries: Sequence[Entry]) -> list[Entry]:
        """Apply `unexpired` to a page of entries, and return those that remain."""
        return await self.expiry.all_unexpired(entries) if self.expiry else list(entries)

    def _expiry(self) -> Expiry:
        if self.expiry is None:
            raise Unsupported(
                f"this node cannot use ttl_s in the map {self.values.name!r}",
                hint="write entries with ttl_s from a node that connects directly to the engine",
            )
        return self.expiry

    # Drafting

    async def read(self, draft: Draft, stored: str) -> Entry | None:
        """Return an entry as `draft` first read it, and make the commit check its version."""
        if stored not in draft.reads:
            entry = await draft.fetch(stored)
            if deadline_of(entry) and await self._expiry().remaining_s(entry) <= 0:
                draft.require_own_commit()  # In a group, the entry may not be committed yet.
                entry = await self.unexpired(entry)
            # If a key is read concurrently, the first result wins, because the commit checks one version.
            draft.reads.setdefault(stored, entry)
        return draft.reads[stored]

    def draft_put(self, draft: Draft, stored: str, value: V, ttl_s: Ttl = None) -> None:
        """Add a put to `draft`, preserving fields that only a later version of the application knows."""
        former = None if stored in draft.deletes else draft.reads.get(stored)
        chores: list[DeferredWork] = []
        if (
            self.values._has_unknown_fields(stored)
            and stored not in draft.reads
            and stored not in draft.deletes
        ):
            chores.append(partial(self._keep_unknown_fields, stored, value))
        if ttl_s == KEEP and (stored in draft.puts or stored in draft.deletes):
            ttl_s = None if stored in draft.deletes else draft.ttls.get(stored)
        if ttl_s == KEEP:
            chores.append(partial(self._keep_deadline, stored))
        elif ttl_s is not None:
            check_ttl(ttl_s)
            chores.append(partial(self._expiry().add_timer, stored, ttl_s))
        draft.put(stored, self.values._encode(value, former))
        draft.ttls[stored] = ttl_s
        if chores:
            draft.defer(stored, *chores)

    async def _keep_unknown_fields(self, stored: str, value: V, draft: Draft) -> None:
        draft.puts[stored] = self.values._encode(value, await self.read(draft, stored))

    async def _keep_deadline(self, stored: str, draft: Draft) -> None:
        draft.puts[stored] = with_deadline(draft.puts[stored], deadline_of(await self.read(draft, stored)))

    # Writing

    async def put(self, key: str, value: V, *, expect: int | None, fence: Fencing | None, ttl_s: Ttl) -> int:
        """Implement `StrongMap.put`."""
        stored = self.locate(key, "write")
        expectation = None if expect is None else _Expectation(self, key, stored, expect, ttl_s)

        async def change(draft: Draft) -> None:
            if expectation is not None:
                await expectation.add_to(draft)
            if expect and self.values._codec.has_objects:
                await self.read(draft, stored)  # To preserve fields that this version does not know.
            self.draft_put(draft, stored, value, ttl_s)

        return await self.transact(self._step("put", stored, value, expect, ttl_s), fence, change)

    async def delete(self, key: str, *, expect: int | None, fence: Fencing | None) -> None:
        """Implement `StrongMap.delete`."""
        stored = self.locate(key, "write")
        expectation = None if expect is None else _Expectation(self, key, stored, expect)

        async def change(draft: Draft) -> None:
            if expectation is not None:
                await expectation.add_to(draft)
            draft.delete(stored)

        await self.transact(self._step("delete", stored, expect), fence, change)

    async def update(
        self, key: str, fn: Callable[[Entry | None], V], *, fence: Fencing | None, ttl_s: Ttl
    ) -> V:
        """Implement `StrongMap.update`."""
        stored = self.locate(key)  # `fn` sees the value, so an update also needs permission to read.
        self.locate(key, "write")
        value: V

        async def change(draft: Draft) -> None:
            nonlocal value
            entry = await self.read(draft, stored)
            value = fn(entry)
            self.draft_put(draft, stored, value, KEEP if ttl_s is None else ttl_s)
            draft.ask(value, ttl_s)

        await self.transact(begin_step(self.named("update", stored)), fence, change, by_writes=True)
        return value

    async def put_many(
        self, items: Mapping[str, V], *, atomic: bool, fence: Fencing | None, ttl_s: Ttl
    ) -> None:
        """Implement `StrongMap.put_many`."""
        located = {key: self.locate(key, "write") for key in items}
        written = 0

        async def commit(keys: Sequence[str]) -> None:
            nonlocal written

            async def change(draft: Draft) -> None:
                for key in keys:
                    self.draft_put(draft, located[key], items[key], ttl_s)

            step = self._step("put_many", self.prefix, {key: items[key] for key in keys}, ttl_s)
            await self.transact(step, fence, change)
            written += len(keys)

        if atomic and items:
            return await _in_one_commit(commit(list(items)))
        for value in items.values():
            self.values._encode_plain(value)
        try:
            return await in_batches(sorted(items), self.store.guarantees.max_commit_keys, commit)
        except CoterieError as error:
            if written:
                error.outcome = Outcome.UNKNOWN
                error.add_note(f"put_many had written {written} of {len(items)} entries")
            raise

    def _step(self, verb: str, stored: str, *arguments: object) -> Step:
        return begin_step(self.named(verb, stored), *arguments)

    async def transact(
        self, step: Step, fence: Fencing | None, change: Drafting, *, by_writes: bool = False
    ) -> int:
        """Apply `change` to a new draft until one commits as `step`, and return the revision.

        `by_writes` means that `change` runs user code. The step's name and arguments then do not determine
        the write, so a replay must rehearse `change` and compare its writes.
        """
        async with step:
            if step.record is not None and (not by_writes or await rehearse(step, self.store, change)):
                return step.record.version
            # Only user code queues for hot keys. Other writes return a version or expect one.
            with Contender(
                self.store, self.entropy, self.wait_queues if by_writes else None, step
            ) as contender:
                return await self._commit(contender, fence, change, None if by_writes else b"")

    async def _commit(
        self, contender: Contender, fence: Fencing | None, change: Drafting, result: bytes | None
    ) -> int:
        step = contender.step
        while draft := await contender.next_draft():
            if fence is not None:
                draft.require_own_commit()
                draft.fences.append(fence)
            is_drafted = False
            try:
                await change(draft)
                is_drafted = True
                await draft.prepare()
            except Exception as error:
                if result is None and not await draft.reads_are_consistent():
                    continue
                if result is None and not (is_drafted or is_outage(error)):
                    await draft.end_unchanged(step)
                raise
            try:
                return await draft.commit(step, result)
            except Conflict as error:
                if error.code != Conflict.code:
                    raise  # For example `Fenced`, which no retry can fix.
        raise Conflict(
            f"cannot update the map {self.values.name!r}: "
            f"too many concurrent changes in {Attempts.MAX} attempts",
            hint="spread the writes over several keys",
        )


def binding_of[V](mapping: MapValues[V]) -> MapBinding[V]:
    """Return the running node's binding of a map.

    Raises `NotRunning` if that node does not declare the map.
    """
    binding: MapBinding[V] = bound(MapBinding, mapping)
    return binding


@dataclass
class _Expectation[V]:
    """The `expect=` condition of a write. Where possible, the commit checks it, which saves a read."""

    binding: MapBinding[V]
    key: str
    stored: str
    version: int
    ttl_s: Ttl = None
    _sent: bool = False

    async def add_to(self, draft: Draft) -> None:
        """Make `draft` conditional on the version. Raises `Conflict` if the version is known to differ."""
        binding = self.binding
        if self._sent and (self.version != ABSENT or binding.expiry is None):
            raise self._conflict()  # The Store refused the last attempt, and an old version never returns.
        # The Store does not know that an entry has expired. Reading an expired entry deletes it.
        if self._sent or self.ttl_s or (binding.expiry and binding.expiry.in_use):
            if version_of(await binding.read(draft, self.stored)) != self.version:
                raise self._conflict()
            return
        draft.expected[self.stored] = self.version
        self._sent = True

    def _conflict(self) -> Conflict:
        entry = f"{self.binding.values.name}[{self.key!r}]"
        return Conflict(
            f"{entry} is not at version {self.version}" if self.version else f"{entry} already exists",
            hint="read the entry again before you retry, or use update(key, fn)",
        )


async def _in_one_commit(committing: Awaitable[object]) -> None:
    try:
        await committing
    except TooLarge as error:
        error.hint = error.hint or "with atomic=False, the entries need not fit one commit"
        raise
