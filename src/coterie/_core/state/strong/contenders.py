"""`Contender`: the attempts of one transaction, or of one `update`, until it commits.

    with Contender(store, entropy, lines, step) as contender:
        while draft := await contender.next_draft():
            ...  # Run the program's code on the draft, and commit it. Return if that succeeds.

An attempt runs freely until it reads a hot key. From there on it has a turn in the line for that key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Self

from ...errors import DeadlineExceeded, Outcome
from ...kernel import Attempts, Step
from ...kernel.contention import Overtaken
from ...kernel.executions import NoEffects, RecordedStep
from ...ports.context import acting, current
from ...ports.entropy import Entropy
from ...ports.store import Commit, Entry, Store
from .batches import read_many
from .draft import Draft
from .fencing import unapplied
from .groups import MemberDraft
from .hot_keys import HotKeyQueues, QueuedAttempt, TransactionAttempts, changed

__all__ = ["Contender"]


class Contender:
    """Makes the drafts for the attempts at `step`. Without `lines`, each of them only races."""

    def __init__(self, store: Store, entropy: Entropy, lines: HotKeyQueues | None, step: Step) -> None:
        self.step: Step = step
        self._store = store
        # Code without effects may be part of the very transaction whose turn it is.
        self._lines = None if isinstance(step, NoEffects) else lines
        self._pauses = Attempts(entropy)
        self._made = 0
        self._last: _Attempt | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._last is not None:
            self._last.standing.is_over = True
            self._last.leave()

    async def next_draft(self) -> Draft | None:
        """Return the draft for the next attempt, when it is time for that. None after too many."""
        lines, last, step = self._lines, self._last, self.step
        self._made += 1
        if self._made > Attempts.MAX:
            return None
        if lines is None:
            await anext(self._pauses)
            return Draft(self._store)
        lines.count_attempt()
        if last is None:
            await anext(self._pauses)
            execution = step.execution if isinstance(step, RecordedStep) else None
            self._last = _Attempt(lines, TransactionAttempts(lines.time(), execution))
            return self._last
        hot = await last.hot_keys()
        if last.is_slow_reader and not step.is_final:
            self._last = _Attempt(lines, last.standing, waits=False)
            return self._last
        if not hot or last.standing.alone:  # It may have lost a race for a range, or in another database.
            await anext(self._pauses)
        self._last = _Attempt(lines, last.standing)
        if hot:
            await self._last.wait_for_turn(hot)
        return self._last


class _Attempt(MemberDraft):
    """A draft that becomes a member of a round when it reads a hot key, if it `waits` for those."""

    def __init__(self, lines: HotKeyQueues, standing: TransactionAttempts, *, waits: bool = True) -> None:
        super().__init__(lines.store, {})
        self.standing = standing
        self._lines = lines
        self._waits = waits
        self._turn: QueuedAttempt | None = None
        self._began = lines.time()
        self._has_run = False
        """Whether the program's code has ended. A task that it has left behind joins no round."""
        self._share: QueuedAttempt | None = None
        """Its turn, if it reads what others have not committed, and so has to share their commit."""

    @property
    def is_slow_reader(self) -> bool:
        """Whether it has taken long for a single read. Outside of the line, that cannot lose a race."""
        writes = self.puts or self.deletes or self.outgoing
        return self.standing.is_slow and len(self.reads) == 1 and not (writes or self.standing.alone)

    async def wait_for_turn(self, keys: Collection[str]) -> None:
        """Join the line for `keys` unless it is in one, and return when it may go on."""
        turn = self._turn = self._turn or self._lines.join(self.standing, keys)
        if not turn.began.is_set():
            time = self._lines.time
            ran_s = max(0.0, time() - self._began)
            try:
                async with asyncio.timeout_at(current().deadline):
                    await turn.began.wait()
            except TimeoutError:
                self._turn = None
                turn.ended.set()
                raise DeadlineExceeded(
                    "the deadline came while the transaction waited for a hot key",
                    outcome=Outcome.NOT_APPLIED,
                ) from None
            self._began = time() - ran_s
        if turn.round is not None and not (self.standing.alone or self._has_run):
            self._share, self.entries = turn, turn.round.group.entries

    def leave(self) -> None:
        """Let the next in the line go on."""
        self._has_run = True
        if self._turn is not None:
            self._turn.ended.set()

    async def hot_keys(self) -> list[str]:
        """End an attempt that has failed, and return the keys for whose line the next one is to wait."""
        self._stop_clock()
        self.leave()
        self.standing.keys = keys = list(self.reads)
        lost_for: Collection[str] = ()
        if self._share is not None and self._share.round is not None:
            lost_for = self._share.round.hot
        else:
            self.standing.lost += 1
            if self.standing.lost > 1:  # Most conflicts are over at once, and not worth a line.
                now = await read_many(self.store, keys, partial(Draft.fetch, self))
                lost_for = changed(self.reads, dict(zip(keys, now, strict=True)))
        return [key for key in keys if key in lost_for or self._lines.is_hot(key)]

    def _stop_clock(self) -> None:
        if not self._has_run:
            self.standing.takes_s, self._has_run = self._lines.time() - self._began, True

    async def fetch(self, stored: str) -> Entry | None:
        if self._turn is not None or (self._waits and self._lines.is_hot(stored) and not self._has_run):
            await self.wait_for_turn((stored,))
        return await (super().fetch(stored) if self._share else unapplied(self.store.get(stored)))

    def require_own_commit(self) -> None:
        self.standing.alone = True
        if self._share is not None:
            super().require_own_commit()

    def versions(self) -> dict[str, int]:
        versions = super().versions()
        if self._share is None or self._share.round is None:
            return versions
        shared = self._share.round.group.draft
        return {
            key: versions[key] for key in versions if key not in shared.puts and key not in shared.deletes
        }

    async def saw_one_state(self) -> bool:
        self._stop_clock()
        if self._share is None:
            return await super().saw_one_state()
        reader = MemberDraft(self.store, self.entries)
        reader.reads = self.reads
        if not self.refused:
            with suppress(Overtaken):
                await unapplied(self._share.commit(reader, Commit()))
                return True
        return False

    async def commit(
        self,
        step: Step,
        result: bytes | None = None,
        pending: str = "",
        *,
        always: bool = False,
    ) -> int:
        self._stop_clock()
        if (turn := self._share) is None:
            return await super().commit(step, result, pending, always=always)
        if (self.puts or self.deletes or self.outgoing or step.is_final) and not self.refused:
            return await self.commit_as(step, result, Commit(), lambda part: acting(turn.commit(self, part)))
        if not await self.saw_one_state():
            raise Overtaken("the transaction has read something that was not committed")
        await self.end_unchanged(step)
        return 0

    def notify(self) -> None:
        if self._share is None:  # Otherwise its group has done so.
            super().notify()
