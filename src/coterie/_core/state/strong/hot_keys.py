"""`HotKeyQueues`: the transactions of one process that want a hot key run one after the other, and share a commit.

A key is hot once a transaction has lost two races for it, and until nobody meets there any more. Its line
plays rounds. Each reads the key, gives those who wait a turn in a `TransactionGroup`, and commits that.
None of them ends before this commit, not even one that only reads or raises.

Between processes the rounds still race. The winner pauses and the losers go on at once, so they take turns.
Whoever loses all the same takes one of the `Tickets`. Lines that spend their time on such races merge, since
one large commit is cheaper than several small ones. A merged line ends as soon as anything holds it up.

A line only decides who runs when. Whatever it does, the Store checks all that was read.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextvars import Context
from copy import copy
from dataclasses import dataclass, field

from ...errors import Conflict, CoterieError, Outcome, Overloaded, Unavailable
from ...kernel import Runtime, Step
from ...kernel.commits import joined, size_of
from ...kernel.contention import Overtaken
from ...kernel.executions.pages import Send
from ...ports.background import Background, backoff_s, wait_at_most
from ...ports.context import CURRENT, Call
from ...ports.entropy import Entropy
from ...ports.store import Commit, Entry, Store, version_of
from .batches import read_many
from .groups import MemberDraft, TransactionGroup
from .tickets import Tickets

__all__ = ["HotKeyQueues", "QueuedAttempt", "TransactionAttempts", "changed"]

_AGAIN = "the transaction has to run again"
_MAX_WAITING = 10_000
_MAX_KEYS = 8
"""How many keys share a line: because transactions want them together, or because lines have merged."""
_TURN_S = 0.05
"""How long a line waits for a transaction that has not shown yet that it needs longer."""
_LONGEST_TURN_S = 30.0
_IDLE_S = 0.1
_CALM_ROUNDS = 8
"""A line ends after so many rounds in which nobody has met anybody, or after `_IDLE_S` without any."""
_LOOK_S, _LOOK_ATTEMPTS = 0.1, 16
"""A process looks for tickets when this time has passed, and it has made so many attempts."""
_LOSSES = 3
"""A slow transaction takes a ticket when it has lost so many races, and a quick one after twice as many."""


@dataclass(eq=False, slots=True)
class TransactionAttempts:
    """What lines know of a transaction, over all of its attempts."""

    since: float
    execution: object
    """The execution that records it. Its transactions cannot share a commit, since each writes a page."""
    alone: bool = False
    """Whether it needs a commit of its own."""
    keys: Collection[str] = ()
    """What its last attempt has read."""
    takes_s: float = 0.0
    """How long its last attempt has run."""
    lost: int = 0
    is_over: bool = False

    @property
    def is_slow(self) -> bool:
        """Whether it needs more than an ordinary turn."""
        return self.takes_s > _TURN_S


@dataclass(order=True)
class QueuedAttempt:
    """The place of one attempt in a line. The oldest goes first, but a slow loser steps back now and then."""

    rank: tuple[float, int, int]
    """Clocks are coarse. If those of the same age took turns, each would undo the ticket of the last."""
    standing: TransactionAttempts = field(compare=False)
    began: asyncio.Event = field(default_factory=asyncio.Event, compare=False)
    ended: asyncio.Event = field(default_factory=asyncio.Event, compare=False)
    """It has joined the commit, has left, or has taken too long."""
    round: _Round | None = field(default=None, compare=False)
    """None if it has begun because the line has ended. Then the attempt simply races."""

    async def commit(self, draft: MemberDraft, part: Commit) -> int:
        """Share the round's commit, together with the `part` that the step adds. May raise `Overtaken`."""
        is_added = self.round is not None and not self.ended.is_set() and self.round.add(self, draft, part)
        self.ended.set()
        if self.round is None or not is_added:
            raise Overtaken(_AGAIN)
        await self.round.ended.wait()
        if isinstance(self.round.result, int):
            return self.round.result
        raise copy(self.round.result)  # A copy for each member, since callers change the outcome.


class _Round(Step):
    """One commit of a line. As a step, it adds to the commit what the steps of its members need."""

    is_final = True

    def __init__(self, store: Store, entries: Mapping[str, Entry | None]) -> None:
        self.group: TransactionGroup = TransactionGroup(store)
        self.group.entries.update(entries)
        self.members: list[TransactionAttempts] = []
        self.is_full: bool = False
        self.ended: asyncio.Event = asyncio.Event()
        self.result: int | CoterieError = Unavailable("the node is stopping")
        self.hot: Collection[str] = ()
        """The keys for which it has lost a race."""
        self._parts: list[Commit] = []
        self._written: set[str] = set()

    def admits(self, standing: TransactionAttempts) -> bool:
        """Return whether a transaction could join those that it has."""
        execution = standing.execution
        is_second = execution is not None and any(each.execution is execution for each in self.members)
        return not (self.is_full or standing.alone or is_second)

    def add(self, turn: QueuedAttempt, draft: MemberDraft, part: Commit) -> bool:
        """Add a transaction, unless there is no room or it has read something that is out of date."""
        written = {*(put.key for put in part.puts), *part.deletes, *(fence.name for fence in part.fences)}
        # The Store checks before it writes. So it would miss that an earlier member has broken a condition.
        clashes = not self._written.isdisjoint((*written, *(check.key for check in part.checks)))
        beside = sum(map(size_of, self._parts)) + size_of(part)
        size = sum(len(put.value) for each in (*self._parts, part) for put in each.puts)
        self.is_full = bool(self.members) and (clashes or not self.group.fits(draft, beside, size))
        if self.is_full or not self.group.add(draft):
            return False
        self.members.append(turn.standing)
        self._written.update(written, draft.puts, draft.deletes)
        if size_of(part):
            self._parts.append(part)
        return True

    def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> Awaitable[int]:
        return send(joined(commit, *self._parts))


class HotKeyQueues:
    """The lines of one process. Their transactions commit to `store`."""

    def __init__(self, runtime: Runtime, store: Store) -> None:
        self.store = store
        self.entropy: Entropy = runtime.ports.entropy
        self.tickets: Tickets = Tickets(runtime.app.name, runtime.ports.store)
        self.time: Callable[[], float] = asyncio.get_running_loop().time
        self._context = Context()  # A commit outlives the caller who has begun the line.
        self._context.run(CURRENT.set, Call(runtime.name, runtime.bindings))
        self._background = Background(self.entropy.random)
        self._by_key: dict[str, _Line] = {}
        self._numbers = itertools.count()
        self._attempts, self._look_at = 0, 0.0
        self._in_line = 0.0
        """The share of the last attempts that have waited in a line."""
        self._closed = False

    def is_hot(self, key: str) -> bool:
        """Return whether transactions have to wait their turn for a key."""
        return key in self._by_key or key in self.tickets.wanted

    def count_attempt(self) -> None:
        """Look for tickets now and then. A process that wins every race has no other way to learn of them."""
        self._attempts += 1
        self._in_line *= 0.97
        if self._attempts >= _LOOK_ATTEMPTS and self.time() >= self._look_at and not self._closed:
            self._attempts, self._look_at = 0, float("inf")
            self._context.run(self._background.run, "looking for tickets", self._look)

    async def _look(self) -> None:
        await self.tickets.look()
        self._look_at = self.time() + _LOOK_S

    def join(self, standing: TransactionAttempts, keys: Collection[str]) -> QueuedAttempt:
        """Return a place in the line for `keys`, which are hot from now on."""
        if standing.is_slow and standing.lost > _LOSSES and standing.lost % _LOSSES == 0:
            standing.since = self.time()  # It may never win, since a plain put waits for nobody.
        turn = QueuedAttempt((standing.since, -standing.lost, next(self._numbers)), standing)
        if self._closed:
            turn.began.set()
            return turn
        self._in_line += 0.03
        known = [self._by_key[key] for key in keys if key in self._by_key]
        line = min(known, key=lambda each: each.number) if known else _Line(self, turn.rank[-1])
        for key in keys:
            if len(line.keys) < _MAX_KEYS:
                line.keys[key], self._by_key[key] = None, line
        line.add(turn)
        if not known:
            self._context.run(self._background.run, "transactions on a hot key", line.run)
        return turn

    def merge(self, line: _Line) -> None:
        """Give the keys of a crowded line to an older one, if a few keys get nearly all attempts.

        Otherwise its large commits would lose against the many small ones.
        """
        if len(self._by_key) > _MAX_KEYS or self._in_line < 0.85:
            return
        for other in self._by_key.values():
            if other.number < line.number and other.is_crowded:
                other.keys |= line.keys
                other.is_merged = True
                self._by_key |= dict.fromkeys(line.keys, other)
                return

    def remove(self, line: _Line) -> None:
        """Let the keys of a line that has ended be cold."""
        for key in line.keys:
            if self._by_key.get(key) is line:
                del self._by_key[key]

    async def close(self) -> None:
        """End all lines. Those who wait go on without."""
        self._closed = True
        await asyncio.sleep(0)  # A task that has not begun would not clean up.
        await self._background.stop()


class _Line:
    """The transactions that wait for the same keys."""

    def __init__(self, lines: HotKeyQueues, number: int) -> None:
        self.number = number
        self.keys: dict[str, None] = {}
        self.is_merged: bool = False
        """Whether it has keys that no transaction wants together."""
        self._lines = lines
        self._waiting: list[QueuedAttempt] = []
        self._arrived = asyncio.Event()
        self._fresh: dict[str, Entry | None] = {}
        """What it has read since its last commit."""
        self._used: set[str] = set()
        """All keys of its last round."""
        self._turn_s = _TURN_S
        self._is_quick = True
        """Whether its transactions take little time compared with their commit."""
        self._calm = 0
        self._rivals = 0.0
        """About how many other processes want the keys."""
        self._name = lines.entropy.identifier()
        self._ticket: tuple[TransactionAttempts, int] | None = None
        """For whom it holds a ticket, and how many races that had lost by then."""

    @property
    def is_crowded(self) -> bool:
        """Whether races with other processes are what limits it."""
        return self._is_quick and self._rivals > 0

    def add(self, turn: QueuedAttempt) -> None:
        """Let an attempt wait for its turn."""
        if len(self._waiting) >= _MAX_WAITING:
            raise Overloaded(f"{_MAX_WAITING} transactions wait for one key", hint="send less at once")
        heapq.heappush(self._waiting, turn)
        self._arrived.set()

    async def run(self) -> None:
        """Play rounds for as long as the keys are hot."""
        try:
            while self._waiting and not self._holds_up_others():
                async with asyncio.timeout(2 * self._turn_s + _LOOK_S if self.is_merged else None):
                    await self._give_way()
                await self._play()
                await asyncio.sleep(0)  # Those who have to run again come back.
                if self._ticket is not None and self._ticket[0].is_over:
                    self._ticket, self._fresh = None, {}
                    await self._lines.tickets.give_back(self._name)
                if not self._waiting and self._calm < _CALM_ROUNDS:
                    self._arrived.clear()
                    self._fresh = {}
                    await wait_at_most(self._arrived, _IDLE_S)
        except (CoterieError, TimeoutError):
            pass  # If the keys cannot be read, each transaction finds that out by itself, and all at once.
        finally:
            self._lines.remove(self)
            while self._waiting:
                self._waiting.pop().began.set()
        if self._ticket is not None:
            await self._lines.tickets.give_back(self._name)

    def _holds_up_others(self) -> bool:
        return self.is_merged and (not self._is_quick or self._waiting[0].standing.takes_s > self._turn_s)

    async def _give_way(self) -> None:
        """Take a ticket if the first in the line starves, and wait for the tickets of others."""
        tickets, first = self._lines.tickets, self._waiting[0].standing
        lost = first.lost - (self._ticket[1] if self._ticket and self._ticket[0] is first else 0)
        is_old = self._lines.time() - first.since > _LOOK_S
        starves = lost >= _LOSSES if first.is_slow else (lost >= 2 * _LOSSES and is_old)
        if starves:
            self._ticket, self._fresh, self._calm = (first, first.lost), {}, 0
            await tickets.take(self._name, {*first.keys, *self.keys}, 2 * self._patience_s(first) + _LOOK_S)
        if first.lost > 2 * _LOSSES:  # The winner has yet to see the ticket.
            self._fresh = {}
            await asyncio.sleep(backoff_s(first.lost - 2 * _LOSSES, first_s=0.001, longest_s=0.016))
        if await tickets.wait({*self.keys, *self._used}, self._name):
            self._fresh, self._calm, self._rivals = {}, 0, max(self._rivals, 1)

    def _patience_s(self, standing: TransactionAttempts) -> float:
        return min(self._turn_s + 2 * standing.takes_s, _LONGEST_TURN_S)

    async def _play(self) -> None:
        if not self._fresh:
            await self._read(self.keys)
        current, self._fresh = _Round(self._lines.store, self._fresh), {}
        time = self._lines.time
        try:
            began = time()
            await self._fill(current)
            filled = time()
            self._calm = self._calm + 1 if len(current.members) < 2 and not self._waiting else 0
            has_won = bool(current.members) and await self._commit(current)
        finally:
            current.ended.set()
        if current.members or filled - began >= _TURN_S:
            self._is_quick = filled - began < min(4 * (time() - filled), self._turn_s)
        if current.hot and self._is_quick:
            self._lines.merge(self)
        if has_won and self._rivals:
            self._rivals = self._rivals * 0.8 if self._rivals > 0.2 else 0.0
            await asyncio.sleep(
                min(2 * self._rivals * (time() - filled), self._turn_s) * self._lines.entropy.random()
            )

    async def _read(self, keys: Collection[str]) -> None:
        began, store, listed = self._lines.time(), self._lines.store, list(keys)
        self._fresh = dict(zip(listed, await read_many(store, listed, store.get), strict=True))
        self._turn_s = _TURN_S + 4 * (self._lines.time() - began)

    async def _fill(self, current: _Round) -> None:
        """Give one transaction after the other its turn, while the round has room and time."""
        time = self._lines.time
        until = time() + self._turn_s
        while self._waiting:
            turn, standing = self._waiting[0], self._waiting[0].standing
            if current.members and (time() + standing.takes_s > until or not current.admits(standing)):
                return
            heapq.heappop(self._waiting)
            turn.began.set()
            if turn.ended.is_set():
                continue
            turn.round = current
            try:
                # It may wait for somebody who stands behind it. If nobody waits, it may take its time.
                await wait_at_most(turn.ended, self._patience_s(standing))
                while not (turn.ended.is_set() or self._waiting or current.members):
                    await wait_at_most(turn.ended, self._turn_s)
            finally:
                turn.ended.set()
            if not current.members:
                return  # It has committed alone, or taken its time: what the round has read is old.

    async def _commit(self, current: _Round) -> bool:
        """Commit a round, and return whether that has succeeded."""
        draft = current.group.draft
        self._used = {*draft.reads, *draft.puts, *draft.deletes}
        try:
            current.result = await current.group.commit(current)
        except CoterieError as error:
            is_shared = len(current.members) > 1 and error.outcome is Outcome.NOT_APPLIED
            current.result = Overtaken(_AGAIN) if is_shared or error.code == Conflict.code else error
            if current.result is not error:
                await self._explain(current, draft.reads, error)
            return False
        return True

    async def _explain(self, current: _Round, reads: Mapping[str, Entry | None], error: CoterieError) -> None:
        """Find out whether the round has lost a race. If not, each member has to get an answer of its own."""
        if error.code == Conflict.code:
            await self._read(reads)
        if self._fresh and (hot := changed(reads, self._fresh)):
            self._rivals, self._calm = min(self._rivals + 1, 16), 0
            for standing in current.members:
                standing.lost += 1
            current.hot = hot
        else:
            for standing in current.members:
                standing.alone = True


def changed(before: Mapping[str, Entry | None], now: Mapping[str, Entry | None]) -> list[str]:
    """Return the keys whose versions differ between two readings."""
    return [key for key, entry in before.items() if version_of(entry) != version_of(now[key])]
