"""A cluster-wide rate limit for each key, using the generic cell rate algorithm (GCRA) on the Store.

The Store holds one number per key: the time at which the next unit is due (see `rate.Gcra`). A node reserves
a batch of units by advancing that time with one compare-and-set, and then spends the batch locally. Unspent
units expire after `_HOLD_S`, and busy nodes reserve larger batches.

Times come from the nodes' wall clocks. Over any period, the nodes reserve at most `burst` units plus the rate
as measured by the clock that is furthest ahead. A node whose clock is behind waits correspondingly longer.
"""

import asyncio
from collections import OrderedDict
from contextlib import nullcontext, suppress
from typing import Literal

import msgspec

from coterie._core.cluster.leases import StoreLease
from coterie._core.codec.records import record_decoder
from coterie._core.concurrency.stepping import within
from coterie._core.concurrency.synchronous.blocking import Synchronous
from coterie._core.effects.records import OperationId, digest_of
from coterie._core.effects.stalls import blockage, waiting_on
from coterie._core.effects.steps import RecordedStep, recording
from coterie._core.kernel.operations import Operations
from coterie._core.kernel.rate import Rate, grant_units
from coterie._core.ports.clock import Clock
from coterie._core.ports.context import bound, current
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.store import Check, Commit, Put, Store, version_of
from coterie._core.ranges import check_choice
from coterie._core.storage.contention import Attempts
from coterie._core.tasks.running_step import RunningStep
from coterie.errors import (
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    LeaseLost,
    Outcome,
    RateLimited,
    Unavailable,
)

from .events import Listener, PolicyEvent, PolicyEventKind

WhenUnsure = Literal["open", "closed"]

_HOLD_S = 1.0
_MAX_KEYS = 10_000
_MAX_KEY = 512
_encode = msgspec.msgpack.Encoder().encode
_decode = record_decoder(float, "a rate limit")


class _Batch:
    """The rate limit units that this node has reserved for one key, and not yet spent."""

    __slots__ = ("lock", "next_size", "outage", "queue", "refused_until", "since", "units")

    def __init__(self) -> None:
        self.units = 0.0
        self.since = 0.0
        self.next_size = 1
        """How many units to reserve next. The size doubles when a batch is spent quickly."""
        self.refused_until = 0.0
        self.outage: Unavailable | None = None
        """The last error of the Store for this key."""
        self.lock = asyncio.Lock()
        """Held while the node reserves units in the Store."""
        self.queue = asyncio.Lock()
        """Held by the first of the callers that are waiting for a permit."""


class SharedRate(Synchronous):
    """A limit of `rate.rate` units per `rate.per` seconds for each key, in the whole cluster.

    `when_unsure` says what happens while the Store does not answer:
    `open` lets everything through, `closed` nothing.
    """

    def __init__(self, name: str, rate: Rate, *, when_unsure: WhenUnsure = "closed") -> None:
        check_choice("when_unsure", when_unsure, ("open", "closed"))
        self.name = name
        """The name under which it is declared."""
        self.rate = rate
        """The rate and the burst for each key."""
        self.when_unsure: WhenUnsure = when_unsure
        """Whether requests are allowed (`open`) while the engine is unreachable."""

    def __repr__(self) -> str:
        return f"RateLimit({self.name!r}, {self.rate})"

    async def acquire(self, key: str = "", *, units: int = 1) -> None:
        """Take a permit for `units` of the rate limit for `key`.

        A task or a step waits for its permit, which uses no attempt and none of its `timeout_s`. The wait
        ends if the run is cancelled or times out. Other code, such as a request, a handler or an actor, gets
        `RateLimited` instead. Its `retry_after_s` says when to return.

        Each attempt needs a permit of its own, because it calls the limited system again. So code that is
        retried waits for a new permit where an earlier attempt got one.

        Args:
            key: Each key, such as a customer's name, has its own limit.
            units: How much to take, from 1 to the burst.

        Raises:
            DeadlineExceeded: A wait outlasted the current deadline.
            Unavailable: The Store did not respond, and the limit is `closed`.
        """
        binding = bound(RateBinding, self)
        if not 1 <= units <= self.rate.burst:
            raise InvalidArgument(
                f"{self.name}: units must be between 1 and {self.rate.burst}, got {units}",
                hint="raise the burst of the limit",
            )
        if len(key) > _MAX_KEY or "\0" in key:
            raise InvalidArgument(
                f"{self.name}: a key must be a string of at most {_MAX_KEY} characters, got {key!r:.60}"
            )
        if isinstance(current().work, RunningStep):
            # A refusal would restart the task. A wait has only one outcome, so it needs no record.
            await binding.wait(key, units)
            return
        execution = recording()
        if execution is None:
            await binding.acquire(key, units)
            return
        ask = OperationId(f"take from the rate limit {self.name}", digest_of((key, units)))
        async with RecordedStep(execution, ask, answers=(RateLimited,)) as step:
            if step.record is None:
                await binding.acquire(key, units)
                await step.record_read(b"")
                return
        # A replay must not be refused, since it has to take the recorded path.
        await binding.wait(key, units)


class RateBinding:
    """Enforces a cluster-wide rate limit on one node, by reserving batches of units from the Store."""

    def __init__(
        self,
        limit: SharedRate,
        *,
        store: Store,
        prefix: str,
        clock: Clock,
        entropy: Entropy,
        operations: Operations | None = None,
        listener: Listener = lambda _event: None,
    ) -> None:
        self._limit = limit
        self._store = store
        self._prefix = prefix
        self._clock = clock
        self._entropy = entropy
        self._operations = operations or Operations()
        self._listener = listener
        self._batches: OrderedDict[str, _Batch] = OrderedDict()
        self._max_batch = max(1, limit.rate.burst // 4)
        # The record of a key has no meaning once the whole burst is there again. Then its lease may expire.
        self._record_s = max(limit.rate.interval_s * limit.rate.burst, 60.0)
        self._lease: StoreLease | None = None
        self.unsure: int = 0
        """How often the Store was unreachable, so that the limit failed open or closed."""

    async def acquire(self, key: str, units: int) -> None:
        """Take `units`, or raise `RateLimited` or `Unavailable`."""
        with self._operations.begin("take", self._limit.name, (self._limit, key, units)) as operation:
            unsure = self.unsure
            await self._take(key, units)
            operation.result = self.unsure == unsure

    async def wait(self, key: str, units: int) -> None:
        """Take `units` as soon as the limit allows it. On each node, callers are served in order."""

        def late() -> DeadlineExceeded:
            return DeadlineExceeded(
                f"the rate limit {self._limit.name!r} had no permit before the deadline",
                outcome=Outcome.NOT_APPLIED,
            )

        waits_for = f"the rate limit {self._limit.name!r}"
        rate = self._limit.rate
        detail = f"no permit is free: the limit is {rate.rate:g} per {rate.per:g} s"
        batch = self._batch_of(key)
        step = current().work
        with waiting_on(waits_for), blockage().set(waits_for, detail):
            if not batch.queue.locked():
                with suppress(RateLimited):
                    await within(self.acquire(key, units), current().deadline, late)
                    return
            async with step.run.waiting_for_turn(step) if isinstance(step, RunningStep) else nullcontext():
                await within(self._wait_in_line(batch, key, units), current().deadline, late)

    async def _wait_in_line(self, batch: _Batch, key: str, units: int) -> None:
        # Only the first in the queue asks, so a thousand waiters cost no more than one.
        async with batch.queue:
            while True:
                try:
                    await self.acquire(key, units)
                except RateLimited as refusal:
                    await self._clock.sleep(refusal.retry_after_s or self._limit.rate.interval_s)
                else:
                    return

    def _elapsed(self) -> float:
        return self._clock.monotonic() + self._clock.skipped_s

    async def _take(self, key: str, units: int) -> None:
        batch = self._batch_of(key)
        if self._spend(batch, units):
            return
        earlier_outage = batch.outage
        async with batch.lock:
            if batch.outage is not None and batch.outage is not earlier_outage:
                self._decide_unsure(batch.outage)  # Otherwise the callers would time out one after another.
                return
            if self._spend(batch, units):  # Another call has taken a batch meanwhile.
                return
            now = self._elapsed()
            wait_s = batch.refused_until - now
            if wait_s <= 0:
                wait_s = await self._fetch(key, batch, units)
            if wait_s > 0:
                self._listener(PolicyEvent(PolicyEventKind.LIMITED, self._limit.name))
                raise RateLimited(
                    f"the rate limit {self._limit.name!r} was exceeded"
                    + (f" for {key[:80]!r}" if key else ""),
                    retry_after_s=wait_s,
                )

    def _batch_of(self, key: str) -> _Batch:
        batch = self._batches.get(key)
        if batch is None:
            batch = self._batches[key] = _Batch()
            if len(self._batches) > _MAX_KEYS:
                self._batches.popitem(last=False)  # Its units are lost, so a few calls more are refused.
        else:
            self._batches.move_to_end(key)
        return batch

    def _spend(self, batch: _Batch, units: int) -> bool:
        if batch.units < units:
            return False
        if self._elapsed() - batch.since > _HOLD_S:
            batch.units = 0.0
            batch.next_size = 1
            return False
        batch.units -= units
        return True

    async def _fetch(self, key: str, batch: _Batch, units: int) -> float:
        """Reserve rate limit quota for `key` in the Store, spend `units`, and keep the rest in `batch`.

        Returns 0 if the call is admitted, or else the seconds to wait.
        """
        size = max(units, min(batch.next_size, self._max_batch))
        try:
            granted, wait_s = await self._reserve(self._prefix + key, units, size)
        except Unavailable as error:
            batch.outage = error
            self._decide_unsure(error)
            return 0.0
        now = self._elapsed()
        if not granted:
            # If even one unit is refused, so is any larger request.
            batch.refused_until = now + wait_s if units == 1 else 0.0
            return wait_s
        quickly = now - batch.since < _HOLD_S / 4
        if quickly:
            batch.next_size = min(self._max_batch, batch.next_size * 2)
        else:
            batch.next_size = max(1, batch.next_size // 2)
        left = batch.units if now - batch.since <= _HOLD_S else 0.0
        batch.units = left + granted - units
        batch.since = now
        return 0.0

    def _decide_unsure(self, outage: Unavailable) -> None:
        """Return if the limit is `open` during an outage of the Store, and otherwise raise `Unavailable`."""
        self.unsure += 1
        if self._limit.when_unsure == "closed":
            raise Unavailable(
                f"cannot check the rate limit {self._limit.name!r}: {outage.message}",
                outcome=Outcome.NOT_APPLIED,
            ) from outage

    async def _reserve(self, stored: str, least: int, most: int) -> tuple[int, float]:
        """Reserve `least` to `most` units in the Store. Return `(units, 0)`, or `(0, seconds to wait)`."""
        async for _ in Attempts(self._entropy):
            entry = await self._store.get(stored)
            due = 0.0 if entry is None else _decode(entry.value)
            granted, due, wait_s = grant_units(
                self._limit.rate, due, self._clock.time(), least=least, most=most
            )
            if not granted:
                return 0, wait_s
            lease = await self._record_lease()
            put = Put(stored, _encode(due), lease.id)
            check = Check(stored, version_of(entry))
            try:
                await self._store.commit(Commit((put,), (), (check,)))
            except LeaseLost:
                self._lease = None
            except Conflict:
                continue
            else:
                return granted, 0.0
        return 0, self._limit.rate.interval_s

    async def _record_lease(self) -> StoreLease:
        """Return a lease that keeps a key's record at least until the key's burst has fully refilled."""
        if self._lease is None or self._lease.valid_for_s < self._record_s:
            self._lease = await StoreLease.grant(self._store, self._clock, 2 * self._record_s)
        return self._lease
