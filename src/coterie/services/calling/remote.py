"""Calls to a service on other nodes: attempts and retries."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import Protocol

import msgspec
from msgspec.structs import replace

from coterie._core.codec.digests import fields_with_defaults
from coterie._core.codec.hooks import UNENCODABLE
from coterie._core.concurrency.background import backoff_s
from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.kernel.channels import Channels
from coterie._core.ports.context import Metadata
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.wire import Failure
from coterie.errors import (
    CoterieError,
    DeadlineExceeded,
    NotFound,
    Outcome,
    Overloaded,
    RemoteError,
    Unavailable,
    outcome_of,
)

from ..directory import ServiceEndpoint
from ..resilience.events import PolicyEventKind
from ..resilience.retry import next_attempt
from ..spec import MethodSpec, names_in, with_names
from .hedging import with_hedge
from .plans import MethodPlan
from .routing import Peer, Router

MIN_FAIR_TIMEOUT_S = 0.1
"""The shortest timeout whose expiry counts against an endpoint's health."""
_POLL_AGAIN_S = 0.25
"""The longest backoff between lookups while a call waits for a reachable endpoint."""
_FAULTS = frozenset({Unavailable.code, DeadlineExceeded.code, Overloaded.code, RemoteError.code})
"""The error codes that indicate an unhealthy endpoint. Any other error is a normal response."""


class Directory(Protocol):
    """The live endpoints of each service."""

    @property
    def serving(self) -> Mapping[str, Sequence[ServiceEndpoint]]:
        """The endpoints by service. The mapping is replaced on each change, so compare it by identity.

        This must be quick, since every call reads it.
        """
        ...

    async def wait_changed(self) -> None:
        """Wait until the endpoints may have changed."""
        ...


class PendingCall(msgspec.Struct, eq=False):
    """A call in flight, with its encoded request and its retry state."""

    plan: MethodPlan
    target: str
    body: bytes
    metadata: Metadata | None
    deadline: float
    until: float
    """When the call stops waiting for a reachable endpoint, on the event loop's clock."""
    key: str | None = None
    """The routing key for the load balancer."""
    values: tuple[object, ...] = ()
    """The original arguments, kept in case the call must be resent to an older version of the app."""
    unreachable: str = ""
    """Why the last attempt reached no node."""
    attempt: int = 1
    """The attempt number for the retry policy, which ignores attempts that reached no node."""
    retry: int = 0
    """The number of earlier attempts of any kind. The callee receives it in the request's metadata."""
    unknown: bool = False
    """Whether an earlier attempt may have had an effect."""
    tried: list[str] = []
    pauses: int = 0
    """How often the call has paused between lookups, while it waited for a reachable endpoint."""

    def count_attempt(self) -> None:
        """Increment the retry count before the call is sent again."""
        self.retry += 1
        self.metadata = _with_retry_count(self.metadata, self.retry)

    def allow_unknown_defaults(self, refusal: Failure) -> bool:
        """Mark the argument fields that have their default values, so that older nodes may ignore them.

        Returns whether the call is worth resending after `refusal`.
        """
        values = self.values
        self.values = ()
        if refusal.code != NotFound.code:
            return False
        target = with_defaults(self.target, values)
        if target == self.target:
            return False
        self.target = target
        self.tried.clear()
        return True


def with_defaults(target: str, values: tuple[object, ...]) -> str:
    """Append the names of default-valued argument fields to `target`, so older nodes may ignore them."""
    with suppress(*UNENCODABLE):  # A value is not of its declared type, so there is no description of it.
        names = fields_with_defaults(values) if values else None
        if names:
            return f"{target}?{','.join(names)}"
    return target


def stored_call(spec: MethodSpec, args: tuple[object, ...]) -> tuple[str, bytes]:
    """Encode a call that is stored now and run later, possibly by another version of the app.

    Defaults are filled in, because that version's defaults may differ. In the returned target, `=` marks each
    argument that has its default value, which an older version may ignore.
    """
    args += tuple(each.default for each in takewhile(lambda p: not p.required, spec.parameters[len(args) :]))
    target, body = spec.encode_call(args, {})
    given = spec.given(args)
    if len(given) < len(args):
        target = with_names(target, (name if name in given else f"{name}=" for name in names_in(target)))
    if "#" in target:  # Only arguments that contain objects have fields.
        target = with_defaults(target, args)
    return target, body


class Remote:
    """Sends the calls to one service over the wire, with failover and retries.

    If `has_one_address`, the service is behind a load balancer. There is then no other node to wait for, so a
    refused connection is retried by the policy like any other error.
    """

    def __init__(
        self,
        service: str,
        *,
        directory: Directory,
        channels: Channels,
        errors: ErrorRegistry,
        entropy: Entropy,
        has_one_address: bool = False,
    ) -> None:
        self._has_one_address = has_one_address
        self._service = service
        self._directory = directory
        self._channels = channels
        self._errors = errors
        self._entropy = entropy
        self._time = asyncio.get_running_loop().time

    async def run(self, call: PendingCall) -> object:
        """Make attempts until one succeeds or the call has failed; return its result or raise its error.

        The outcome of the error is `not_applied` only if that is true of all attempts.
        """
        try:
            return await self._run(call)
        except CoterieError as error:
            if call.unknown:
                error.outcome = Outcome.UNKNOWN
            raise

    async def _run(self, call: PendingCall) -> object:
        plan = call.plan
        while True:
            peer = await self.find(call)
            try:
                reply = await self.hedged(self.attempt(call, peer), plan, peer, lambda: call)
            except Exception as error:  # noqa: BLE001 - `after` raises the error if it is final
                pause_s = self.after(call, peer, error)
            else:
                return plan.method.decode_result(reply)
            if pause_s:
                await asyncio.sleep(pause_s)

    async def attempt(self, call: PendingCall, peer: Peer) -> bytes:
        """Send one request to `peer`, record the outcome in the router, and return the encoded reply."""
        plan = call.plan
        load = peer.load
        began = self._time()
        timeout_s = min(call.deadline - began, plan.attempt_timeout_s)
        metadata = call.metadata
        if plan.emits_attempts:
            plan.emit(PolicyEventKind.ATTEMPT, target=peer.address, attempt=call.attempt)
        load.pending += 1
        try:
            channel = self._channels[peer.address]
            reply = await channel.request(call.target, call.body, timeout_s=timeout_s, metadata=metadata)
        except BaseException as error:
            self.record_failure(plan, peer, error, began, timeout_s)
            raise
        finally:
            load.pending -= 1
        now = self._time()
        plan.router.succeeded(peer, now, now - began)
        return reply

    def hedged(
        self, attempt: Awaitable[bytes], plan: MethodPlan, peer: Peer, call: Callable[[], PendingCall]
    ) -> Awaitable[bytes]:
        """Wrap an idempotent attempt, so that a second node is called if `peer` is suspected to be dead."""
        if not plan.idempotent or len(plan.router.endpoints) < 2:
            return attempt
        return with_hedge(
            attempt, lambda: self._send_hedge(call(), peer), self._channels.alarms, peer.address, is_answer
        )

    async def _send_hedge(self, call: PendingCall, suspected: Peer) -> bytes:
        plan = call.plan
        now = self._time()
        self.refresh(plan.router, now)
        other = plan.router.choose((suspected.address,), now=now, chance=self._entropy.random(), key=call.key)
        if other is None:
            raise self._no_endpoint(plan.router.endpoints, "")
        plan.emit(PolicyEventKind.RETRY, target=suspected.address, detail="the node is suspected to be dead")
        call.count_attempt()
        return await self.attempt(call, other)

    def record_failure(
        self, plan: MethodPlan, peer: Peer, error: BaseException, began: float, timeout_s: float
    ) -> None:
        """Update the endpoint's latency and circuit breaker after a failed or cancelled attempt."""
        now = self._time()
        took_s = now - began
        if isinstance(error, Failure):
            if error.refused:
                plan.router.unused(peer, now, took_s)
            elif error.code == Overloaded.code:
                plan.router.refused(peer, now, took_s)
            elif error.code in _FAULTS:
                plan.router.failed(peer, now, took_s)
            else:
                plan.router.succeeded(peer, now, took_s)  # A declared error is an answer.
        elif isinstance(error, Unavailable) or (
            isinstance(error, DeadlineExceeded) and timeout_s >= MIN_FAIR_TIMEOUT_S
        ):
            plan.router.failed(peer, now, took_s)
        else:
            plan.router.abandoned(peer, now, took_s)

    def after(self, call: PendingCall, peer: Peer, error: Exception) -> float:
        """Handle a failed attempt: return the backoff in seconds, or raise the error if it is final."""
        idempotent = call.plan.idempotent
        if isinstance(error, Failure):
            if error.refused and self._try_another_node(call, peer, error):
                return 0.0
            # The node has answered. That is final, unless the method is idempotent or the node asks the
            # caller to come back.
            answer = self._errors.from_failure(error)
            has_retry_after = isinstance(answer, CoterieError) and answer.retry_after_s is not None
            pause_s = None
            if idempotent or has_retry_after:
                pause_s = self._retry_after_s(call, peer, answer)
            if pause_s is None:
                raise answer from None
            return pause_s
        if (
            isinstance(error, Unavailable)
            and not self._has_one_address
            and not (idempotent and error.outcome is Outcome.UNKNOWN)
        ):
            self.give_up_or_retry(call, peer, error)
            return 0.0
        pause_s = self._retry_after_s(call, peer, error)
        if pause_s is None:
            raise error
        return pause_s

    def _try_another_node(self, call: PendingCall, peer: Peer, refusal: Failure) -> bool:
        """Return whether to resend a call after a node did not recognize its method or an argument.

        During a rolling upgrade, another node may run a version that does. If every node rejects the call, it
        gets one more round, in which nodes may ignore unknown fields that have their default values.
        """
        call.tried.append(peer.address)
        call.count_attempt()
        if len(set(call.tried)) < len(call.plan.router.endpoints):
            return True
        return call.allow_unknown_defaults(refusal)

    def give_up_or_retry(self, call: PendingCall, peer: Peer, error: Unavailable) -> None:
        """Let the call go to another endpoint if it certainly reached no node; else raise `error`.

        The policy does not count that as a retry, since the call has not cost any node work yet.
        """
        if error.outcome is not Outcome.NOT_APPLIED or self._has_one_address:
            raise error
        call.unreachable = error.message
        call.tried.append(peer.address)
        call.count_attempt()

    def after_refusal(self, call: PendingCall, peer: Peer, failure: Failure) -> None:
        """Prepare to reopen a stream on another node if `peer` did not understand it. Otherwise raise."""
        if not failure.refused or not self._try_another_node(call, peer, failure):
            raise self._errors.from_failure(failure) from None

    def _retry_after_s(self, call: PendingCall, peer: Peer, error: Exception) -> float | None:
        """Return the pause before the next attempt, or None if the policy allows none."""
        plan = call.plan
        if plan.retry is None:
            return None
        pause_s = next_attempt(
            plan.retry,
            error,
            call.attempt,
            idempotent=plan.idempotent,
            budget=plan.budget,
            now=self._time(),
            until=call.deadline,
            chance=self._entropy.random(),
            emit=partial(plan.emit, target=peer.address),
        )
        if pause_s is None:
            return None
        call.attempt += 1
        if not call.unknown and outcome_of(error) is Outcome.UNKNOWN:
            call.unknown = True
        call.count_attempt()
        call.tried.append(peer.address)
        if len(call.tried) >= len(plan.router.endpoints):
            call.tried.clear()
        return pause_s

    def refresh(self, router: Router, now: float) -> None:
        """Give `router` the current endpoints, if the directory has changed."""
        serving = self._directory.serving
        if serving is not router.directory:
            router.directory = serving
            router.update(serving.get(self._service, ()), now)

    async def find(self, call: PendingCall) -> Peer:
        """Return the endpoint for the next attempt.

        Waits for one until `call.until`, then raises `Unavailable` (not applied).
        """
        router = call.plan.router
        while True:
            now = self._time()
            self.refresh(router, now)
            chosen = router.choose(call.tried, now=now, chance=self._entropy.random(), key=call.key)
            if chosen is not None:
                return chosen
            if now >= call.until:
                raise self._no_endpoint(router.endpoints, call.unreachable)
            call.tried.clear()  # All were tried: begin again after a pause, or when the directory changes.
            pause_s = backoff_s(call.pauses, first_s=0.01, longest_s=_POLL_AGAIN_S)
            call.pauses += 1
            await self._wait_changed(min(pause_s * (0.5 + self._entropy.random() / 2), call.until - now))

    async def several(self, call: PendingCall, count: int) -> list[Peer]:
        """Return `count` different endpoints, the best first.

        Waits for them until `call.until`, then raises `Unavailable` (not applied).
        """
        router = call.plan.router
        while True:
            now = self._time()
            self.refresh(router, now)
            chosen: list[Peer] = []
            while len(chosen) < count:
                tried = [peer.address for peer in chosen]
                found = router.choose(tried, now=now, chance=self._entropy.random(), key=call.key)
                if found is None:
                    break
                chosen.append(found)
            if len(chosen) == count:
                return chosen
            for peer in chosen:
                router.unused(peer, now, 0.0)
            if now >= call.until:
                raise Unavailable(
                    f"{len(chosen)} nodes offer {self._service}, but the quorum requires {count}",
                    hint="start more nodes, or use a smaller quorum",
                    outcome=Outcome.NOT_APPLIED,
                )
            await self._wait_changed(min(_POLL_AGAIN_S, call.until - now))

    async def _wait_changed(self, seconds: float) -> None:
        """Return when the directory may have changed, or after `seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._directory.wait_changed()

    def error_of(self, failure: Failure) -> Exception:
        """Return the error that the other node has sent."""
        return self._errors.from_failure(failure)

    def _no_endpoint(self, endpoints: Sequence[ServiceEndpoint], why: str) -> Unavailable:
        if endpoints:
            return Unavailable(
                f"none of the {len(endpoints)} nodes that offer {self._service} can be reached"
                + (f" ({why})" if why else ""),
                hint="they may have just crashed: check `coterie status`",
                outcome=Outcome.NOT_APPLIED,
            )
        return Unavailable(
            f"no live node offers the service {self._service}",
            hint="start one with `coterie run`, on the same engine",
            outcome=Outcome.NOT_APPLIED,
        )


def is_answer(error: BaseException | None) -> bool:
    """Return whether an attempt got a normal response: a result (`error` is None) or a business error."""
    if not isinstance(error, Failure):
        return error is None
    return error.code not in _FAULTS and not error.refused


def _with_retry_count(metadata: Metadata | None, retry: int) -> Metadata:
    """Return `metadata` with the number of earlier attempts."""
    if metadata is None:
        return Metadata(retry=retry)
    return replace(metadata, retry=retry)
