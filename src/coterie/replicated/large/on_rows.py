"""`OnRows`: keeps each entry of a large map in a row. Writers do not coordinate: their rows merge.

An update reads the key, runs the function, and sends the difference as one batch. A step records its batch
before it sends it, and a replay sends the same one.
"""

from collections.abc import Callable
from functools import partial

import msgspec

from coterie._core.codec.hooks import ENCODER
from coterie._core.codec.records import record_decoder
from coterie._core.effects.steps import Step, recorded
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.rows import Row, Rows
from coterie._core.ports.store import Commit, Store

from ..crdt import CrdtEntries, Dot, VersionVector, collect, may_have_garbage
from ..crdt.counters import is_total, missed_resets
from ..merged.state.changes import Mutator

TOMBSTONES_S = 3600.0
"""The age at which a tombstone is removed by the next update of its key."""


class _Batch(msgspec.Struct, array_like=True):
    dot: Dot
    added: list[Row]
    removed: list[Row]
    after: bytes = b""
    """The key's encoded entries after the update. Set only when the batch is journaled for replay."""


_read_batch = record_decoder(_Batch, "an update of a large map")


class OnRows:
    """The large-map backend that stores each CRDT entry as a row. The caller serializes a key's updates."""

    def __init__(self, rows: Rows, store: Store | None, entropy: Entropy, now: Callable[[], float]) -> None:
        self.place: str = rows.place
        self._rows = rows
        self._store = store
        self._entropy = entropy
        self._now = now
        self._number = 0
        self._retire()

    def _retire(self) -> None:
        """Switch to a new writer id, since a failed write may still arrive and corrupt counter totals."""
        self._writer = 2 + int.from_bytes(self._entropy.secret(7))

    async def read(self, key: str, *, fresh: bool) -> CrdtEntries:
        """Read the CRDT state in the row `key`. With `fresh`, read from a quorum of replicas."""
        return CrdtEntries.of(await self._rows.read(key, quorum=fresh))

    async def write(self, key: str, mutate: Mutator, step: Step, *, durable: bool) -> CrdtEntries:
        """Change a key. A type with a counter must be `durable`, since a writer has to see its own total."""
        before = await self.read(key, fresh=durable)
        self._number = max(self._number + 1, int(self._now() * 1e6))
        dot = (self._writer, self._number)
        delta, after = mutate(before, dot)
        if delta is not None and may_have_garbage(after, ()):
            long_ago = self._number - int(TOMBSTONES_S * 1e6)
            _, after = collect(after, dot, VersionVector((each[1], long_ago) for each in after))
        old = set(before)
        new = set(after)
        # Only a total is needed after its removal, and a register may be large.
        removed = [each if is_total(each[0]) else (*each[:3], b"") for each in sorted(old - new)]
        batch = _Batch(dot, sorted(new - old), removed)
        try:
            if step.keeps_answers and self._store is not None:
                batch.after = after.encode()
                await step.commit(Commit(), self._store.commit, ENCODER.encode(batch))
                await recorded("send", partial(self._send, key, batch, quorum=True), None)
            else:
                await self._send(key, batch, quorum=durable)
        except BaseException:
            if dot[0] == self._writer and any(is_total(each[0]) for each in (*batch.added, *removed)):
                self._retire()
            raise
        return after

    async def finish(self, key: str, answer: bytes) -> CrdtEntries:
        """On a replay, send the rows that the step has journaled, unless they are known to have arrived."""
        batch = _read_batch(answer)

        async def send_late() -> None:
            # A reset may have removed the total that it continues, and its tombstone may be gone by now.
            present = await self._rows.read(key, quorum=True)
            batch.added += [*missed_resets(batch.removed, batch.added, present, batch.dot)]
            await self._send(key, batch, quorum=True)

        await recorded("send", send_late, None)
        return CrdtEntries.decode(batch.after)

    async def _send(self, key: str, batch: _Batch, *, quorum: bool) -> None:
        if batch.added or batch.removed:
            await self._rows.write(key, batch.added, batch.removed, quorum=quorum)
