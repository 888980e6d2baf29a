"""Wait queues in which a process's transactions on a hot key run one at a time, and share a commit.

A key becomes *hot* once a transaction has conflicted on it twice, and stays hot until the contention stops.
The wait queue of a hot key works in *rounds*. Each round reads the key, gives the waiting transactions a
*turn* each in a `TransactionGroup`, and commits the group. No member finishes before that commit, not even a
member that only reads or that raises.

The rounds of different processes can still conflict. The winner then pauses while the losers retry
immediately, so the processes alternate. A process that keeps losing anyway takes a ticket: see `Tickets`.
Wait queues that spend their time on such conflicts are merged, because one large commit is cheaper than
several small commits. A merged queue is dropped as soon as anything delays it.

The wait queues only decide which transaction runs when. Correctness does not depend on them, because the
Store still checks everything that was read.
"""

import asyncio
import heapq
import itertools
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextvars import Context
from copy import copy
from dataclasses import dataclass, field

from ..concurrency.background import Background, backoff_s, wait_at_most
from ..effects import Step
from ..effects.pages import Send
from ..errors import Conflict, CoterieError, Outcome, Overloaded, Unavailable
from ..kernel.runtime import Runtime
from ..ports.context import CURRENT, Call
from ..ports.entropy import Entropy
from ..ports.store import Commit, Entry, Store, version_of
from ..storage.commits import joined, size_of
from ..storage.contention import Overtaken
from .batches import read_many
from .groups import MemberDraft, TransactionGroup
from .tickets import Tickets

_AGAIN = "the transaction has to run again"
_MAX_WAITING = 10_000
_MAX_KEYS = 8
"""How many keys can share a wait queue, because transactions use them together or queues were merged."""
_TURN_S = 0.05
"""How long a wait queue waits for a transaction that is not yet known to need longer."""
_LONGEST_TURN_S = 30.0
_IDLE_S = 0.1
_MAX_UNCONTENDED_ROUNDS = 8
"""Drop a wait queue after this many rounds without contention, or after `_IDLE_S` without any round."""
_POLL_S = 0.1
_POLL_ATTEMPTS = 16
"""A process polls for tickets once `_POLL_S` seconds have passed and it has made this many attempts."""
_LOSSES = 3
"""A slow transaction takes a ticket after this many conflicts, and a fast one after twice as many."""


@dataclass(eq=False, slots=True)
class RetryState:
    """The state that the wait queues track for a transaction across all its attempts."""

    since: float
    execution: object
    """The execution that records the transaction.

    Transactions of the same execution cannot share a commit, because each writes a journal page.
    """
    alone: bool = False
    """Whether the transaction needs a commit of its own."""
    keys: Collection[str] = ()
    """The keys that the last attempt read."""
    takes_s: float = 0.0
    """How long the last attempt ran."""
    lost: int = 0
    is_over: bool = False

    @property
    def is_slow(self) -> bool:
        """Whether the transaction needs longer than an ordinary turn."""
        return self.takes_s > _TURN_S


@dataclass(order=True)
class QueuedAttempt:
    """One attempt's slot in a wait queue.

    The oldest transaction goes first, but a slow one that keeps conflicting is periodically moved to the
    back.
    """

    rank: tuple[float, int, int]
    """The sort key: start time, then most conflicts, then order of arrival.

    Clocks are coarse, so start times can tie. If tied transactions alternated, each would replace the ticket
    of the previous one.
    """
    retry_state: RetryState = field(compare=False)
    began: asyncio.Event = field(default_factory=asyncio.Event, compare=False)
    ended: asyncio.Event = field(default_factory=asyncio.Event, compare=False)
    """Set when the attempt has joined the commit, has left the queue, or has taken too long."""
    round: _Round | None = field(default=None, compare=False)
    """The round in which the attempt has its turn.

    None if the attempt was released because the wait queue was dropped. It then runs without coordination.
    """

    async def commit(self, draft: MemberDraft, part: Commit) -> int:
        """Join the round's commit, along with the `part` that the step adds. May raise `Overtaken`."""
        is_added = self.round is not None and not self.ended.is_set() and self.round.add(self, draft, part)
        self.ended.set()
        if self.round is None or not is_added:
            raise Overtaken(_AGAIN)
        await self.round.ended.wait()
        if isinstance(self.round.result, int):
            return self.round.result
        raise copy(self.round.result)  # Each member gets a copy, because callers modify the error's outcome.


class _Round(Step):
    """One group commit of a wait queue.

    As a `Step`, it adds the records of its members' steps to the commit.
    """

    is_final = True

    def __init__(self, store: Store, entries: Mapping[str, Entry | None]) -> None:
        self.group: TransactionGroup = TransactionGroup(store)
        self.group.entries.update(entries)
        self.members: list[RetryState] = []
        self.is_full: bool = False
        self.ended: asyncio.Event = asyncio.Event()
        self.result: int | CoterieError = Unavailable("the node is stopping")
        self.hot: Collection[str] = ()
        """The keys on which this round's commit conflicted."""
        self._parts: list[Commit] = []
        self._written: set[str] = set()

    def admits(self, retry_state: RetryState) -> bool:
        """Return whether a transaction could join the current members of this round."""
        execution = retry_state.execution
        is_second = execution is not None and any(each.execution is execution for each in self.members)
        return not (self.is_full or retry_state.alone or is_second)

    def add(self, turn: QueuedAttempt, draft: MemberDraft, part: Commit) -> bool:
        """Add a transaction and return True, unless the round is full or the draft's reads are stale."""
        written = {*(put.key for put in part.puts), *part.deletes, *(fence.name for fence in part.fences)}
        # The Store checks before it writes, so it would miss a condition that an earlier member breaks.
        clashes = not self._written.isdisjoint((*written, *(check.key for check in part.checks)))
        step_keys = sum(map(size_of, self._parts)) + size_of(part)
        step_bytes = sum(len(put.value) for each in (*self._parts, part) for put in each.puts)
        self.is_full = bool(self.members) and (clashes or not self.group.fits(draft, step_keys, step_bytes))
        if self.is_full or not self.group.add(draft):
            return False
        self.members.append(turn.retry_state)
        self._written.update(written, draft.puts, draft.deletes)
        if size_of(part):
            self._parts.append(part)
        return True

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        return send(joined(commit, *self._parts))


class HotKeyQueues:
    """All wait queues for hot keys in one process. Their transactions commit to `store`."""

    def __init__(self, runtime: Runtime, store: Store) -> None:
        self.store = store
        self.entropy: Entropy = runtime.ports.entropy
        self.tickets: Tickets = Tickets(runtime.app.name, runtime.ports.store)
        self.time: Callable[[], float] = asyncio.get_running_loop().time
        self._context = Context()  # A commit outlives the caller that started the wait queue.
        self._context.run(CURRENT.set, Call(runtime.name, runtime.bindings))
        self._background = Background(self.entropy.random)
        self._by_key: dict[str, _WaitQueue] = {}
        self._numbers = itertools.count()
        self._attempts_since_poll = 0
        self._poll_at = 0.0
        self._queued_share = 0.0
        """A moving average of the fraction of attempts that joined a wait queue."""
        self._closed = False

    def is_hot(self, key: str) -> bool:
        """Return whether transactions have to wait their turn for a key."""
        return key in self._by_key or key in self.tickets.wanted

    def count_attempt(self) -> None:
        """Count an attempt, and poll for tickets occasionally.

        A process that wins every conflict has no other way to learn about tickets.
        """
        self._attempts_since_poll += 1
        self._queued_share *= 0.97
        if self._attempts_since_poll >= _POLL_ATTEMPTS and self.time() >= self._poll_at and not self._closed:
            self._attempts_since_poll = 0
            self._poll_at = float("inf")
            self._context.run(self._background.run, "looking for tickets", self._poll_tickets)

    async def _poll_tickets(self) -> None:
        await self.tickets.poll()
        self._poll_at = self.time() + _POLL_S

    def join(self, retry_state: RetryState, keys: Collection[str]) -> QueuedAttempt:
        """Return a slot in the wait queue for `keys`, which are hot from now on."""
        if retry_state.is_slow and retry_state.lost > _LOSSES and retry_state.lost % _LOSSES == 0:
            # Move the transaction to the back. It may never win, because a plain put does not queue.
            retry_state.since = self.time()
        turn = QueuedAttempt((retry_state.since, -retry_state.lost, next(self._numbers)), retry_state)
        if self._closed:
            turn.began.set()
            return turn
        self._queued_share += 0.03
        known = [self._by_key[key] for key in keys if key in self._by_key]
        queue = min(known, key=lambda each: each.number) if known else _WaitQueue(self, turn.rank[-1])
        for key in keys:
            if len(queue.keys) < _MAX_KEYS:
                queue.keys[key] = None
                self._by_key[key] = queue
        queue.add(turn)
        if not known:
            self._context.run(self._background.run, "transactions on a hot key", queue.run)
        return turn

    def merge(self, queue: _WaitQueue) -> None:
        """Move the keys of a crowded wait queue to an older one, if a few keys get nearly all attempts.

        With attempts spread more widely, the merged queue's large commits would lose to the many small
        commits.
        """
        if len(self._by_key) > _MAX_KEYS or self._queued_share < 0.85:
            return
        for other in self._by_key.values():
            if other.number < queue.number and other.is_crowded:
                other.keys |= queue.keys
                other.is_merged = True
                self._by_key |= dict.fromkeys(queue.keys, other)
                return

    def remove(self, queue: _WaitQueue) -> None:
        """Unregister a wait queue that has stopped, so that its keys are no longer hot."""
        for key in queue.keys:
            if self._by_key.get(key) is queue:
                del self._by_key[key]

    async def close(self) -> None:
        """Stop all wait queues. Waiting attempts continue without a queue."""
        self._closed = True
        await asyncio.sleep(0)  # A task that is cancelled before it starts would not clean up.
        await self._background.stop()


class _WaitQueue:
    """The queue of the transactions that wait for the same hot keys."""

    def __init__(self, queues: HotKeyQueues, number: int) -> None:
        self.number = number
        self.keys: dict[str, None] = {}
        self.is_merged: bool = False
        """Whether the queue has absorbed another, and so has keys that no transaction uses together."""
        self._queues = queues
        self._waiting: list[QueuedAttempt] = []
        self._arrived = asyncio.Event()
        self._fresh: dict[str, Entry | None] = {}
        """The entries that the queue has read since its last commit."""
        self._used: set[str] = set()
        """All keys that the last round read or wrote."""
        self._turn_s = _TURN_S
        self._is_quick = True
        """Whether the queue's transactions take little time compared with their commit."""
        self._uncontended_rounds = 0
        self._contending_processes = 0.0
        """An estimate of how many other processes contend for the keys."""
        self._name = queues.entropy.identifier()
        self._ticket: tuple[RetryState, int] | None = None
        """The transaction for which the queue holds a ticket, and its conflict count when it was taken."""

    @property
    def is_crowded(self) -> bool:
        """Whether the queue's throughput is limited by conflicts with other processes."""
        return self._is_quick and self._contending_processes > 0

    def add(self, turn: QueuedAttempt) -> None:
        """Add an attempt to the queue, where it waits for its turn."""
        if len(self._waiting) >= _MAX_WAITING:
            raise Overloaded(
                f"too many transactions are waiting for one key: {_MAX_WAITING}", hint="reduce concurrency"
            )
        heapq.heappush(self._waiting, turn)
        self._arrived.set()

    async def run(self) -> None:
        """Run rounds for as long as the keys are hot."""
        try:
            while self._waiting and not self._holds_up_others():
                async with asyncio.timeout(2 * self._turn_s + _POLL_S if self.is_merged else None):
                    await self._handle_tickets()
                await self._run_round()
                await asyncio.sleep(0)  # Let the transactions that must retry rejoin the queue.
                if self._ticket is not None and self._ticket[0].is_over:
                    self._ticket = None
                    self._fresh = {}
                    await self._queues.tickets.release(self._name)
                if not self._waiting and self._uncontended_rounds < _MAX_UNCONTENDED_ROUNDS:
                    self._arrived.clear()
                    self._fresh = {}
                    await wait_at_most(self._arrived, _IDLE_S)
        except CoterieError, TimeoutError:
            pass  # Release all waiters. If the keys cannot be read, they find that out concurrently.
        finally:
            self._queues.remove(self)
            while self._waiting:
                self._waiting.pop().began.set()
        if self._ticket is not None:
            await self._queues.tickets.release(self._name)

    def _holds_up_others(self) -> bool:
        return self.is_merged and (not self._is_quick or self._waiting[0].retry_state.takes_s > self._turn_s)

    async def _handle_tickets(self) -> None:
        """Take a ticket if the first transaction is starving, and wait for the tickets of other processes."""
        tickets = self._queues.tickets
        first = self._waiting[0].retry_state
        lost = first.lost - (self._ticket[1] if self._ticket and self._ticket[0] is first else 0)
        is_old = self._queues.time() - first.since > _POLL_S
        starves = lost >= _LOSSES if first.is_slow else (lost >= 2 * _LOSSES and is_old)
        if starves:
            self._ticket = (first, first.lost)
            self._fresh = {}
            self._uncontended_rounds = 0
            await tickets.take(self._name, {*first.keys, *self.keys}, 2 * self._turn_limit_s(first) + _POLL_S)
        if first.lost > 2 * _LOSSES:  # The winning process has not seen the ticket yet.
            self._fresh = {}
            await asyncio.sleep(backoff_s(first.lost - 2 * _LOSSES, first_s=0.001, longest_s=0.016))
        if await tickets.wait({*self.keys, *self._used}, self._name):
            self._fresh = {}
            self._uncontended_rounds = 0
            self._contending_processes = max(self._contending_processes, 1)

    def _turn_limit_s(self, retry_state: RetryState) -> float:
        return min(self._turn_s + 2 * retry_state.takes_s, _LONGEST_TURN_S)

    async def _run_round(self) -> None:
        if not self._fresh:
            await self._read(self.keys)
        current = _Round(self._queues.store, self._fresh)
        self._fresh = {}
        time = self._queues.time
        try:
            began = time()
            await self._fill(current)
            filled = time()
            self._uncontended_rounds = (
                self._uncontended_rounds + 1 if len(current.members) < 2 and not self._waiting else 0
            )
            has_won = bool(current.members) and await self._commit(current)
        finally:
            current.ended.set()
        if current.members or filled - began >= _TURN_S:
            self._is_quick = filled - began < min(4 * (time() - filled), self._turn_s)
        if current.hot and self._is_quick:
            self._queues.merge(self)
        if has_won and self._contending_processes:
            # Decay the estimate, and pause so that the other processes can commit.
            self._contending_processes = (
                self._contending_processes * 0.8 if self._contending_processes > 0.2 else 0.0
            )
            await asyncio.sleep(
                min(2 * self._contending_processes * (time() - filled), self._turn_s)
                * self._queues.entropy.random()
            )

    async def _read(self, keys: Collection[str]) -> None:
        began = self._queues.time()
        store = self._queues.store
        listed = list(keys)
        self._fresh = dict(zip(listed, await read_many(store, listed, store.get), strict=True))
        self._turn_s = _TURN_S + 4 * (self._queues.time() - began)

    async def _fill(self, current: _Round) -> None:
        """Give each waiting transaction its turn, while the round has room and time left."""
        time = self._queues.time
        until = time() + self._turn_s
        while self._waiting:
            turn = self._waiting[0]
            retry_state = self._waiting[0].retry_state
            if current.members and (time() + retry_state.takes_s > until or not current.admits(retry_state)):
                return
            heapq.heappop(self._waiting)
            turn.began.set()
            if turn.ended.is_set():
                continue
            turn.round = current
            try:
                # Limit the turn, because the transaction may be waiting for one that is queued behind it. If
                # no other transaction is waiting, it can take its time.
                await wait_at_most(turn.ended, self._turn_limit_s(retry_state))
                while not (turn.ended.is_set() or self._waiting or current.members):
                    await wait_at_most(turn.ended, self._turn_s)
            finally:
                turn.ended.set()
            if not current.members:
                return  # The transaction committed alone or was slow, so the round's reads are stale.

    async def _commit(self, current: _Round) -> bool:
        """Commit a round, and return whether the commit succeeded."""
        draft = current.group.draft
        self._used = {*draft.reads, *draft.puts, *draft.deletes}
        try:
            current.result = await current.group.commit(current)
        except CoterieError as error:
            is_shared = len(current.members) > 1 and error.outcome is Outcome.NOT_APPLIED
            current.result = Overtaken(_AGAIN) if is_shared or error.code == Conflict.code else error
            if current.result is not error:
                await self._triage(current, draft.reads, error)
            return False
        return True

    async def _triage(self, current: _Round, reads: Mapping[str, Entry | None], error: CoterieError) -> None:
        """Check whether a failed round conflicted with another writer.

        If it did not, each member must retry with a commit of its own, to get its own result or error.
        """
        if error.code == Conflict.code:
            await self._read(reads)
        hot = changed(reads, self._fresh) if self._fresh else None
        if hot:
            self._contending_processes = min(self._contending_processes + 1, 16)
            self._uncontended_rounds = 0
            for retry_state in current.members:
                retry_state.lost += 1
            current.hot = hot
        else:
            for retry_state in current.members:
                retry_state.alone = True


def changed(before: Mapping[str, Entry | None], now: Mapping[str, Entry | None]) -> list[str]:
    """Return the keys whose versions differ between two reads."""
    return [key for key, entry in before.items() if version_of(entry) != version_of(now[key])]
