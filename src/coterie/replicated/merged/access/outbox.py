"""A transactional outbox for map updates, so that code that runs again does not repeat an update.

One commit in the Store holds both the step's journal record and the update, as an *intent* that has no dot
yet. The compactor relays the intent to the Log, and the step continues once its node has read it there.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import msgspec

from coterie._core.codec.hooks import ENCODER
from coterie._core.effects.execution import Execution
from coterie._core.effects.records import OperationId, RecordKind
from coterie._core.effects.replay import diverged
from coterie._core.effects.steps import RecordedStep
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.store import Commit, Put, Store
from coterie.errors import CoterieError

from ...crdt import CrdtEntries, Delta, Dot
from ..persistence.compactor import Compactor
from ..state.changes import NO_DOT, Mutator, ReplicaChange
from .local import engine_timeout

_RELAY_WAIT_S = 1.0
"""How long a step waits for the compactor to relay its update, before relaying the outbox itself."""
_read_replay_check = msgspec.msgpack.Decoder(tuple[bytes, bytes, bytes]).decode
_read_answer = msgspec.msgpack.Decoder(tuple[bytes, str]).decode


class IdentifiedChange(NamedTuple):
    """The identity of an update in an execution's journal, used to detect a replay that diverges."""

    name: str
    writes: Callable[[CrdtEntries], bytes]
    """A function that returns a digest of the update's effect on the given value."""


class _VerifiedStep(RecordedStep):
    """A journaled step that also records the old value and a digest of the update, to verify replays."""

    replay_check: tuple[bytes, bytes]

    def commit(
        self, commit: Commit, send: Callable[[Commit], Awaitable[int]], answer: bytes = b"", pending: str = ""
    ) -> Awaitable[int]:
        return super().commit(commit, send, ENCODER.encode((*self.replay_check, answer)), pending)


class ReplicaOutbox:
    """Applies updates to one log's maps exactly once, through a transactional outbox in the Store."""

    def __init__(self, store: Store, entropy: Entropy, compactor: Compactor) -> None:
        self._store = store
        self._entropy = entropy
        self._compactor = compactor
        self._follower = compactor.follower
        self._replica = compactor.follower.replica

    async def write(
        self, execution: Execution, update: IdentifiedChange, key: str, mutate: Mutator
    ) -> CrdtEntries:
        """Change a key exactly once, as a step of `execution` that `update` identifies in the journal."""

        async def write(step: RecordedStep, mutate: Mutator) -> CrdtEntries:
            entries, name = await self._commit(step, key, mutate)
            await self._wait_until_applied(name, is_new=True)
            return entries

        async def finish(answer: bytes) -> CrdtEntries:
            encoded, name = _read_answer(answer)
            await self._wait_until_applied(name, is_new=False)
            return CrdtEntries.decode(encoded)

        return await change_once(execution, update, mutate, write, finish)

    async def _commit(self, step: RecordedStep, key: str, mutate: Mutator) -> tuple[CrdtEntries, str]:
        before = self._replica.view.get(key)
        causes = self._replica.view.ahead.copy()
        delta, entries = mutate(before, NO_DOT)
        puts: tuple[Put, ...] = ()
        name = ""
        if delta is not None:
            name = f"{self._replica.logged.head.count:016}.{self._entropy.identifier()}"
            intent = self._follower.codec.payload_hook.encode(
                ENCODER.encode(ReplicaChange.of(key, before, delta))
            )
            puts = (Put(self._compactor.outbox + name, intent),)
        async with engine_timeout(self._follower, has_written=False):
            # The intent must not reach the Log before the changes that its function has seen.
            await self._follower.delivered(causes)
        await step.commit(Commit(puts), self._store.commit, ENCODER.encode((entries.encode(), name)))
        return entries, name

    async def _wait_until_applied(self, name: str, *, is_new: bool) -> None:
        """Wait until the outbox entry `name` is relayed to the Log and applied to this node's replica."""
        if not name:
            return
        async with engine_timeout(self._follower, has_written=True):
            if is_new:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_RELAY_WAIT_S):
                        await self._replica.relayed(name)
                        return
            while await self._store.get(self._compactor.outbox + name) is not None:
                await self._compactor.relay()
            await self._follower.read_to_end()


async def change_once(
    execution: Execution,
    update: IdentifiedChange,
    mutate: Mutator,
    write: Callable[[RecordedStep, Mutator], Awaitable[CrdtEntries]],
    finish: Callable[[bytes], Awaitable[CrdtEntries]],
) -> CrdtEntries:
    """Run an update as a journaled step: call `write` at first, or `finish` with its record on a replay.

    If the program's function raises, the step records the old value, so that a replay raises in the same way.
    """
    failed_on: list[CrdtEntries] = []
    step = _VerifiedStep(execution, OperationId(update.name, update.writes(CrdtEntries())))

    def recording_mutate(before: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
        step.replay_check = before.encode(), update.writes(before)
        try:
            return mutate(before, dot)
        except Exception as error:
            if not isinstance(error, CoterieError):
                failed_on.append(before)
            raise

    async with step:
        if step.record is None:
            try:
                return await write(step, recording_mutate)
            finally:
                for before in failed_on:
                    await step.record_read(before.encode())
        if step.record.kind is RecordKind.EFFECT:
            encoded, writes, answer = _read_replay_check(step.answer)
            # The step's id is computed on an empty value, where removals have no effect. So compare again.
            if update.writes(CrdtEntries.decode(encoded)) != writes:
                raise diverged(
                    f"the code repeats {update.name!r} of an earlier attempt, but with other values"
                )
            return await finish(answer)
        mutate(CrdtEntries.decode(step.answer), NO_DOT)
        raise diverged(
            f"the function of {update.name!r} failed in an earlier attempt, but succeeded in this one"
        )
