"""One effect and one reply for all calls with the same idempotency key, by a record in the Store.

Each key has at most one record:

    (absent)  a node claims it                               -> CLAIMED, under the lease of that node
    CLAIMED   the method returns, or raises a declared error -> KEPT, until its retention is over
    CLAIMED   it fails otherwise, or runs out of time        -> (absent)
    CLAIMED   the node dies, and its lease expires           -> (absent)
    KEPT      its retention is over                          -> (absent)

A call that finds CLAIMED waits, and one that finds KEPT gets the reply. A caller that leaves does not cancel
the method: its reply is for the next call.

If a node dies, or a method runs out of time, a duplicate runs the method again. What the method has changed
through handles is not changed a second time: see `coterie.kernel.executions`. Everything else that it did,
such as a call to another API, may happen twice. An error that says `not_applied` is no reply: the next call
runs the method.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from ...errors import (
    Conflict,
    CorruptData,
    CoterieError,
    KeyReused,
    LeaseLost,
    Outcome,
    TooLarge,
    Unavailable,
)
from ...kernel import Execution, Journal, Retention
from ...kernel.commits import fitting
from ...kernel.executions import Payloads
from ...kernel.node_lease import NodeLease, NodeLeases
from ...kernel.telemetry import Counter
from ...ports.background import Background, cancel_and_wait
from ...ports.clock import Clock
from ...ports.codec import UNREADABLE
from ...ports.context import CURRENT, Caller, current, load_session, save_session
from ...ports.entropy import Entropy
from ...ports.store import ABSENT, Check, Commit, Fence, Put, Store
from ...ports.wire import Failure
from ..resilience.keys import check_key
from .registry import ErrorRegistry
from .spec import MethodSpec

__all__ = ["Replies", "is_retained"]

_log = logging.getLogger("coterie.services")


class _KeyRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The record of a key. It is a claim while `reply` and `failure` are None."""

    digest: bytes
    """The digest of the arguments. One of another length is of another version, and says nothing."""
    claim: str
    """The identifier of the claim: a key can be claimed several times."""
    reply: bytes | None = None
    failure: tuple[str, str, str, str, bytes] | None = None
    """Code, message, hint, outcome and detail of a declared error."""
    seen: str = ""
    """The causal context at the end of the call, for those who get the reply again."""

    @property
    def kept(self) -> bool:
        return self.reply is not None or self.failure is not None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_KeyRecord).decode


def _scope() -> str:
    """Return what keeps the idempotency keys of the calling principal apart from everybody else's."""
    call = CURRENT.get(None)
    if call is None or call.principal is None:
        return ""
    return f"for-{hashlib.sha256(msgspec.msgpack.encode(call.principal.identity)).hexdigest()[:32]}-"


def is_retained(name: str, value: bytes) -> bool:
    """Return whether an entry under the prefix of replies outlives its node: a reply, or a step of a call."""
    try:
        return name.startswith("~") or _decode(value).kept
    except UNREADABLE:
        return True  # Of another version. A reply that is lost could cost an effect twice.


class _Claim(NamedTuple):
    """The right to run a method, for as long as the entry under `stored` has this version."""

    stored: str
    record: _KeyRecord
    version: int
    lease: NodeLease
    fences: tuple[Fence, ...] = ()

    @property
    def checks(self) -> tuple[Check, ...]:
        return (Check(self.stored, self.version),)


class Replies:
    """The replies of an app's idempotent methods, on one node.

    A duplicate takes over from a dead node after `claim_s`. Replies are kept for at least `retention_s`.
    """

    def __init__(
        self,
        store: Store,
        prefix: str,
        *,
        errors: ErrorRegistry,
        clock: Clock,
        entropy: Entropy,
        retention_s: float = 86400.0,
        claim_s: float = 3.0,
        results: Payloads | None = None,
    ) -> None:
        self.results: Payloads | None = results
        self._store = store
        self._prefix = prefix
        self._errors = errors
        self._entropy = entropy
        self._retention = Retention(store, retention_s)
        self._leases = NodeLeases(store, clock, entropy, claim_s)
        self._running: set[asyncio.Task[bytes]] = set()
        self._background = Background(entropy.random)
        self.events: Counter = Counter(
            "coterie_idempotent_calls_total",
            "Calls with an idempotency key: run, replayed, waited for another, refused for other arguments.",
            ("method", "event"),
        )

    async def run(
        self,
        method: MethodSpec,
        key: str,
        arguments: tuple[Any, ...],
        work: Callable[[Execution], Coroutine[Any, Any, bytes]],
        caller: Caller | None = None,
    ) -> bytes:
        """Return the reply of the first call with `key`. If this is the first one, `work` makes the reply.

        `work` is given the execution whose steps happen once. Several nodes may run it one after the other.

        Raises `KeyReused` if the first call had other arguments, the declared error that it ended with, and
        whatever `work` raises.
        """
        # The length of the key comes first, so that no stored key is the beginning of another one. Else a
        # watch of one would show others.
        name = f"{method.target}/{_scope()}{len(check_key(key))}:{key}"
        stored = self._prefix + name
        digest = method.digest(arguments)
        while True:
            claim = await self._claim(stored, _KeyRecord(digest, self._entropy.identifier()))
            if claim is not None:
                self.events.add((method.target, "run"))
                running = asyncio.create_task(
                    self._run(claim, self._execution(method, name, claim, caller), work)
                )
                self._running.add(running)
                running.add_done_callback(self._ended)
                return await asyncio.shield(running)
            record = await self._settled(method, stored, digest)
            if record is not None:
                self.events.add((method.target, "replayed"))
                return self._replayed(record)

    def execution_for(self, caller: Caller) -> Execution:
        """Return the execution of a method that keeps no reply.

        Its caller's journal has all that it needs.
        """
        return Execution.called_by(caller, self._store, self.results)

    def _execution(self, method: MethodSpec, name: str, claim: _Claim, caller: Caller | None) -> Execution:
        if caller is not None and not method.repeatable:
            return self.execution_for(replace(caller, checks=(*caller.checks, *claim.checks), resent=True))
        prefix, lease = f"{self._prefix}~{name}/", self._retention.lease
        journal = Journal(self._store, prefix, owner=claim, lease=lease, payloads=self.results)
        return Execution(journal, prefix, new=method.repeatable, repeatable=method.repeatable)

    def is_kept(self, error: BaseException) -> bool:
        """Return whether `error` is a reply. After any other, the next call runs the method again."""
        undone = isinstance(error, CoterieError) and error.outcome is Outcome.NOT_APPLIED
        return not undone and self._errors.find(error) is not None

    async def _claim(self, stored: str, record: _KeyRecord) -> _Claim | None:
        """Claim a key, or return None if there is a record already."""
        while True:
            try:
                with suppress(LeaseLost):
                    return await self._claim_under(await self._leases.current(), stored, record)
            except Conflict:
                return None
            except Unavailable as error:
                error.outcome = Outcome.NOT_APPLIED  # The method did not run.
                raise

    async def _claim_under(self, lease: NodeLease, stored: str, record: _KeyRecord) -> _Claim:
        lease.attach(record.claim, _note_lost)  # From now on the lease is renewed.
        commit = Commit((Put(stored, _encode(record), lease.id),), (), (Check(stored, ABSENT),), relaxed=True)
        try:
            return _Claim(stored, record, await lease.commit(stored, commit), lease)
        except BaseException:
            lease.detach(record.claim)
            raise

    async def _run(
        self, claim: _Claim, execution: Execution, work: Callable[[Execution], Coroutine[Any, Any, bytes]]
    ) -> bytes:
        try:
            async with asyncio.timeout_at(current().deadline):
                reply = await work(execution)
        except Exception as error:
            failure = self._failed(claim.record, error)
            if not await self._end(claim, failure) and failure is not None:
                raise self._not_kept(claim.stored) from error
            if isinstance(error, LeaseLost):  # Of a lock, or of the journal. Neither is the caller's fault.
                self._retention.forget()
            raise
        except BaseException:  # The task was cancelled, so it cannot wait for the Store.
            self._end_later(claim, None)
            raise
        final = replace(claim.record, reply=reply, seen=save_session())
        own = execution.pages.prefix.startswith(f"{self._prefix}~{claim.stored[len(self._prefix) :]}/")
        if not await self._end(claim, final, sorted(execution.pages.keys) if own else ()):
            raise self._not_kept(claim.stored)
        return reply

    def _ended(self, running: asyncio.Task[bytes]) -> None:
        self._running.discard(running)
        if not running.cancelled():
            running.exception()  # The caller may have left, and the loop logs errors that nobody reads.

    def _failed(self, claim: _KeyRecord, error: BaseException) -> _KeyRecord | None:
        if not self.is_kept(error):
            return None
        sent = self._errors.to_failure(error)
        failure = (sent.code, sent.message, sent.hint, sent.outcome.value, sent.detail)
        return _KeyRecord(claim.digest, claim.claim, None, failure, save_session())

    async def _settled(self, method: MethodSpec, stored: str, digest: bytes) -> _KeyRecord | None:
        """Wait for the reply of another call; return its record, or None if the claim is gone without one."""
        waited = False
        async with self._store.watch(stored) as batches:
            async for batch in batches:
                change = next((each for each in batch.changes if each.key == stored), None)
                if change is None and not batch.snapshot:
                    continue
                if change is None or change.value is None:
                    return None
                record = _read(stored, change.value)
                if record.digest != digest:
                    self.events.add((method.target, "refused"))
                    raise KeyReused(
                        f"the idempotency key of this call of {method.target} was used with other arguments",
                        hint="use a new key for each thing that is to be done once",
                    )
                if record.kept:
                    return record
                if not waited:
                    waited = True
                    self.events.add((method.target, "waited"))
        return None

    def _not_kept(self, stored: str) -> Unavailable:
        target = stored.removeprefix(self._prefix).partition("/")[0]
        return Unavailable(
            f"{target} has run, but the store did not take its reply",
            outcome=Outcome.UNKNOWN,
            hint="call it again with the same key: you get the first reply, or the method runs again",
        )

    def _replayed(self, record: _KeyRecord) -> bytes:
        load_session(record.seen)
        if record.failure is not None:
            code, message, hint, outcome, detail = record.failure
            raise self._errors.from_failure(
                Failure(code, message, hint=hint, outcome=Outcome(outcome), detail=detail)
            )
        assert record.reply is not None  # noqa: S101 - it is kept
        return record.reply

    # The end of claims.

    async def _end(self, claim: _Claim, final: _KeyRecord | None, journal: Sequence[str] = ()) -> bool:
        """Replace a claim by `final` or delete it, now or later; return whether that is certainly done."""
        try:
            return await self._try_to_end(claim, final, journal)
        except CoterieError as error:
            _log.warning("the reply of %s is not kept yet: %s", claim.stored, error)
        self._end_later(claim, final, journal)
        return False

    def _end_later(self, claim: _Claim, final: _KeyRecord | None, journal: Sequence[str] = ()) -> None:
        async def end() -> None:
            if not claim.lease.ended:  # Otherwise the claim ends with it.
                await self._try_to_end(claim, final, journal)

        self._background.run("ending an idempotent call", end)

    async def _try_to_end(self, claim: _Claim, final: _KeyRecord | None, journal: Sequence[str]) -> bool:
        """End a claim; return False if it is not in the Store any more. Safe to repeat."""
        ended = False
        with suppress(Conflict):  # Then it has ended already, or its lease has expired.
            if final is None:
                await self._store.commit(Commit((), (claim.stored,), claim.checks, relaxed=True))
            else:
                try:
                    await self._keep(claim, final, journal)
                except TooLarge as error:
                    await self._keep(claim, _without_reply(final, error), journal)
            ended = True
        claim.lease.detach(claim.record.claim)
        return ended

    async def _keep(self, claim: _Claim, final: _KeyRecord, journal: Sequence[str]) -> None:
        put = Put(claim.stored, _encode(final), await self._retention.lease())
        steps = tuple(journal[: fitting(self._store, reserve=2)])  # The others vanish with their lease.
        try:
            # If the reply is lost with the power of the machine, the steps in the journal make it again.
            await self._store.commit(Commit((put,), steps, claim.checks, relaxed=bool(steps)))
        except LeaseLost:
            self._retention.forget()
            raise

    async def release(self) -> None:
        """Give up all claims, so that duplicates on other nodes need not wait for the lease to expire."""
        await self._leases.release()

    async def drain(self, timeout_s: float) -> None:
        """Wait for the methods that are still running although their callers have left."""
        if self._running:
            await asyncio.wait(self._running, timeout=timeout_s)

    async def close(self) -> None:
        """Cancel what is running, without telling the Store. Idempotent."""
        await self._leases.close()
        await cancel_and_wait(tuple(self._running))
        await self._background.stop()


def _note_lost(reason: str) -> None:
    _log.warning("an idempotent call has lost its claim, so a duplicate may run it again: %s", reason)


def _without_reply(final: _KeyRecord, error: TooLarge) -> _KeyRecord:
    message = f"the first reply cannot be repeated: {error.message}"
    failure = (TooLarge.code, message, "", Outcome.UNKNOWN.value, b"")
    return _KeyRecord(final.digest, final.claim, None, failure)


def _read(stored: str, value: bytes) -> _KeyRecord:
    try:
        return _decode(value)
    except UNREADABLE as error:
        raise CorruptData(f"the entry {stored!r} is not the record of an idempotent call: {error}") from error
