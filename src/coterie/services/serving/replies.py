"""Deduplicates calls by idempotency key: the first call runs, and its reply is stored for the others.

Each key has at most one record:

    (absent)  a node claims it                               -> CLAIMED, under the lease of that node
    CLAIMED   the method returns, or raises a declared error -> KEPT, until its retention is over
    CLAIMED   it fails otherwise, or runs out of time        -> (absent)
    CLAIMED   the node is no member, or its lease expires    -> (absent)
    KEPT      its retention is over                          -> (absent)

A call that finds CLAIMED waits, and one that finds KEPT gets the reply. A caller that leaves does not cancel
the method: its reply is for the next call.

If a node dies, or a method runs out of time, a duplicate runs the method again. What the method has changed
through handles is not changed a second time: see docs/explanations/effects-once.md. Everything else that it
did, such as a call to another API, may happen twice. An error that says `not_applied` is not kept as a reply:
the next call runs the method.
"""

import asyncio
import hashlib
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from coterie._core.cluster.claims import Claim
from coterie._core.cluster.membership.membership import Membership
from coterie._core.cluster.node_lease import NodeLeases
from coterie._core.codec.hooks import UNREADABLE
from coterie._core.codec.payloads import PayloadHook
from coterie._core.concurrency.background import Background, cancel_and_wait, ignore_error
from coterie._core.concurrency.stepping import within
from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.effects.execution import Execution
from coterie._core.effects.journal import Journal
from coterie._core.effects.pages import no_pages
from coterie._core.ports.clock import Clock
from coterie._core.ports.context import CURRENT, Caller, current
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.store import Check, Commit, Put, Store
from coterie._core.ports.wire import Failure
from coterie._core.storage.commits import items_per_commit
from coterie._core.storage.retention import Retention
from coterie._core.telemetry.metrics import Counter
from coterie.errors import (
    Conflict,
    CorruptData,
    CoterieError,
    KeyReused,
    LeaseLost,
    Outcome,
    TooLarge,
    Unavailable,
)

from ..outcomes import too_late
from ..resilience.keys import check_key
from ..spec import MethodSpec
from .claims import LeasedClaim

_log = logging.getLogger("coterie.services")


class _KeyRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The stored state of an idempotency key: a claim while the call runs, then its reply or failure."""

    digest: bytes
    """The digest of the arguments. A call with the same key and another digest is refused."""
    claim: str
    """A random id that distinguishes successive claims on the same idempotency key."""
    reply: bytes | None = None
    failure: tuple[str, str, str, str, bytes] | None = None
    """Code, message, hint, outcome and detail of a declared error."""
    member: str = ""
    """The id of the node that has the claim; empty if it was not a member of the cluster."""

    @property
    def kept(self) -> bool:
        return self.reply is not None or self.failure is not None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_KeyRecord).decode


def _principal_prefix() -> str:
    """Return a key prefix for the calling principal, so that users cannot read each other's replies."""
    call = CURRENT.get(None)
    if call is None or call.principal is None:
        return ""
    return f"for-{hashlib.sha256(msgspec.msgpack.encode(call.principal.identity)).hexdigest()[:32]}-"


def is_retained(name: str, value: bytes) -> bool:
    """Return whether a Store entry must outlive its node: true for replies and journals, not for claims."""
    try:
        return name.startswith("~") or _decode(value).kept
    except UNREADABLE:
        return True  # Another version wrote the entry. Dropping a reply could repeat the call's effect.


class Replies:
    """Runs the `@idempotent` calls on one node, and stores their replies for at least `retention_s`.

    A duplicate call takes over if the node that runs the first call leaves the cluster, or has not renewed
    its lease for `claim_s`.
    """

    def __init__(
        self,
        store: Store,
        prefix: str,
        *,
        membership: Membership,
        errors: ErrorRegistry,
        clock: Clock,
        entropy: Entropy,
        retention_s: float,
        claim_s: float,
        count_failovers: Callable[[], int],
        payload_hook: PayloadHook,
    ) -> None:
        self.payload_hook: PayloadHook = payload_hook
        self._store = store
        self._prefix = prefix
        self._membership = membership
        self._background = Background(entropy.random)
        self._errors = errors
        self._entropy = entropy
        self._retention = Retention(store, retention_s)
        self._leases = NodeLeases(store, clock, entropy, claim_s, count_failovers=count_failovers)
        self._running: set[asyncio.Task[bytes]] = set()
        self.events: Counter = Counter(
            "coterie_idempotent_calls_total",
            "Calls with an idempotency key: run, replayed, waited for another, refused for other arguments.",
            ("method", "event"),
        )

    async def run(
        self,
        method: MethodSpec,
        key: str,
        arguments: tuple[object, ...],
        work: Callable[[Execution], Coroutine[Any, Any, bytes]],
        caller: Caller | None = None,
    ) -> bytes:
        """Return the stored reply for the idempotency key `key`, or run `work` and store its reply.

        After a crash, another node may run `work` again. The execution that `work` receives replays the steps
        that have already taken effect. Raises `KeyReused` if the first call had other arguments, the first
        call's declared error if there was one, and any error of `work`.
        """
        # The length of the key comes first, so that no stored key is a prefix of another. Otherwise a
        # watch of one would show others.
        name = f"{method.target}/{_principal_prefix()}{len(check_key(key))}:{key}"
        stored = self._prefix + name
        digest = method.digest(arguments)
        # Most keys are new. If the claim also checks that there is no journal, that need not be read.
        no_journal = no_pages(self._journal_of(name)) if caller is None and not method.repeatable else ()
        while True:
            me = self._membership.me if self._membership.joined else None
            taken = _KeyRecord(digest, self._entropy.identifier(), member=me.id if me else "")
            claim = await self._claim(stored, taken, no_journal)
            if claim is not None:
                self.events.add((method.target, "run"))
                execution = self._execution(method, name, claim, caller, is_new=bool(no_journal))
                running = asyncio.create_task(self._run(method, claim, taken, execution, work))
                self._running.add(running)
                running.add_done_callback(self._running.discard)
                running.add_done_callback(ignore_error)  # The caller may have left.
                return await asyncio.shield(running)
            no_journal = ()  # These checks may be why the claim has failed.
            record = await self._wait_for_reply(method, stored, digest)
            if record is not None:
                self.events.add((method.target, "replayed"))
                return self._replayed(record)

    def execution_for(self, caller: Caller) -> Execution:
        """Return an execution that records the called method's steps in its caller's journal."""
        return Execution.called_by(caller, self._store, self.payload_hook)

    def _journal_of(self, name: str) -> str:
        return f"{self._prefix}~{name}/"

    def _execution(
        self, method: MethodSpec, name: str, claim: Claim, caller: Caller | None, *, is_new: bool
    ) -> Execution:
        if caller is not None and not method.repeatable:
            return self.execution_for(replace(caller, checks=(*caller.checks, *claim.checks), resent=True))
        prefix = self._journal_of(name)
        lease = self._retention.lease
        journal = Journal(self._store, prefix, owner=claim, lease=lease, payload_hook=self.payload_hook)
        return Execution(journal, prefix, new=is_new or method.repeatable, repeatable=method.repeatable)

    def is_kept(self, error: BaseException) -> bool:
        """Return whether `error` is stored as the call's reply. If not, a retry runs the method again."""
        undone = isinstance(error, CoterieError) and error.outcome is Outcome.NOT_APPLIED
        return not undone and self._errors.find(error) is not None

    async def _claim(self, stored: str, record: _KeyRecord, checks: tuple[Check, ...]) -> LeasedClaim | None:
        """Claim an idempotency key. Return None if a check fails, or if another call may have claimed it."""
        try:
            claim = await LeasedClaim.take(self._leases, stored, _encode(record), checks)
        except Conflict:
            return None
        except Unavailable as error:
            error.outcome = Outcome.NOT_APPLIED  # The method did not run.
            raise
        if not claim.lease.valid:  # The node was frozen meanwhile, so another may have run the method.
            claim.abandon()
            return None
        claim.when_lost(_log_lost_claim)
        return claim

    async def _run(
        self,
        method: MethodSpec,
        claim: LeasedClaim,
        taken: _KeyRecord,
        execution: Execution,
        work: Callable[[Execution], Coroutine[Any, Any, bytes]],
    ) -> bytes:
        late = too_late(method, Outcome.UNKNOWN)
        try:
            reply = await within(work(execution), current().deadline, lambda: late)
        except Exception as error:
            if isinstance(error, LeaseLost):  # The lost lease may be the journal's, so get a new one.
                self._retention.forget()
            if self.is_kept(error) and error is not late:
                await self._store_reply(claim, self._failed(taken, error))
            await claim.give_up()
            raise
        else:
            own = execution.pages.prefix.startswith(self._journal_of(claim.key.removeprefix(self._prefix)))
            final = replace(taken, reply=reply, member="")
            await self._store_reply(claim, final, sorted(execution.pages.keys) if own else ())
            return reply
        finally:
            claim.abandon()

    def _failed(self, taken: _KeyRecord, error: BaseException) -> _KeyRecord:
        sent = self._errors.to_failure(error)
        failure = (sent.code, sent.message, sent.hint, sent.outcome.value, sent.detail)
        return _KeyRecord(taken.digest, taken.claim, None, failure)

    async def _wait_for_reply(self, method: MethodSpec, stored: str, digest: bytes) -> _KeyRecord | None:
        """Wait for the reply of another call; return its record, or None if the claim is gone without one."""
        waited = False
        async with self._store.watch(stored) as batches, AsyncExitStack() as stack:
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
                        hint="use a new idempotency key for each distinct operation",
                    )
                if record.kept:
                    return record
                if record.member:
                    free = partial(self._free_when_gone, record.member, Check(stored, change.version))
                    stack.callback(self._background.run(f"waiting for {method.target}", free).cancel)
                if not waited:
                    waited = True
                    self.events.add((method.target, "waited"))
        return None

    async def _free_when_gone(self, member: str, claim: Check) -> None:
        await self._membership.wait_gone(member)
        with suppress(Conflict):
            await self._store.commit(Commit((), (claim.key,), (claim,)))

    def _replayed(self, record: _KeyRecord) -> bytes:
        if record.failure is not None:
            code, message, hint, outcome, detail = record.failure
            raise self._errors.from_failure(
                Failure(code, message, hint=hint, outcome=Outcome(outcome), detail=detail)
            )
        assert record.reply is not None  # noqa: S101 - it is kept
        return record.reply

    async def _store_reply(self, claim: LeasedClaim, final: _KeyRecord, journal: Sequence[str] = ()) -> None:
        """Replace a claim with its reply, and delete the journal. Raises `Unavailable` on a lost claim."""
        # Journal entries that do not fit into this commit expire with their lease.
        steps = tuple(journal[: items_per_commit(self._store, reserve=2)])

        async def make_commit() -> Commit:
            put = Put(claim.key, _encode(final), await self._retention.lease())
            return Commit((put,), steps)

        while True:
            try:
                if await claim.release(make_commit):
                    return
                break
            except LeaseLost:
                self._retention.forget()
            except TooLarge as error:
                final = _without_reply(final, error)
        target = claim.key.removeprefix(self._prefix).partition("/")[0]
        raise Unavailable(
            f"{target} ran, but its reply could not be stored",
            outcome=Outcome.UNKNOWN,
            hint="call it again with the same key: you get the first reply, or the method runs again",
        )

    async def release(self) -> None:
        """Give up all claims, so that duplicates on other nodes need not wait for the lease to expire."""
        await self._leases.release()

    async def drain(self, timeout_s: float) -> None:
        """Wait for the methods that are still running although their callers have left."""
        if self._running:
            await asyncio.wait(self._running, timeout=timeout_s)

    async def close(self) -> None:
        """Cancel the running methods without releasing their claims in the Store. Safe to call twice."""
        await self._leases.close()
        await self._background.stop()
        await cancel_and_wait(tuple(self._running))


def _log_lost_claim(reason: str) -> None:
    _log.warning("an idempotent call lost its lease, so a duplicate request may run it again: %s", reason)


def _without_reply(final: _KeyRecord, error: TooLarge) -> _KeyRecord:
    message = f"the first reply cannot be repeated: {error.message}"
    failure = (TooLarge.code, message, "", Outcome.UNKNOWN.value, b"")
    return _KeyRecord(final.digest, final.claim, None, failure)


def _read(stored: str, value: bytes) -> _KeyRecord:
    try:
        return _decode(value)
    except UNREADABLE as error:
        raise CorruptData(f"the entry {stored!r} is not the record of an idempotent call: {error}") from error
