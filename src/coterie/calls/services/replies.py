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
import math
from collections import deque
from collections.abc import Callable, Coroutine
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
from ...kernel.telemetry import Counter
from ...ports.background import Background, cancel_and_wait
from ...ports.codec import UNREADABLE
from ...ports.context import CURRENT, Caller, current, load_session, save_session
from ...ports.entropy import Entropy
from ...ports.store import ABSENT, Check, Commit, Fence, Put, Store
from ...ports.wire import Failure
from ..resilience.keys import check_key
from .registry import ErrorRegistry
from .spec import MethodSpec

__all__ = ["MAX_ENDINGS", "Replies", "is_retained"]

_log = logging.getLogger("coterie.services")

MAX_ENDINGS = 1000
"""With this many ended claims that the Store does not know of, no new claims are made."""
_LATE_S = 10.0
"""How long a commit without an answer may still take effect: longer than any engine lets a commit take."""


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


class _Claimed(NamedTuple):
    """The right to run a method: its claim is still in the Store."""

    checks: tuple[Check, ...]
    fences: tuple[Fence, ...] = ()


class _Ending:
    """The end of a claim that the Store still has to know of: its final record, or None to delete it."""

    __slots__ = ("claim", "final", "journal", "stored", "until", "version")

    def __init__(
        self,
        stored: str,
        claim: str,
        version: int | None,
        final: _KeyRecord | None,
        *,
        until: float = -math.inf,
        journal: tuple[str, ...] = (),
    ) -> None:
        self.stored = stored
        self.claim = claim
        self.version = version
        """The version of the claim, or None if the Store has not answered whether it took the claim."""
        self.final = final
        self.until = until
        """Until when a claim that is not in the Store may still appear there."""
        self.journal = journal
        """The records of the steps, which nobody needs once the reply is kept."""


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
        least_s = store.guarantees.min_lease_s
        self._retention = Retention(store, retention_s)
        self._claim_s = max(claim_s, least_s)
        self._time = asyncio.get_running_loop().time
        self._claims = 0
        self._claim_lease = 0
        self._granting = asyncio.Lock()
        self._endings: deque[_Ending] = deque()
        self._running: set[asyncio.Task[bytes]] = set()
        self._background = Background(entropy.random)
        self._keeper: asyncio.Task[None] | None = None
        self._closed = False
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
            self._claims += 1  # From now on the lease is renewed.
            try:
                claim = _KeyRecord(digest, self._entropy.identifier())
                version = await self._claim(stored, claim)
                if version is not None:
                    self.events.add((method.target, "run"))
                    execution = self._execution(method, name, Check(stored, version), caller)
                    running = asyncio.create_task(self._run(stored, claim, version, execution, work))
                    self._running.add(running)
                    running.add_done_callback(self._ended)
                    return await asyncio.shield(running)
            finally:
                self._claims -= 1
            record = await self._settled(method, stored, digest)
            if record is not None:
                self.events.add((method.target, "replayed"))
                return self._replayed(record)

    def execution_for(self, caller: Caller) -> Execution:
        """Return the execution of a method that keeps no reply.

        Its caller's journal has all that it needs.
        """
        return Execution.called_by(caller, self._store, self.results)

    def _execution(self, method: MethodSpec, name: str, claim: Check, caller: Caller | None) -> Execution:
        if caller is not None and not method.repeatable:
            return self.execution_for(replace(caller, checks=(*caller.checks, claim), resent=True))
        prefix, lease = f"{self._prefix}~{name}/", self._retention.lease
        journal = Journal(self._store, prefix, owner=_Claimed((claim,)), lease=lease, payloads=self.results)
        return Execution(journal, prefix, new=method.repeatable, repeatable=method.repeatable)

    def is_kept(self, error: BaseException) -> bool:
        """Return whether `error` is a reply. After any other, the next call runs the method again."""
        undone = isinstance(error, CoterieError) and error.outcome is Outcome.NOT_APPLIED
        return not undone and self._errors.find(error) is not None

    @property
    def pending(self) -> int:
        """How many claims have ended that the Store does not know of yet."""
        return len(self._endings)

    async def _claim(self, stored: str, claim: _KeyRecord) -> int | None:
        """Claim a key and return the version of the claim, or None if there is a record already."""
        if len(self._endings) >= MAX_ENDINGS:
            raise Unavailable(
                f"{len(self._endings)} idempotent calls wait for a store that does not answer",
                outcome=Outcome.NOT_APPLIED,
            )
        while True:
            lease = await self._lease_for_claims()
            put = Put(stored, _encode(claim), lease)
            try:
                commit = Commit((put,), (), (Check(stored, ABSENT),), relaxed=True)
                return await self._store.commit(commit)
            except LeaseLost:
                self._claim_lease = 0
            except Conflict:
                return None
            except asyncio.CancelledError:
                self._delete_later(stored, claim)
                raise
            except Unavailable as error:
                if error.outcome is Outcome.UNKNOWN:
                    self._delete_later(stored, claim)
                    error.outcome = Outcome.NOT_APPLIED  # The method did not run.
                raise

    def _delete_later(self, stored: str, claim: _KeyRecord) -> None:
        """Delete a claim that the Store may or may not have taken."""
        self._end_later(_Ending(stored, claim.claim, None, None, until=self._time() + _LATE_S))

    async def _run(
        self,
        stored: str,
        claim: _KeyRecord,
        version: int,
        execution: Execution,
        work: Callable[[Execution], Coroutine[Any, Any, bytes]],
    ) -> bytes:
        self._claims += 1
        try:
            async with asyncio.timeout_at(current().deadline):
                reply = await work(execution)
        except BaseException as error:
            ending = _Ending(stored, claim.claim, version, self._failed(claim, error))
            if isinstance(error, Exception):
                if not await self._end(ending) and ending.final is not None:
                    raise self._not_kept(stored) from error
                if isinstance(
                    error, LeaseLost
                ):  # Of a lock, or of the journal. Neither is the caller's fault.
                    self._retention.forget()
            else:  # The task was cancelled, so it cannot wait for the Store.
                self._end_later(ending)
            raise
        else:
            final = _KeyRecord(claim.digest, claim.claim, reply, None, save_session())
            own = execution.pages.prefix.startswith(f"{self._prefix}~{stored[len(self._prefix) :]}/")
            journal = tuple(sorted(execution.pages.keys)) if own else ()
            ending = _Ending(stored, claim.claim, version, final, journal=journal)
            if not await self._end(ending):
                raise self._not_kept(stored)
            return reply
        finally:
            self._claims -= 1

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

    # Leases, and the end of claims.

    async def _lease_for_claims(self) -> int:
        async with self._granting:
            if not self._claim_lease:
                self._claim_lease = await self._store.grant(self._claim_s)
                self._wake()
            return self._claim_lease

    async def _end(self, ending: _Ending) -> bool:
        """End a claim, now or later; return whether the Store certainly has the final record."""
        try:
            return await self._try_to_end(ending)
        except LeaseLost:
            self._retention.forget()
        except CoterieError as error:
            _log.warning("the reply of %s is not kept yet: %s", ending.stored, error)
        self._end_later(ending)
        return False

    def _end_later(self, ending: _Ending) -> None:
        self._endings.append(ending)
        self._wake()

    async def _try_to_end(self, ending: _Ending) -> bool:
        """End a claim; return False if it is not in the Store any more. Safe to repeat."""
        stored, final, version = ending.stored, ending.final, ending.version
        if version is None:
            entry = await self._store.get(stored)
            if entry is None or _read(stored, entry.value).claim != ending.claim:
                return False
            version = entry.version
        check = (Check(stored, version),)
        with suppress(Conflict):  # Then it has ended already, or its lease has expired.
            if final is None:
                await self._store.commit(Commit((), (stored,), check, relaxed=True))
                return True
            lease = await self._retention.lease()
            journal = ending.journal[: fitting(self._store, reserve=2)]  # The others vanish with their lease.
            # If the reply is lost with the power of the machine, the steps in the journal make it again.
            relaxed = bool(journal)
            try:
                put = Put(stored, _encode(final), lease)
                await self._store.commit(Commit((put,), journal, check, relaxed=relaxed))
            except TooLarge as error:
                short = Put(stored, _encode(_without_reply(final, error)), lease)
                await self._store.commit(Commit((short,), journal, check, relaxed=relaxed))
            return True
        return False

    def _wake(self) -> None:
        if not self._closed and (self._keeper is None or self._keeper.done()):
            self._keeper = self._background.run("keeping the claims of idempotent calls", self._keep)

    async def _keep(self) -> None:
        """Renew the lease of the claims and end those that have to end, for as long as there are any."""
        while True:
            await self._settle()
            if not self._claims and not self._endings and not self._claim_lease:
                return
            await asyncio.sleep(self._claim_s / 4)
            if not self._claim_lease:
                continue
            if not self._claims and not self._endings:
                self._claim_lease = 0  # Nothing is claimed, so it may expire.
                continue
            try:
                await self._store.renew(self._claim_lease)
            except LeaseLost:
                _log.warning(
                    "the lease of idempotent calls under way was lost: duplicates may run them again"
                )
                self._claim_lease = 0
            except CoterieError as error:
                _log.warning("could not renew the lease of idempotent calls under way: %s", error)

    async def _settle(self) -> None:
        """End the claims that have to end, but leave time to renew the lease."""
        until = self._time() + self._claim_s / 4
        for _ in range(len(self._endings)):
            ending, failing = self._endings[0], False
            try:
                over = await self._try_to_end(ending) or self._time() >= ending.until
            except LeaseLost:
                self._retention.forget()
                over = False
            except CoterieError:
                failing, over = True, False
            self._endings.popleft()
            if not over:
                self._endings.append(ending)
            if failing or self._time() >= until:
                return

    async def release(self) -> None:
        """Give up all claims, so that duplicates on other nodes need not wait for the lease to expire."""
        lease, self._claim_lease = self._claim_lease, 0
        if lease:
            with suppress(CoterieError):  # Then it expires.
                await self._store.revoke(lease)

    async def drain(self, timeout_s: float) -> None:
        """Wait for the methods that are still running although their callers have left."""
        if self._running:
            await asyncio.wait(self._running, timeout=timeout_s)

    async def close(self) -> None:
        """Cancel what is running, without telling the Store. Idempotent."""
        self._closed = True
        await cancel_and_wait(tuple(self._running))
        await self._background.stop()


def _without_reply(final: _KeyRecord, error: TooLarge) -> _KeyRecord:
    message = f"the first reply cannot be repeated: {error.message}"
    failure = (TooLarge.code, message, "", Outcome.UNKNOWN.value, b"")
    return _KeyRecord(final.digest, final.claim, None, failure)


def _read(stored: str, value: bytes) -> _KeyRecord:
    try:
        return _decode(value)
    except UNREADABLE as error:
        raise CorruptData(f"the entry {stored!r} is not the record of an idempotent call: {error}") from error
