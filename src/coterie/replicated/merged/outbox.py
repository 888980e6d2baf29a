"""`ReplicaOutbox`: makes an update a step of its execution, so that code which runs again does not repeat it.

The step's record and the update, as an intent without a dot, are one commit in the Store. The keeper relays
the intent to the Log, and the step goes on when it has come back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import msgspec

from coterie._core.codec.values import ENCODER
from coterie._core.effects.execution import Execution
from coterie._core.effects.records import Ask, RecordKind
from coterie._core.effects.replay import diverged
from coterie._core.effects.steps import RecordedStep
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.store import Commit, Put, Store
from coterie.errors import CoterieError

from ..crdt import CrdtEntries, Delta, Dot
from .changes import NO_DOT, Mutator, ReplicaChange
from .keeper import Keeper
from .local import engine_in_time

__all__ = ["IdentifiedChange", "ReplicaOutbox", "change_once"]

_PATIENCE_S = 1.0
"""How long a step waits for the keeper, before its own node takes a turn."""
_read_rehearsal = msgspec.msgpack.Decoder(tuple[bytes, bytes, bytes]).decode
_read_answer = msgspec.msgpack.Decoder(tuple[bytes, str]).decode


class IdentifiedChange(NamedTuple):
    """How an execution identifies a change: by its writes, as it does for a strong map."""

    name: str
    writes: Callable[[CrdtEntries], bytes]
    """Returns a digest of what the change does to a value."""


class _RehearsedStep(RecordedStep):
    """Adds to its answer the value before the change, and a digest of the writes."""

    rehearsal: tuple[bytes, bytes]

    def commit(
        self, commit: Commit, send: Callable[[Commit], Awaitable[int]], answer: bytes = b"", pending: str = ""
    ) -> Awaitable[int]:
        return super().commit(commit, send, ENCODER.encode((*self.rehearsal, answer)), pending)


class ReplicaOutbox:
    """The outbox of one log."""

    def __init__(self, store: Store, entropy: Entropy, keeper: Keeper) -> None:
        self._store, self._entropy, self._keeper = store, entropy, keeper
        self._follower, self._replica = keeper.follower, keeper.follower.replica

    async def write(
        self, execution: Execution, update: IdentifiedChange, key: str, mutate: Mutator
    ) -> CrdtEntries:
        """Change a key for an execution, which knows the change as `update`."""

        async def write(step: RecordedStep, mutate: Mutator) -> CrdtEntries:
            entries, name = await self._commit(step, key, mutate)
            await self._come_back(name, is_new=True)
            return entries

        async def finish(answer: bytes) -> CrdtEntries:
            encoded, name = _read_answer(answer)
            await self._come_back(name, is_new=False)
            return CrdtEntries.decode(encoded)

        return await change_once(execution, update, mutate, write, finish)

    async def _commit(self, step: RecordedStep, key: str, mutate: Mutator) -> tuple[CrdtEntries, str]:
        before, causes = self._replica.view.get(key), self._replica.view.ahead.copy()
        delta, entries = mutate(before, NO_DOT)
        puts: tuple[Put, ...] = ()
        name = ""
        if delta is not None:
            name = f"{self._replica.logged.head.count:016}.{self._entropy.identifier()}"
            intent = self._follower.codec.payload_hook.encode(
                ENCODER.encode(ReplicaChange.of(key, before, delta))
            )
            puts = (Put(self._keeper.outbox + name, intent),)
        async with engine_in_time(self._follower, has_written=False):
            await self._follower.delivered(causes)  # An intent must not overtake what its function has seen.
        await step.commit(Commit(puts), self._store.commit, ENCODER.encode((entries.encode(), name)))
        return entries, name

    async def _come_back(self, name: str, *, is_new: bool) -> None:
        """Return when this node's replica has the intent."""
        if not name:
            return
        async with engine_in_time(self._follower, has_written=True):
            if is_new:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_PATIENCE_S):
                        await self._replica.relayed(name)
                        return
            while await self._store.get(self._keeper.outbox + name) is not None:
                await self._keeper.relay()
            await self._follower.read_to_end()


async def change_once(
    execution: Execution,
    update: IdentifiedChange,
    mutate: Mutator,
    write: Callable[[RecordedStep, Mutator], Awaitable[CrdtEntries]],
    finish: Callable[[bytes], Awaitable[CrdtEntries]],
) -> CrdtEntries:
    """Make a change as a step: `write` it, or `finish` it with the answer that an earlier attempt recorded.

    If the program's function raises, the step records the value, so that a replay raises in the same way.
    """
    failed_on: list[CrdtEntries] = []
    step = _RehearsedStep(execution, Ask(update.name, update.writes(CrdtEntries())))

    def noted(before: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
        step.rehearsal = before.encode(), update.writes(before)
        try:
            return mutate(before, dot)
        except Exception as error:
            failed_on.extend(() if isinstance(error, CoterieError) else [before])
            raise

    async with step:
        if step.record is None:
            try:
                return await write(step, noted)
            finally:
                for before in failed_on:
                    await step.record_read(before.encode())
        if step.record.kind is RecordKind.EFFECT:
            encoded, writes, answer = _read_rehearsal(step.answer)
            if (
                update.writes(CrdtEntries.decode(encoded)) != writes
            ):  # An empty value does not show a removal.
                raise diverged(
                    f"the code repeats {update.name!r} of an earlier attempt, but with other values"
                )
            return await finish(answer)
        mutate(CrdtEntries.decode(step.answer), NO_DOT)
        raise diverged(f"the function of {update.name!r} has failed in an earlier attempt, and does not now")
