"""Leases without a clock on the server. Any client ends those that nobody has renewed for their time.

A lease is two records. Puts require the first, `ALIVE`, and renewals rewrite the second, its timer. So they
do not collide. No wall clock is trusted: a client counts the time for which it has seen a timer unchanged,
and an outage does not count.

Long leases must also end if no client lives that long. So the clients advance a shared counter of steps,
each after it has stood for `_STEP_S`, and the timer of a long lease names its last step. The counter also
lists its own recent versions, which tell for how many steps a short timer has not changed.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from functools import partial

from coterie._core.engines.common.commits import lease_lost
from coterie.engines.api import Entropy
from coterie.errors import CorruptData, CoterieError, Outcome, Overloaded, Unavailable

from .requests import Requests
from .server import ALIVE, END, LONG, SHORT, ConditionFailed, StoredRecord, TransactionPlan

__all__ = ["RecordLeases", "alive_key"]

_POLL_S = 2.0
_STEP_S = 10.0
_LONGEST_SHORT_S = 60.0
_ENDING_S = 5.0
"""After this time, another client takes over from one that has begun to end a lease."""
_STEPS = SHORT
"""The key of the counter. It stands among the short timers, so that one scan finds both."""
_MAX_REMEMBERED = 1024


def alive_key(lease: int) -> bytes:
    """Return the key of the record that exists while a lease lives."""
    return ALIVE + b"%d" % lease


class RecordLeases:
    """The leases of all clients. `at_once` is how many entries one transaction may delete."""

    def __init__(self, requests: Requests, entropy: Entropy, at_once: int) -> None:
        self._requests = requests
        self._entropy = entropy
        self._at_once = at_once
        self._ttls_s: dict[int, float] = {}

    async def grant(self, ttl_s: float) -> int:
        lease = 2**52 + int.from_bytes(self._entropy.secret(8)) % 2**52  # JSON and doubles keep it exactly.
        await self._set_timer(lease, ttl_s, is_new=True)
        return lease

    async def renew(self, lease: int) -> None:
        if (ttl_s := self._ttls_s.get(lease)) is None:
            if (record := await self._requests.get(alive_key(lease))) is None:
                raise lease_lost(lease)
            ttl_s = _number(record)
        await self._set_timer(lease, ttl_s, is_new=False)

    async def _set_timer(self, lease: int, ttl_s: float, *, is_new: bool) -> None:
        name, alive, time = b"%d" % lease, alive_key(lease), (b"%r" % float(ttl_s), 0)
        while True:
            plan = TransactionPlan({alive: time}) if is_new else TransactionPlan(present=[alive])
            if ttl_s <= _LONGEST_SHORT_S:
                plan.writes[SHORT + name] = time
            else:  # The present step may be nearly over, and so does not count.
                steps = await self._requests.get(_STEPS)
                last = (_number(steps) if steps else 0) + 1 + math.ceil(ttl_s / _STEP_S)
                plan.writes[LONG + name] = (b"%r" % last, 0)
                plan.guards[_STEPS] = steps.version if steps else 0
            try:
                await self._requests.apply(plan, idempotent=not is_new, urgent=not is_new)
                break
            except ConditionFailed as refused:
                if refused.key == alive:
                    raise lease_lost(lease) from None
        if len(self._ttls_s) >= _MAX_REMEMBERED:
            self._ttls_s.clear()
        self._ttls_s[lease] = ttl_s

    async def revoke(self, lease: int, timer: StoredRecord | None = None) -> None:
        """Revoke a lease.

        If `timer` is given, raise `ConditionFailed` if the lease was renewed or another client revoked it
        first.
        """
        name = b"%d" % lease
        ending = {alive_key(lease): None, LONG + name: None, SHORT + name: (b"%r" % _ENDING_S, 0)}
        await self._requests.apply(
            TransactionPlan(ending, {timer.key: timer.version} if timer else {}), idempotent=True
        )
        try:
            await self._delete_entries(lease)
            await self._requests.apply(TransactionPlan({SHORT + name: None}), idempotent=True)
        except CoterieError as error:
            error.outcome = Outcome.UNKNOWN  # The lease is over, and another client will finish.
            raise

    async def _delete_entries(self, lease: int) -> None:
        requests = self._requests
        while entries := await requests.read(partial(requests.server.owned, lease)):
            with suppress(ConditionFailed):  # A key was written again, and so has left the lease.
                for start in range(0, len(entries), self._at_once):
                    versions = {each.key: each.version for each in entries[start : start + self._at_once]}
                    await requests.apply(TransactionPlan(dict.fromkeys(versions), versions), idempotent=True)
                break

    async def expire(self) -> None:
        """Keep ending the leases whose time is over, until the task is cancelled."""
        left_s: dict[StoredRecord, float] = {}
        pause_s = 0.0
        while True:
            try:
                timers = await self._timers(SHORT)
                if not timers or timers[0].key != _STEPS:
                    timers.insert(0, StoredRecord(_STEPS, b"0", 0, 0))
                # Only the pause counts. While a request waited, perhaps nobody could renew.
                left_s = {
                    each: left_s[each] - pause_s if each in left_s else _time_s(each) for each in timers
                }
                pause_s = max(0.0, min(_POLL_S, *left_s.values()))
                for timer in (each for each in timers if left_s[each] <= 0):
                    with suppress(ConditionFailed):
                        await (self._step(*timers) if timer.key == _STEPS else self._end(timer))
            except (Unavailable, Overloaded):  # The callers of the Store are told of an outage.
                pause_s = 0.0
                await asyncio.sleep(_POLL_S)
            await asyncio.sleep(pause_s)

    async def _step(self, steps: StoredRecord, *short: StoredRecord) -> None:
        count, *earlier = _numbers(steps)
        now, versions = count + 1, [steps.version, *earlier][: math.ceil(_LONGEST_SHORT_S / _STEP_S)]
        counter = b" ".join(b"%d" % each for each in (now, *versions))
        await self._requests.apply(TransactionPlan({_STEPS: (counter, 0)}, {_STEPS: steps.version}))
        over = [each for each in short if _STEP_S * sum(each.version < v for v in versions) >= _number(each)]
        over += [each for each in await self._timers(LONG) if _number(each) <= now]
        for timer in over:
            with suppress(ConditionFailed):
                await self._end(timer)

    async def _end(self, timer: StoredRecord) -> None:
        await self.revoke(int(timer.key[1:]), timer)

    async def _timers(self, kind: bytes) -> list[StoredRecord]:
        scan = partial(self._requests.server.scan, kind, kind + END, None)
        return (await self._requests.read(scan, urgent=True))[0]


def _time_s(timer: StoredRecord) -> float:
    return _STEP_S if timer.key == _STEPS else _number(timer)


def _number(record: StoredRecord) -> float:
    return _numbers(record)[0]


def _numbers(record: StoredRecord) -> list[float]:
    try:
        return [float(each) for each in record.value.split(b" ")]
    except ValueError:
        raise CorruptData(f"the record {record.key!r} of a lease holds no number") from None
