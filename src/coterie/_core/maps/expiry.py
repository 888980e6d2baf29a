"""The expiry of map entries that have a time to live.

Expiry is an ordinary deletion that checks the entry's version. A reader that finds an expired entry deletes
it before returning, so the map stays linearizable regardless of clock skew. A sweeper deletes the entries
that nobody reads. It finds them through timers, which are keys that sort by time and are committed with their
entries.

The timers form a two-level timing wheel (Varghese and Lauck, 1987). A writer sets a coarse timer for a window
around the deadline, so renewing an entry usually overwrites the same timer and needs no read. When the window
opens, the sweeper replaces the coarse timer with an exact timer, or drops it if the deadline has moved.
"""

import asyncio
import hashlib
import math
import zlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from ..cluster.clock import ClusterClock
from ..cluster.timers import Timers, timer_key
from ..errors import Conflict, Outcome, Unavailable
from ..kernel.runtime import Runtime
from ..ports.store import Entry, Put
from ..storage.contention import Attempts
from .batches import concurrently, in_batches, read_many
from .deadlines import deadline_of, with_deadline
from .draft import Draft
from .fencing import mark_not_applied
from .prefixes import entries_prefix, timers_prefix

_POLL_S = 1.0
_IDLE_POLLS = 60
_MAX_SKIPS = 15
"""How many consecutive polls a process that writes no timers skips, unless it knows that a timer is due."""
_PAGE = 1000
_BATCH = 30
"""The number of timers fired per commit. Each timer takes up to four of the commit's keys."""
_MAX_KEY_BYTES = 256
"""How many bytes of an entry's key are included in the key of its timer."""
_PHASES = 8
"""The windows of different keys are staggered over this many phases, so they do not all open together."""


class Expiry:
    """Deletes the expired entries of one map. `spawn` runs the sweeper in the background."""

    def __init__(
        self, runtime: Runtime, name: str, spawn: Callable[[str, Callable[[], Awaitable[None]]], None]
    ) -> None:
        self.name = name
        self.expired: int = 0
        """How many expired entries this process has deleted."""
        self.in_use: bool = False
        """Whether this process has read or written an entry of the map that has a time to live."""
        self._spawn = spawn
        self._ports = runtime.ports
        self._store = runtime.ports.store
        self._clock = runtime.bindings[ClusterClock]
        self._entries = entries_prefix(runtime.app.name, name)
        self._timers = Timers(self._store, self._clock, timers_prefix(runtime.app.name, name))
        self._polls_left = 0
        self._is_writing = False
        """Whether this process has added a timer since its last poll."""

    async def add_timer(self, stored: str, ttl_s: float, draft: Draft) -> None:
        """Make an entry that `draft` puts expire in `ttl_s` seconds."""
        self.start_sweeping()
        self._is_writing = True
        deadline = max(1, math.ceil(await self._clock.after(ttl_s) * 1000))
        width = 1 << int(ttl_s * 250).bit_length()  # Between a quarter and half of the time to live.
        phase = zlib.crc32(stored.encode(errors="replace")) % _PHASES * width // _PHASES
        start = max(0, deadline - (deadline + phase) % width)
        timer = self._timer(stored, start, width)
        draft.puts |= {stored: with_deadline(draft.puts[stored], deadline), timer.key: timer.value}

    async def _now_ms(self) -> float:
        return await self._clock.now() * 1000

    def _timer(self, stored: str, start_ms: int, width_ms: int) -> Put:
        """Return the timer of an entry. A long key is shortened, and stored in full in the timer's value."""
        prefix = timer_key(self._timers.prefix, start_ms / 1000, str(width_ms))
        key = stored.removeprefix(self._entries)
        encoded = key.encode(errors="surrogatepass")
        if len(encoded) <= _MAX_KEY_BYTES:
            return Put(f"{prefix}|{key}", b"")
        short = encoded[:_MAX_KEY_BYTES].decode(errors="ignore") + hashlib.sha256(encoded).hexdigest()[:32]
        return Put(f"{prefix}|{short}", encoded)

    def _entry_key(self, timer: Entry) -> str:
        return self._entries + (timer.value.decode() or timer.key.partition("|")[2])

    def _window(self, timer: Entry) -> range:
        """Return the range of deadlines that a timer covers, in milliseconds."""
        start_s, subject = self._timers.read(timer.key)
        start = round(start_s * 1000)
        return range(start, start + int(subject.partition("|")[0]))

    async def remaining_s(self, entry: Entry | None) -> float:
        """Return an entry's remaining time to live, in seconds.

        The entry has expired if this is 0 or less.
        """
        if not (deadline := deadline_of(entry)):
            return math.inf
        self.start_sweeping()
        return (deadline - await self._now_ms()) / 1000

    async def unexpired(self, entry: Entry | None) -> Entry | None:
        """Return `entry` unless it has expired. Otherwise delete it, and return the key's current entry."""
        async for _ in Attempts(self._ports.entropy):
            if entry is None or await self.remaining_s(entry) > 0:
                return entry
            if not self._clock.agreed:
                raise Unavailable(
                    f"cannot tell whether {entry.key!r} has expired, because too few nodes confirm the time",
                    hint="try again; check this machine's clock, and that it can reach the nodes",
                    outcome=Outcome.NOT_APPLIED,
                )
            try:
                await mark_not_applied(self._delete([entry]))
            except Conflict:
                entry = await mark_not_applied(self._store.get(entry.key))
            else:
                return None
        raise Conflict(
            f"cannot change an entry of the map {self.name!r}: it keeps expiring before the commit",
            hint="use a longer ttl_s",
        )

    async def all_unexpired(self, entries: Sequence[Entry]) -> list[Entry]:
        """Apply `unexpired` to many entries, and return those that remain."""
        if not any(map(deadline_of, entries)):
            return list(entries)
        self.start_sweeping()
        now = await self._now_ms()
        due = [each for each in entries if 0 < deadline_of(each) <= now]
        left = dict(zip((each.key for each in due), await concurrently(self.unexpired, due), strict=True))
        return [found for each in entries if (found := left.get(each.key, each)) is not None]

    async def _delete(
        self, entries: Sequence[Entry], timers: Sequence[Entry] = (), exact: Sequence[Put] = ()
    ) -> None:
        """Delete `entries` and replace `timers` with `exact`, provided that no entry or timer has changed."""
        draft = Draft(self._store)
        draft.reads.update((each.key, each) for each in (*entries, *timers))
        draft.deletes.update(draft.reads)
        draft.puts.update((put.key, put.value) for put in exact)
        await self._store.commit(draft.as_commit())
        self.expired += len(entries)

    def start_sweeping(self) -> None:
        """Start the sweeper, or keep it running. It stops after a minute in which the map has no timers."""
        if not self._polls_left:
            self._spawn(f"expiring entries of the map {self.name!r}", self._sweep)
        self._polls_left = _IDLE_POLLS
        self.in_use = True

    async def probe(self) -> None:
        """Start sweeping if the map has timers."""
        if (await self._store.scan(self._timers.prefix, limit=1)).entries:
            self.start_sweeping()

    async def _sweep(self) -> None:
        ports = self._ports
        pause_s = _POLL_S
        polls_to_skip = 0
        next_at = math.inf
        while self._polls_left:
            await asyncio.sleep(pause_s * (0.5 + ports.entropy.random() / 2))
            if polls_to_skip and not self._is_writing and self._clock.time() < next_at:
                polls_to_skip -= 1
                continue
            was_writing = self._is_writing
            self._is_writing = False
            began = ports.clock.monotonic()
            due = await self._timers.due(_PAGE)
            has_timers = bool(due.entries) or due.next_at < math.inf
            # Don't skip polls while a new timer's commit may be in flight, or a due timer may set another.
            polls_to_skip = _MAX_SKIPS if has_timers and not (was_writing or due.entries) else 0
            next_at = due.next_at
            # Some engines list every key to serve a scan, so poll less often when scans are slow.
            pause_s = _POLL_S * min(30, max(1, 10 * (ports.clock.monotonic() - began)))
            while self._clock.agreed and await self._fire_most(due.entries) and due.more:
                due = await self._timers.due(_PAGE, first=_PAGE)
            self._polls_left = _IDLE_POLLS if has_timers else self._polls_left - 1

    async def _fire_most(self, due: Sequence[Entry]) -> bool:
        """Fire the due timers, and return whether most of them were fired without a conflict."""
        now = self._clock.time() * 1000

        async def fire(at: int) -> bool:
            with suppress(Conflict):  # Another process is probably sweeping, so leave the work to it.
                await in_batches(due[at : at + 4 * _BATCH], _BATCH, partial(self._fire, now))
                return True
            return False

        fired = await concurrently(fire, range(0, len(due), 4 * _BATCH))
        return 2 * sum(fired) > len(fired)

    async def _fire(self, now_ms: float, timers: Sequence[Entry]) -> None:
        expired = dict[str, Entry]()
        exact = list[Put]()
        keys = [self._entry_key(timer) for timer in timers]
        for timer, entry in zip(timers, await read_many(self._store, keys, self._store.get), strict=True):
            if entry is None:
                continue
            deadline = deadline_of(entry)
            if deadline and deadline in self._window(timer):
                if deadline <= now_ms:
                    expired[entry.key] = entry
                else:
                    exact.append(self._timer(entry.key, deadline, 1))
        await self._delete(list(expired.values()), timers, exact)
