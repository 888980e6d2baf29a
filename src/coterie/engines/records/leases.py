"""Leases for a server that has no clock. Any client revokes the leases that were not renewed in time.

A lease consists of two records. Puts require its `ALIVE` record, and renewals rewrite its *timer* record, so
puts and renewals do not conflict. No wall clock is trusted: a client measures how long it has seen a timer
unchanged, leaving out outages.

Leases must also expire if no single client runs for that long. So the clients share a logical clock, the
*step counter*, which a client increments once it has seen it unchanged for `_STEP_S`. The timer of a long
lease holds the step at which it expires. The counter also lists its own recent versions, which show for how
many steps the timer of a short lease has not changed.
"""

import asyncio
import math
from contextlib import suppress
from functools import partial

from coterie._core.engines.common.commits import lease_lost
from coterie.engines.api import Entropy
from coterie.errors import CorruptData, CoterieError, Outcome, Overloaded, Unavailable

from .requests import Requests
from .server import ALIVE, END, LONG, SHORT, ConditionFailed, RecordWrite, StoredRecord, TransactionPlan

_POLL_S = 2.0
_STEP_S = 10.0
_LONGEST_SHORT_S = 60.0
_REVOKE_S = 5.0
"""How long a client may take to revoke a lease before another client takes over."""
_COUNTER_KEY = SHORT
"""The key of the shared logical clock. It has the prefix of short leases' timers, so one scan reads both."""
_MAX_REMEMBERED = 1024


def alive_key(lease: int) -> bytes:
    """Return the key of the record that exists while a lease lives."""
    return ALIVE + b"%d" % lease


class RecordLeases:
    """Grants, renews and expires leases. One transaction deletes at most `max_deletes` entries."""

    def __init__(self, requests: Requests, entropy: Entropy, max_deletes: int) -> None:
        self._requests = requests
        self._entropy = entropy
        self._max_deletes = max_deletes
        self._ttls_s: dict[int, float] = {}

    async def grant(self, ttl_s: float) -> int:
        lease = 2**52 + int.from_bytes(self._entropy.secret(8)) % 2**52  # JSON and doubles keep it exactly.
        await self._set_timer(lease, ttl_s, is_new=True)
        return lease

    async def renew(self, lease: int) -> None:
        ttl_s = self._ttls_s.get(lease)
        if ttl_s is None:
            record = await self._requests.get(alive_key(lease))
            if record is None:
                raise lease_lost(lease)
            ttl_s = _number(record)
        await self._set_timer(lease, ttl_s, is_new=False)

    async def _set_timer(self, lease: int, ttl_s: float, *, is_new: bool) -> None:
        name = b"%d" % lease
        alive = alive_key(lease)
        ttl = RecordWrite(b"%r" % float(ttl_s))
        while True:
            plan = TransactionPlan({alive: ttl}) if is_new else TransactionPlan(present=[alive])
            if ttl_s <= _LONGEST_SHORT_S:
                plan.writes[SHORT + name] = ttl
            else:  # The present step may be nearly over, and so does not count.
                steps = await self._requests.get(_COUNTER_KEY)
                current_step = _number(steps) if steps else 0
                last_step = current_step + 1 + math.ceil(ttl_s / _STEP_S)
                plan.writes[LONG + name] = RecordWrite(b"%r" % last_step)
                plan.guards[_COUNTER_KEY] = steps.version if steps else 0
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
        ending = {alive_key(lease): None, LONG + name: None, SHORT + name: RecordWrite(b"%r" % _REVOKE_S)}
        guards = {timer.key: timer.version} if timer else {}
        await self._requests.apply(TransactionPlan(ending, guards), idempotent=True)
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
                for start in range(0, len(entries), self._max_deletes):
                    versions = {each.key: each.version for each in entries[start : start + self._max_deletes]}
                    await requests.apply(TransactionPlan(dict.fromkeys(versions), versions), idempotent=True)
                break

    async def expire(self) -> None:
        """Keep revoking expired leases, until the task is cancelled."""
        left_s: dict[StoredRecord, float] = {}
        pause_s = 0.0
        while True:
            try:
                timers = await self._timers(SHORT)
                if not timers or timers[0].key != _COUNTER_KEY:
                    timers.insert(0, StoredRecord(_COUNTER_KEY, b"0", 0, 0))
                # Only the pause counts. While a request waited, perhaps nobody could renew.
                left_s = {
                    each: left_s[each] - pause_s if each in left_s else _duration_s(each) for each in timers
                }
                pause_s = max(0.0, min(_POLL_S, *left_s.values()))
                for timer in (each for each in timers if left_s[each] <= 0):
                    with suppress(ConditionFailed):
                        if timer.key == _COUNTER_KEY:
                            await self._advance_counter(*timers)
                        else:
                            await self._revoke_expired(timer)
            except Unavailable, Overloaded:  # The callers of the Store are told of an outage.
                pause_s = 0.0
                await asyncio.sleep(_POLL_S)
            await asyncio.sleep(pause_s)

    async def _advance_counter(self, steps: StoredRecord, *short: StoredRecord) -> None:
        """Increment the shared step counter, and revoke the leases that have expired by the new step."""
        count, *earlier = _numbers(steps)
        now = count + 1
        versions = [steps.version, *earlier][: math.ceil(_LONGEST_SHORT_S / _STEP_S)]
        counter = b" ".join(b"%d" % each for each in (now, *versions))
        await self._requests.apply(
            TransactionPlan({_COUNTER_KEY: RecordWrite(counter)}, {_COUNTER_KEY: steps.version})
        )
        expired = [each for each in short if _unchanged_s(each, versions) >= _number(each)]
        expired += [each for each in await self._timers(LONG) if _number(each) <= now]
        for timer in expired:
            with suppress(ConditionFailed):
                await self._revoke_expired(timer)

    async def _revoke_expired(self, timer: StoredRecord) -> None:
        await self.revoke(int(timer.key[1:]), timer)

    async def _timers(self, kind: bytes) -> list[StoredRecord]:
        scan = partial(self._requests.server.scan, kind, kind + END, None)
        timers, _ = await self._requests.read(scan, urgent=True)
        return timers


def _unchanged_s(timer: StoredRecord, counter_versions: list[float]) -> float:
    """Return a lower bound of the time since a lease was renewed, from the steps that began after that."""
    later_steps = [version for version in counter_versions if timer.version < version]
    return _STEP_S * len(later_steps)


def _duration_s(timer: StoredRecord) -> float:
    return _STEP_S if timer.key == _COUNTER_KEY else _number(timer)


def _number(record: StoredRecord) -> float:
    return _numbers(record)[0]


def _numbers(record: StoredRecord) -> list[float]:
    try:
        return [float(each) for each in record.value.split(b" ")]
    except ValueError:
        raise CorruptData(f"the lease record {record.key!r} does not contain a number") from None
