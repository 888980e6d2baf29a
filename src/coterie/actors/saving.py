"""`Saver`: commits what the turns of one activation have changed.

Turns that end while a commit is in flight share the next one. Each commit checks the version of the state,
the ownership of the partition, and that none of its messages has a reply yet.
"""

import asyncio
from collections import deque
from collections.abc import Callable

import msgspec

from coterie._core.cluster.claims import Lost
from coterie._core.ports.store import ABSENT, Check, Commit, Put, validate_key
from coterie.errors import CoterieError, InvalidArgument, LeaseLost, TooLarge

from .records import Interrupted
from .stored import StoredActor
from .turns import Turn

_MAX_BATCH_BYTES = 128 * 1024
"""Turns share a commit until their replies, reminders and events reach this size."""
_REPLY_KEYS = 2
"""Keys reserved for each turn in a commit: the reply's write, and the check that no reply exists yet."""
_RESERVED_KEYS = 4
"""How much of the Store's limit on keys per commit is set aside when an actor is saved.

One key writes the actor's state. Three check that its state, partition and reminder are unchanged.
"""


class _Batch(msgspec.Struct):
    """The turns whose changes are saved together in one commit."""

    state: bytes = b""
    writes: list[dict[str, bytes | None]] = []
    """The writes of each turn, by key. None deletes the entry."""
    turns: list[tuple[Turn, bytes | None]] = []
    """Each turn with its encoded reply, or with None if the reply is not stored."""
    waiters: list[asyncio.Future[int]] = []
    keys: int = _RESERVED_KEYS
    size: int = 0
    sent: bool = False


class Saver:
    """Commits the changes of one actor's turns in order, in batches (group commit).

    A saver exists only while there are unsaved turns. When it stops, it calls `ended` with whether all turns
    were saved.
    """

    __slots__ = ("_actor", "_batches", "_ended")

    def __init__(self, actor: StoredActor, ended: Callable[[bool], None]) -> None:
        self._actor = actor
        self._ended = ended
        self._batches: deque[_Batch] = deque()

    def add(self, turn: Turn, state: bytes, writes: dict[str, bytes | None], reply: bytes | None) -> None:
        """Add a turn to the next commit; raise `TooLarge` if the Store would refuse it."""
        actor = self._actor
        batches = self._batches
        limits = actor.resources.limits
        keys = len(writes) + _REPLY_KEYS
        if turn.reply_copy is not None:
            keys += 1
        size = len(reply or b"")
        largest = size
        for key, value in writes.items():
            largest = max(largest, len(value or b""))
            if key != actor.state_key:
                validate_key(key, limits.max_key_bytes)
                size += len(value or b"")
        if largest > limits.max_value_bytes or keys + _RESERVED_KEYS > limits.max_commit_keys:
            raise TooLarge(
                f"{actor.name}.{turn.method.name} would save {len(writes)} entries of up to "
                f"{largest:,} bytes; the limits are {limits.max_commit_keys - _RESERVED_KEYS - _REPLY_KEYS} "
                f"entries and {limits.max_value_bytes:,} bytes",
                hint="the state, the reply, each reminder and each event count; spread them over more actors",
            )
        turn.changed = actor.state_key in writes
        if turn.changed:
            keys -= 1  # The write of the state is already reserved.
        last = batches[-1] if batches else None
        if last is None:
            actor.resources.spawn(self._run())
        if (
            last is None
            or last.sent
            or last.keys + keys > limits.max_commit_keys
            or last.size + size > _MAX_BATCH_BYTES
        ):
            last = _Batch()
            batches.append(last)
        last.state = state
        last.writes.append(writes)
        last.turns.append((turn, reply))
        last.keys += keys
        last.size += size

    def saved(self) -> asyncio.Future[int]:
        """Return a future that is done when all turns so far are saved.

        Its result is the version that the actor's state had before the last of their commits.
        """
        waiter: asyncio.Future[int] = self._actor.resources.loop.create_future()
        self._batches[-1].waiters.append(waiter)
        return waiter

    async def _run(self) -> None:
        actor = self._actor
        batches = self._batches
        failure: Exception | None = None
        try:
            while batches:
                checked = actor.version
                await self._commit(batches[0])
                for waiter in batches.popleft().waiters:
                    if not waiter.done():
                        waiter.set_result(checked)
        except (CoterieError, Lost) as error:
            failure = error
            if isinstance(error, LeaseLost):
                actor.resources.forget_leases()
        finally:
            self._ended(not batches)
            if batches:
                self._fail(failure)

    def _fail(self, error: Exception | None) -> None:
        alone = len(self._batches) == len(self._batches[0].waiters) == 1
        why = f"{self._actor.name} could not be saved: {str(error or '') or 'it has moved'}"
        final = error if alone and isinstance(error, InvalidArgument) else None
        for batch in self._batches:
            for waiter in batch.waiters:
                if not waiter.done():
                    waiter.set_exception(final or Interrupted(why))

    async def _commit(self, batch: _Batch) -> None:
        batch.sent = True
        actor = self._actor
        resources = self._actor.resources
        effects = [turn.effects for turn, _ in batch.turns if turn.effects is not None]
        for each in effects:
            await each.complete()
        writes: dict[str, bytes | None] = {}
        for turn_writes in batch.writes:
            writes |= turn_writes
        puts = [Put(key, value) for key, value in writes.items() if value is not None]
        deletes = [key for key, value in writes.items() if value is None]
        checks = [Check(actor.state_key, actor.version), *(each.check for each in effects if each.check)]
        for turn, reply in batch.turns:
            if reply is not None:
                key = resources.spec._keys.replies + turn.id
                retention = resources.long_retention if turn.digest else resources.short_retention
                puts.append(Put(key, reply, await retention.lease()))
                checks.append(Check(key, ABSENT))
                if turn.reply_copy is not None and turn.caller is not None:
                    # The copy expires only if the caller's journal does.
                    lease = await resources.long_retention.lease() if turn.caller.lease else 0
                    puts.append(Put(turn.reply_copy.key, turn.reply_copy.value, lease))
        commit = Commit(tuple(puts), tuple(deletes), tuple(checks))
        try:
            with resources.runtime.operations.begin("commit", resources.spec.name, commit) as operation:
                revision = await actor.partition.owner.commit(commit)
                operation.result = revision
        finally:  # A commit that failed may have been applied.
            for each in effects:
                for key, due in each.due.items():
                    actor.partition.schedule.add(key, due)
        if actor.state_key in writes:
            actor.mark_saved(ABSENT if writes[actor.state_key] is None else revision, batch.state)
        for turn, _ in batch.turns:
            turn.wrote = revision if turn.changed else 0
        for each in effects:
            for committed in each.on_commit:
                committed()
