"""Calls to a service on other nodes: attempts and retries."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from coterie._core.codec.values import UNENCODABLE
from coterie._core.codec.versions import fields_with_defaults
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

from .directory import ServiceEndpoint
from .plans import MethodPlan
from .rescue import with_rescue
from .resilience.events import PolicyEventKind
from .resilience.retry import next_attempt
from .routing import Peer, Router
from .spec import MethodSpec, names_in, with_names

__all__ = ["FAIR_S", "Directory", "PendingCall", "Remote", "is_answer", "stored_call"]

FAIR_S = 0.1
"""If an attempt with a timeout below this is not answered in time, the endpoint is not to blame."""
_POLL_AGAIN_S = 0.25
"""The longest pause before another search for an endpoint."""
_FAULTS = frozenset({Unavailable.code, DeadlineExceeded.code, Overloaded.code, RemoteError.code})
"""The codes of failures that are faults of the endpoint. All others are answers."""


class Directory(Protocol):
    """The live endpoints of each service."""

    @property
    def serving(self) -> Mapping[str, Sequence[ServiceEndpoint]]:
        """The endpoints that take calls now, by service: another object whenever any of them changes.

        This must be quick, since every call reads it.
        """
        ...

    async def wait_changed(self) -> None:
        """Return when `serving` may have changed."""
        ...


class PendingCall(msgspec.Struct, eq=False):
    """A call under way, with the state of its attempts."""

    plan: MethodPlan
    target: str
    body: bytes
    metadata: Metadata | None
    deadline: float
    until: float
    """How long the call waits for an endpoint, as a time of the loop's clock."""
    key: str | None = None
    """For the balancer."""
    values: tuple[Any, ...] = ()
    """The arguments, as long as the call may be made again without fields that have their default."""
    unreachable: str = ""
    """Why the last attempt reached no node."""
    attempt: int = 1
    """The number of this attempt for the policy, which does not count those that reached no node."""
    retry: int = 0
    """How many attempts were made before this one, of any kind: the other node is told."""
    unknown: bool = False
    """Whether an earlier attempt may have had an effect."""
    tried: list[str] = []
    wait_s: float = 0.005
    """The last pause before another search for an endpoint."""

    def count_attempt(self) -> None:
        """Note that an attempt was made and another one follows."""
        self.retry += 1
        self.metadata = _marked(self.metadata, self.retry)

    def allow_unknown_defaults(self, refusal: Failure) -> bool:
        """Let nodes ignore unknown fields that have their default. Return whether that may end `refusal`."""
        values, self.values = self.values, ()
        if refusal.code != NotFound.code or (target := with_defaults(self.target, values)) == self.target:
            return False
        self.target = target
        self.tried.clear()
        return True


def with_defaults(target: str, values: tuple[Any, ...]) -> str:
    """Add to `target` the fields of `values` that have their default. An older version may ignore those."""
    with suppress(*UNENCODABLE):  # A value is not of its declared type, so there is no description of it.
        if values and (names := fields_with_defaults(values)):
            return f"{target}?{','.join(names)}"
    return target


def stored_call(spec: MethodSpec, args: tuple[Any, ...]) -> tuple[str, bytes]:
    """Return the target and the body of a call that is made later, perhaps by a version with other defaults.

    So it has all arguments. A `=` follows the names of those that have their default: an older version may
    ignore them.
    """
    args += tuple(each.default for each in takewhile(lambda p: not p.required, spec.parameters[len(args) :]))
    target, body = spec.encode_call(args, {})
    if len(given := spec.given(args)) < len(args):
        target = with_names(target, (name if name in given else f"{name}=" for name in names_in(target)))
    return with_defaults(target, args) if "#" in target else target, body  # Only objects have fields.


class Remote:
    """Makes the attempts of the calls to one service."""

    def __init__(
        self,
        service: str,
        *,
        directory: Directory,
        channels: Channels,
        errors: ErrorRegistry,
        entropy: Entropy,
    ) -> None:
        self._service = service
        self._directory = directory
        self._channels = channels
        self._errors = errors
        self._entropy = entropy
        self._time = asyncio.get_running_loop().time

    async def run(self, call: PendingCall) -> Any:
        """Make attempts until one succeeds or the call has failed; return its result or raise its error.

        The outcome of the error is `not_applied` only if that is true of all attempts.
        """
        try:
            return await self._run(call)
        except CoterieError as error:
            if call.unknown:
                error.outcome = Outcome.UNKNOWN
            raise

    async def _run(self, call: PendingCall) -> Any:
        plan = call.plan
        while True:
            peer = await self.find(call)
            try:
                reply = await self.rescued(self.attempt(call, peer), plan, peer, lambda: call)
            except Exception as error:  # noqa: BLE001 - raised there if it is final
                pause_s = self.after(call, peer, error)
            else:
                return plan.method.decode_result(reply)
            if pause_s:
                await asyncio.sleep(pause_s)

    async def attempt(self, call: PendingCall, peer: Peer) -> Any:
        """Make one attempt, count its end for the endpoint, and return the body of the reply."""
        plan, load, began = call.plan, peer.load, self._time()
        timeout_s, metadata = min(call.deadline - began, plan.attempt_timeout_s), call.metadata
        if plan.tells_attempts:
            plan.tell(PolicyEventKind.ATTEMPT, target=peer.address, attempt=call.attempt)
        load.pending += 1
        try:
            channel = self._channels[peer.address]
            reply = await channel.request(call.target, call.body, timeout_s=timeout_s, metadata=metadata)
        except BaseException as error:
            self.note_failure(plan, peer, error, began, timeout_s)
            raise
        finally:
            load.pending -= 1
        now = self._time()
        plan.router.succeeded(peer, now, now - began)
        return reply

    def rescued(
        self, attempt: Awaitable[Any], plan: MethodPlan, peer: Peer, call: Callable[[], PendingCall]
    ) -> Awaitable[Any]:
        """Return `attempt`, which goes to another endpoint too if `peer` falls silent and that is safe."""
        if not plan.idempotent or len(plan.router.endpoints) < 2:
            return attempt
        return with_rescue(
            attempt, lambda: self._rescue(call(), peer), self._channels.alarms, peer.address, is_answer
        )

    async def _rescue(self, call: PendingCall, silent: Peer) -> Any:
        plan, now = call.plan, self._time()
        self.refresh(plan.router, now)
        other = plan.router.choose((silent.address,), now=now, chance=self._entropy.random(), key=call.key)
        if other is None:
            raise self._no_endpoint(plan.router.endpoints, "")
        plan.tell(PolicyEventKind.RETRY, target=silent.address, detail="the node is suspected to be dead")
        call.count_attempt()
        return await self.attempt(call, other)

    def note_failure(
        self, plan: MethodPlan, peer: Peer, error: BaseException, began: float, timeout_s: float
    ) -> None:
        """Count an attempt that failed, if its error says something about the endpoint."""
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
        elif isinstance(error, Unavailable) or (isinstance(error, DeadlineExceeded) and timeout_s >= FAIR_S):
            plan.router.failed(peer, now, took_s)
        else:
            plan.router.abandoned(peer, now, took_s)

    def after(self, call: PendingCall, peer: Peer, error: Exception) -> float:
        """Return how long to wait before the next attempt after one that failed; or raise its error."""
        idempotent = call.plan.idempotent
        if isinstance(error, Failure):
            if error.refused and self._ask_another(call, peer, error):
                return 0.0
            # The node has answered. That is final, unless the method is idempotent or the node asks the
            # caller to come back.
            answer = self._errors.from_failure(error)
            asked_back = isinstance(answer, CoterieError) and answer.retry_after_s is not None
            pause_s = self._retry_after_s(call, peer, answer) if idempotent or asked_back else None
            if pause_s is None:
                raise answer from None
            return pause_s
        if isinstance(error, Unavailable) and not (idempotent and error.outcome is Outcome.UNKNOWN):
            self.give_up_or_retry(call, peer, error)
            return 0.0
        pause_s = self._retry_after_s(call, peer, error)
        if pause_s is None:
            raise error
        return pause_s

    def _ask_another(self, call: PendingCall, peer: Peer, refusal: Failure) -> bool:
        """Return whether there is an endpoint left to ask, after one did not know the method or an argument.

        While a program is upgraded, its nodes are of two versions. If all are of an old one, the call is made
        again and names the fields that have their default: a version that does not know them may ignore them.
        """
        call.tried.append(peer.address)
        call.count_attempt()
        if len(set(call.tried)) < len(call.plan.router.endpoints):
            return True
        return call.allow_unknown_defaults(refusal)

    @staticmethod
    def give_up_or_retry(call: PendingCall, peer: Peer, error: Unavailable) -> None:
        """Let the call go to another endpoint if it certainly reached no node; else raise `error`.

        The policy does not count that as a retry, since the call has not cost any node work yet.
        """
        if error.outcome is not Outcome.NOT_APPLIED:
            raise error
        call.unreachable = error.message
        call.tried.append(peer.address)
        call.count_attempt()

    def after_refusal(self, call: PendingCall, peer: Peer, failure: Failure) -> None:
        """Let a stream that `peer` has refused go to another endpoint; raise any other failure."""
        if not failure.refused or not self._ask_another(call, peer, failure):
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
            tell=partial(plan.tell, target=peer.address),
        )
        if pause_s is None:
            return None
        call.attempt += 1
        call.unknown = call.unknown or outcome_of(error) is Outcome.UNKNOWN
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
            call.wait_s = min(call.wait_s * 2, _POLL_AGAIN_S)
            await self._wait_changed(min(call.wait_s * (0.5 + self._entropy.random() / 2), call.until - now))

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
                    f"{len(chosen)} nodes offer {self._service}, and {count} are to be asked",
                    hint="start more, or ask fewer",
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
                hint="they may just have died: look at `coterie status`",
                outcome=Outcome.NOT_APPLIED,
            )
        return Unavailable(
            f"no live node offers the service {self._service}",
            hint="start one with `coterie run`, on the same engine",
            outcome=Outcome.NOT_APPLIED,
        )


def is_answer(error: BaseException | None) -> bool:
    """Return whether an attempt that ended with `error`, or with None, was answered by the service."""
    if not isinstance(error, Failure):
        return error is None
    return error.code not in _FAULTS and not error.refused


def _marked(metadata: Metadata | None, retry: int) -> Metadata:
    """Return `metadata` with the number of earlier attempts."""
    if metadata is None:
        return Metadata(retry=retry)
    return replace(metadata, retry=retry)
