"""Barriers: a number of tasks that continue together, as soon as all of them have arrived."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress

import msgspec

from ...calls.resilience.stepping import within
from ...errors import (
    Conflict,
    CoterieError,
    DeadlineExceeded,
    InvalidArgument,
    LeaseLost,
    Outcome,
    TooLarge,
    Unavailable,
)
from ...kernel.commits import fitting
from ...kernel.executions import Ask, RecordedStep, recording
from ...kernel.names import quoted
from ...kernel.synchronous import Synchronous
from ...ports.codec import record_decoder
from ...ports.context import acting
from ...ports.store import Batch, Check, Commit, Put, version_of
from .coordination import DEFAULT_WAIT_S, Coordination, bound, wait_until
from .names import checked_name

__all__ = ["Barrier"]

_MAX_PARTIES = 60
_ARRIVED = 0
_encode = msgspec.msgpack.Encoder().encode
_decode = record_decoder(int, "a barrier")


class Barrier(Synchronous):
    """A point that `parties` tasks of the cluster pass together, again and again.

        round = await app.barrier("loaded", 3).wait()

    Each party has an entry under the lease of its node. Its value says that the party has arrived, or in
    which round it may continue. One commit releases all parties, and demands that all their entries are still
    there: so at that moment all of them were alive and waiting.
    """

    def __init__(self, name: str, parties: int, *, wait_s: float | None = DEFAULT_WAIT_S) -> None:
        if type(parties) is not int or not 1 <= parties <= _MAX_PARTIES:
            raise InvalidArgument(f"a barrier is for 1 to {_MAX_PARTIES} parties, not {parties!r}")
        self.name: str = checked_name("a barrier", name)
        self.parties: int = parties
        self._wait_s = wait_s

    def __repr__(self) -> str:
        return f"Barrier({self.name!r}, {self.parties})"

    async def wait(self) -> int:
        """Wait until all parties have arrived, and return the number of the round, from 1 on.

        Raises `DeadlineExceeded` when the others do not arrive within `wait_s` and the call's deadline, and
        `LeaseLost` when this node was silent for too long: then this party does not count. Raises
        `Unavailable` when the time is over and the Store does not say whether this party counted.
        """
        if (execution := recording()) is None:
            return await self._arrive()
        async with RecordedStep(execution, Ask(f"pass the barrier {self.name}"), (DeadlineExceeded,)) as step:
            if step.record is not None:
                return int(step.answer)
            number = await self._arrive()
            await step.commit(Commit(), bound().store.commit, b"%d" % number)
            return number

    async def _arrive(self) -> int:
        here, until = bound(), wait_until(self._wait_s)
        if self.parties > (most := fitting(here.store, each=2, reserve=2)):
            raise TooLarge(
                f"{self!r} is released by one commit, which on this engine has room for {most} parties"
            )
        node_lease = await here.queues.node_leases.current()
        prefix = f"{here.app}/barrier/{quoted(self.name)}/"
        key = f"{prefix}at/{here.entropy.identifier()}"
        version = await acting(node_lease.commit(key, Commit((Put(key, _encode(_ARRIVED), node_lease.id),))))
        try:
            return await within(node_lease.guard(key, self._wait(here, prefix, key)), until, self._late)
        except DeadlineExceeded:
            return await self._give_up(here, key, version)
        finally:
            node_lease.delete(key)

    async def _wait(self, here: Coordination, prefix: str, key: str) -> int:
        while True:
            with suppress(Unavailable):
                return await self._watch(here, prefix, key)
            await asyncio.sleep(0.1 + 0.1 * here.entropy.random())

    async def _watch(self, here: Coordination, prefix: str, key: str) -> int:
        entries: dict[str, tuple[int, int]] = {}
        async with aclosing(here.store.watch(prefix + "at/")) as batches:
            async for batch in batches:
                _apply(batch, entries)
                if key not in entries:
                    raise LeaseLost(f"the place at the barrier {self.name!r} was lost")
                round_, _ = entries[key]
                if round_ != _ARRIVED:
                    return round_
                arrived = sorted((version, each) for each, (round_, version) in entries.items() if not round_)
                # The last party to arrive releases all of them.
                if len(arrived) >= self.parties and arrived[self.parties - 1][1] == key:
                    await self._let_go(here, prefix, [each for _, each in arrived[: self.parties]])
        raise Unavailable("the engine has ended the watch of the barrier", outcome=Outcome.NOT_APPLIED)

    async def _let_go(self, here: Coordination, prefix: str, keys: list[str]) -> None:
        """Try to let the parties with these keys continue. If one has left, the next batch shows it."""
        last = await here.store.get(prefix + "round")
        entries = [await here.store.get(key) for key in keys]
        present = [entry for entry in entries if entry is not None and _decode(entry.value) == _ARRIVED]
        if len(present) < len(keys):
            return
        number = 1 if last is None else _decode(last.value) + 1
        puts = [Put(entry.key, _encode(number), entry.lease) for entry in present]
        checks = [Check(entry.key, entry.version) for entry in present]
        puts.append(Put(prefix + "round", _encode(number)))
        checks.append(Check(prefix + "round", version_of(last)))
        with suppress(Conflict, LeaseLost):
            await here.store.commit(Commit(tuple(puts), (), tuple(checks)))

    async def _give_up(self, here: Coordination, key: str, version: int) -> int:
        """Leave the barrier and raise `DeadlineExceeded`; return the round if all went on just before.

        Raises `Unavailable` (outcome unknown) when the Store does not say: this party may count.
        """
        try:
            await here.store.commit(Commit((), (key,), (Check(key, version),)))
        except CoterieError as refused:
            try:
                entry = await here.store.get(key)
            except CoterieError as error:
                raise self._unsure() from error
            if entry is not None:
                number: int = _decode(entry.value)
                if number == _ARRIVED:
                    raise self._unsure() from refused
                return number
        raise self._late()

    def _late(self) -> DeadlineExceeded:
        return DeadlineExceeded(
            f"not all {self.parties} parties of the barrier {self.name!r} came in time",
            outcome=Outcome.NOT_APPLIED,
        )

    def _unsure(self) -> Unavailable:
        return Unavailable(
            f"nobody knows whether this party passed the barrier {self.name!r}: its time is over"
        )


def _apply(batch: Batch, entries: dict[str, tuple[int, int]]) -> None:
    """Bring `entries`, round and version by key, up to date."""
    if batch.snapshot:
        entries.clear()
    for change in batch.changes:
        if change.value is None:
            entries.pop(change.key, None)
        else:
            entries[change.key] = (_decode(change.value), change.version)
