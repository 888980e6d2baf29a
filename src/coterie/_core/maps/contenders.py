"""The retry loop of one transaction, or of one `update`, until it commits.

    with Contender(store, entropy, queues, step) as contender:
        while draft := await contender.next_draft():
            ...  # Run the user's code on the draft, and commit it. Return if that succeeds.

An attempt runs without waiting until it reads a hot key. From then on it takes a turn in the wait queue for
that key. See `hot_keys.py`.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Self

from ..effects import NoEffects, RecordedStep, Step
from ..errors import DeadlineExceeded, Outcome
from ..ports.context import acting, current
from ..ports.entropy import Entropy
from ..ports.store import Commit, Entry, Store
from ..storage.contention import Attempts, Overtaken
from .batches import read_many
from .draft import Draft
from .fencing import enclosing_leases, mark_not_applied
from .groups import MemberDraft
from .hot_keys import HotKeyQueues, QueuedAttempt, RetryState, changed


class Contender:
    """Creates a draft for each attempt at `step`. If `queues` is None, attempts never queue for hot keys."""

    def __init__(self, store: Store, entropy: Entropy, queues: HotKeyQueues | None, step: Step) -> None:
        self.step: Step = step
        self._store = store
        # Code in a `NoEffects` scope must not queue: it may be part of the transaction that has the turn.
        self._queues = None if isinstance(step, NoEffects) else queues
        self._backoff = Attempts(entropy)
        self._made = 0
        self._last: _Attempt | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._last is not None:
            self._last.retry_state.is_over = True
            self._last.leave()

    async def next_draft(self) -> Draft | None:
        """Wait until the next attempt may start, and return its draft.

        Return None after too many attempts.
        """
        draft = await self._next_draft()
        if draft is not None and (leases := enclosing_leases(self._store)):
            draft.require_own_commit()
            draft.fences += leases
        return draft

    async def _next_draft(self) -> Draft | None:
        queues = self._queues
        last = self._last
        step = self.step
        self._made += 1
        if self._made > Attempts.MAX:
            return None
        if queues is None:
            await anext(self._backoff)
            return Draft(self._store)
        queues.count_attempt()
        if last is None:
            await anext(self._backoff)
            execution = step.execution if isinstance(step, RecordedStep) else None
            self._last = _Attempt(queues, RetryState(queues.time(), execution))
            return self._last
        hot = await last.hot_keys()
        if last.is_slow_reader and not step.is_final:
            self._last = _Attempt(queues, last.retry_state, waits=False)
            return self._last
        # The conflict may have been on a key range, or in another database.
        if not hot or last.retry_state.alone:
            await anext(self._backoff)
        self._last = _Attempt(queues, last.retry_state)
        if hot:
            await self._last.wait_for_turn(hot)
        return self._last


class _Attempt(MemberDraft):
    """The draft of one attempt. If `waits` is true, reading a hot key makes it join that key's next round."""

    def __init__(self, queues: HotKeyQueues, retry_state: RetryState, *, waits: bool = True) -> None:
        super().__init__(queues.store, {})
        self.retry_state = retry_state
        self._queues = queues
        self._waits = waits
        self._turn: QueuedAttempt | None = None
        self._began = queues.time()
        self._has_run = False
        """Whether the user's code has finished. A task that outlives that code must not join a round."""
        self._shared_turn: QueuedAttempt | None = None
        """The attempt's turn, if it reads the group's uncommitted writes and so must share the commit."""

    @property
    def is_slow_reader(self) -> bool:
        """Whether the attempt was slow and only read one key. Outside the queue, it could not conflict."""
        writes = self.puts or self.deletes or self.outgoing
        return self.retry_state.is_slow and len(self.reads) == 1 and not (writes or self.retry_state.alone)

    async def wait_for_turn(self, keys: Collection[str]) -> None:
        """Join the wait queue for `keys`, unless already in a queue, and wait for this attempt's turn."""
        turn = self._turn = self._turn or self._queues.join(self.retry_state, keys)
        if not turn.began.is_set():
            time = self._queues.time
            ran_s = max(0.0, time() - self._began)
            try:
                async with asyncio.timeout_at(current().deadline):
                    await turn.began.wait()
            except TimeoutError:
                self._turn = None
                turn.ended.set()
                raise DeadlineExceeded(
                    "the deadline passed while the transaction waited for a hot key",
                    outcome=Outcome.NOT_APPLIED,
                ) from None
            self._began = time() - ran_s
        if turn.round is not None and not (self.retry_state.alone or self._has_run):
            self._shared_turn = turn
            self.entries = turn.round.group.entries

    def leave(self) -> None:
        """End this attempt's turn, so that the next attempt in the wait queue can run."""
        self._has_run = True
        if self._turn is not None:
            self._turn.ended.set()

    async def hot_keys(self) -> list[str]:
        """End a failed attempt, and return the keys for which the next attempt must queue."""
        self._stop_clock()
        self.leave()
        self.retry_state.keys = keys = list(self.reads)
        conflicting: Collection[str] = ()
        if self._shared_turn is not None and self._shared_turn.round is not None:
            conflicting = self._shared_turn.round.hot
        else:
            self.retry_state.lost += 1
            if self.retry_state.lost > 1:  # Most conflicts do not recur, and are not worth a wait queue.
                now = await read_many(self.store, keys, partial(Draft.fetch, self))
                conflicting = changed(self.reads, dict(zip(keys, now, strict=True)))
        return [key for key in keys if key in conflicting or self._queues.is_hot(key)]

    def _stop_clock(self) -> None:
        if not self._has_run:
            self.retry_state.takes_s = self._queues.time() - self._began
            self._has_run = True

    async def fetch(self, stored: str) -> Entry | None:
        if self._turn is not None or (self._waits and self._queues.is_hot(stored) and not self._has_run):
            await self.wait_for_turn((stored,))
        if self._shared_turn:
            return await super().fetch(stored)
        return await mark_not_applied(self.store.get(stored))

    def require_own_commit(self) -> None:
        self.retry_state.alone = True
        if self._shared_turn is not None:
            super().require_own_commit()

    def versions(self) -> dict[str, int]:
        versions = super().versions()
        if self._shared_turn is None or self._shared_turn.round is None:
            return versions
        shared = self._shared_turn.round.group.draft
        return {
            key: versions[key] for key in versions if key not in shared.puts and key not in shared.deletes
        }

    async def reads_are_consistent(self) -> bool:
        self._stop_clock()
        if self._shared_turn is None:
            return await super().reads_are_consistent()
        reader = MemberDraft(self.store, self.entries)
        reader.reads = self.reads
        if not self.refused:
            with suppress(Overtaken):
                await mark_not_applied(self._shared_turn.commit(reader, Commit()))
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
        if (turn := self._shared_turn) is None:
            return await super().commit(step, result, pending, always=always)
        if (self.puts or self.deletes or self.outgoing or step.is_final) and not self.refused:
            return await self.commit_as(step, result, Commit(), lambda part: acting(turn.commit(self, part)))
        if not await self.reads_are_consistent():
            raise Overtaken(
                "the transaction read a value from another transaction, which then failed to commit"
            )
        await self.end_unchanged(step)
        return 0

    def notify(self) -> None:
        if self._shared_turn is None:  # Otherwise the group has already run the callbacks.
            super().notify()
