"""Connects a service's client to its node, and sends each call either in process or over the wire."""

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import Any

from msgspec.structs import replace

from coterie._core.concurrency.stepping import within
from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.kernel.channels import Channels
from coterie._core.ports.context import CURRENT, Call, Metadata
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.wire import Failure
from coterie.errors import Outcome, Unavailable

from ..outcomes import too_late
from ..resilience.policy import is_in_step_with_timeout
from ..serving.dispatch import CallDispatcher
from ..spec import MethodSpec, ServiceSpec
from .plans import MAX_TIMEOUT_S, MethodPlan, Plans
from .quorums import Quorum, call_quorum
from .remote import MIN_FAIR_TIMEOUT_S, Directory, PendingCall, Remote

Send = Callable[[MethodPlan, tuple[object, ...], dict[str, object], Call, float], Coroutine[Any, Any, object]]
"""A function that sends a call: `send(plan, args, kwargs, call context, deadline)`."""


_ENDPOINT_WAIT_S = 2.0
"""How long a call waits if no endpoint can be reached."""


class ServiceBinding:
    """Sends one client's calls: in process if this node hosts the service, otherwise over the wire.

    A call that certainly reached no node fails over to another node immediately. The method's retry policy
    decides about all other failures.

    If `delegate` is given, that function routes and sends the calls that the policy admits; actors use this.
    If `is_balanced`, the client's balancer chooses among all nodes, with no preference for the local node.
    """

    def __init__(
        self,
        spec: ServiceSpec,
        plans: Plans,
        *,
        directory: Directory,
        channels: Channels,
        errors: ErrorRegistry,
        entropy: Entropy,
        delegate: Send | None = None,
        is_foreign: bool = False,
        provider: str = "",
        is_balanced: bool = False,
    ) -> None:
        self.is_foreign: bool = is_foreign
        """Whether the service belongs to another app, or to the central cluster of this edge node."""
        self.provider: str = provider
        """The name of the other app to which the service belongs, if any."""
        self.deduplicates: bool = delegate is not None
        """Whether the service deduplicates all calls by their idempotency keys, as actors do."""
        self.spec = spec
        self._dispatcher: CallDispatcher | None = None
        self._delegate = delegate
        self._is_balanced = is_balanced
        self._directory = directory
        self._channels = channels
        self.errors: ErrorRegistry = errors
        self._entropy = entropy
        self.plans: dict[str, MethodPlan] = plans.build()
        if is_foreign:
            for plan in self.plans.values():
                plan.has_fast_path = False  # It sends no idempotency keys.
        self._remote = Remote(
            spec.name,
            directory=directory,
            channels=channels,
            errors=errors,
            entropy=entropy,
            has_one_address=bool(provider),
        )
        self._time = asyncio.get_running_loop().time

    @property
    def local(self) -> bool:
        """Whether calls are answered in this process."""
        if self._dispatcher is None or self._delegate is not None:
            return False
        # A balancer has no choice while the first node starts, or while the last one drains.
        return not (self._is_balanced and self._directory.serving.get(self.spec.name))

    def tripped(self) -> list[tuple[str, str, str]]:
        """Return the method, address and state of each breaker that is not closed."""
        return [(plan.method.target, *each) for plan in self.plans.values() for each in plan.router.tripped()]

    def host(self, dispatcher: CallDispatcher) -> None:
        """Let `dispatcher` answer the calls from now on, in process."""
        self._dispatcher = dispatcher

    def call(
        self, method: MethodSpec, args: tuple[object, ...], kwargs: dict[str, object], here: Call
    ) -> Coroutine[Any, Any, object]:
        """Call `method` in the call context `here`, and return its result."""
        plan = self.plans[method.name]
        if plan.has_fast_path and not self.local:
            return self._call_fast_path(plan, args, kwargs, here)
        return self._call(plan, args, kwargs, here)

    async def _call(
        self, plan: MethodPlan, args: tuple[object, ...], kwargs: dict[str, object], here: Call
    ) -> object:
        send = self._delegate or self._send
        deadline = self._deadline(plan, here)
        if plan.throttle is None:
            return await send(plan, args, kwargs, here, deadline)
        work = partial(send, plan, args, kwargs, here, deadline)
        return await plan.throttle.run(work, priority=plan.method.priority, until=deadline)

    async def _call_fast_path(
        self, plan: MethodPlan, args: tuple[object, ...], kwargs: dict[str, object], here: Call
    ) -> object:
        """Send the first attempt of a remote call directly, and leave any retries to `Remote`.

        This is only an optimization. `_call` behaves the same, but needs 75 % more CPU time under load.
        """
        now = self._time()
        router = plan.router
        deadline = now + plan.timeout_s if here.deadline is None else self._deadline(plan, here)
        sent = plan.method.encode_call(args, kwargs)
        metadata = None if here.metadata is None else _outgoing(here)
        plan.budget.fresh += 1
        if self._directory.serving is not router.directory:
            self._remote.refresh(router, now)
        peer = router.only
        if peer is None:
            peer = router.choose((), now=now, chance=self._entropy.random(), key=plan.key(args, kwargs))
        if peer is None:
            return await self._remote.run(self._pending(plan, sent, metadata, deadline, (args, kwargs)))
        (target, body) = sent
        timeout_s = deadline - now
        peer.load.pending += 1
        try:
            attempt: Awaitable[bytes] = self._channels[peer.address].request(
                target, body, timeout_s=timeout_s, metadata=metadata
            )
            if plan.idempotent:
                call = partial(self._pending, plan, sent, metadata, deadline, (args, kwargs))
                attempt = self._remote.hedged(attempt, plan, peer, call)
            reply = await attempt
        except BaseException as error:
            self._remote.record_failure(plan, peer, error, now, timeout_s)
            if not isinstance(error, Exception):
                raise
            pending = self._pending(plan, sent, metadata, deadline, (args, kwargs))
            pause_s = self._remote.after(pending, peer, error)
        else:
            ended = self._time()
            router.succeeded(peer, ended, ended - now)
            return plan.method.decode_result(reply)
        finally:
            peer.load.pending -= 1
        if pause_s:
            await asyncio.sleep(pause_s)
        return await self._remote.run(pending)

    def _deadline(self, plan: MethodPlan, here: Call) -> float:
        """Return the deadline of a new call. Raises `DeadlineExceeded` if the caller has no time left."""
        now = self._time()
        if here.deadline is None:
            return now + plan.timeout_s
        if here.deadline <= now:
            raise too_late(plan.method, Outcome.NOT_APPLIED)
        if plan.has_default_timeout and is_in_step_with_timeout(here):
            return min(here.deadline, now + MAX_TIMEOUT_S)
        return min(here.deadline, now + plan.timeout_s)

    async def quorum(
        self,
        method: MethodSpec,
        args: tuple[object, ...],
        kwargs: dict[str, object],
        here: Call,
        quorum: Quorum,
    ) -> object:
        """Call `method` on several nodes over the wire, and return the result that a quorum agrees on."""
        quorum.check(method)
        plan = self.plans[method.name]
        remote = self._remote
        deadline = self._deadline(plan, here)
        sent = method.encode_call(args, kwargs)
        pending = self._pending(plan, sent, _outgoing(here), deadline, (args, kwargs))
        if plan.throttle is None:
            return await call_quorum(remote, pending, quorum)
        ask = partial(call_quorum, remote, pending, quorum)
        return await plan.throttle.run(ask, priority=plan.method.priority, until=deadline)

    def _pending(
        self,
        plan: MethodPlan,
        sent: tuple[str, bytes],
        metadata: Metadata | None,
        deadline: float,
        given: tuple[tuple[object, ...], dict[str, object]],
    ) -> PendingCall:
        until = min(deadline, self._time() + _ENDPOINT_WAIT_S)
        args, kwargs = given
        values = (*args, *kwargs.values()) if kwargs else args
        return PendingCall(plan, *sent, metadata, deadline, until, plan.key(args, kwargs), values)

    async def _send(
        self,
        plan: MethodPlan,
        args: tuple[object, ...],
        kwargs: dict[str, object],
        here: Call,
        deadline: float,
    ) -> object:
        """Send a call that has passed the client's rate limit and concurrency limit."""
        method = plan.method
        sent = method.encode_call(args, kwargs)
        if self.local:
            return await self._call_locally(plan, sent, here, deadline)
        metadata = _outgoing(here)
        plan.budget.fresh += 1
        # The caller's copy of a foreign method may be wrong, so the provider decides whether it needs the
        # key.
        if method.keeps_replies or (self.is_foreign and (here.key or method.idempotent)):
            metadata = _with_idempotency_key(metadata, here.key or self._entropy.identifier())
        return await self._remote.run(self._pending(plan, sent, metadata, deadline, (args, kwargs)))

    async def stream(
        self, method: MethodSpec, args: tuple[object, ...], kwargs: dict[str, object], here: Call
    ) -> AsyncGenerator[object]:
        """Call a streaming method and yield its items. Only the caller's own deadline limits a stream."""
        sent = method.encode_call(args, kwargs)
        if self.local:
            async with aclosing(self._stream_locally(method, sent, here)) as items:
                async for item in items:
                    yield item
            return
        plan = self.plans[method.name]
        remote = self._remote
        deadline = math.inf if here.deadline is None else here.deadline
        pending = self._pending(plan, sent, _outgoing(here), deadline, (args, kwargs))
        while True:
            peer = await remote.find(pending)
            channel = self._channels[peer.address]
            began = self._time()
            timeout_s = None if here.deadline is None else here.deadline - began
            started = counted = False
            replies: Any = channel.stream(
                pending.target, pending.body, timeout_s=timeout_s, metadata=pending.metadata
            )
            peer.load.pending += 1
            try:
                async with aclosing(replies):
                    async for reply in replies:
                        if not started:
                            started = counted = True
                            now = self._time()
                            plan.router.streamed(peer, now, now - began)
                        yield method.decode_result(reply)
            except Failure as failure:
                remote.after_refusal(pending, peer, failure)
            except Unavailable as error:
                counted = True
                remote.record_failure(plan, peer, error, began, MIN_FAIR_TIMEOUT_S)
                if started:
                    raise
                remote.give_up_or_retry(pending, peer, error)
            else:
                return
            finally:
                peer.load.pending -= 1
                if not counted:  # A stream without items says nothing about the endpoint.
                    now = self._time()
                    plan.router.unused(peer, now, now - began)

    async def _call_locally(
        self, plan: MethodPlan, sent: tuple[str, bytes], here: Call, deadline: float
    ) -> object:
        """Make a call in process. The arguments and the result are still encoded, as for a remote call."""
        method = plan.method
        dispatcher = self._dispatcher
        assert dispatcher is not None  # noqa: S101 - the callers have checked
        metadata = _outgoing(here)
        if method.keeps_replies and here.key is not None:
            metadata = _with_idempotency_key(metadata, here.key)
        inner = callee(here, deadline, metadata)
        token = CURRENT.set(inner)
        try:
            hosted, arguments = dispatcher.accept(*sent)
            work = dispatcher.run(hosted, arguments, inner, hosted.encode, limited=False)
            reply = await within(work, deadline, plan.late)
        except Exception as error:
            received = self.errors.as_received(error)
            if received is error:
                raise
            raise received from error
        finally:
            CURRENT.reset(token)
        return method.decode_result(reply)

    async def _stream_locally(
        self, method: MethodSpec, sent: tuple[str, bytes], here: Call
    ) -> AsyncGenerator[object]:
        dispatcher = self._dispatcher
        assert dispatcher is not None  # noqa: S101 - the callers have checked
        inner = callee(here, here.deadline, _outgoing(here))
        try:
            hosted, arguments = dispatcher.accept(*sent, streaming=True)
            items = dispatcher.iterate(hosted, arguments, inner, hosted.encode, until=here.deadline)
            async with aclosing(items):
                async for item in items:
                    yield method.decode_result(item)
        except Exception as error:
            received = self.errors.as_received(error)
            if received is error:
                raise
            raise received from error


def callee(here: Call, deadline: float | None, metadata: Metadata | None) -> Call:
    """Return the call context for a method that is called in process from the context `here`."""
    return Call(here.node, here.bindings, deadline, metadata)


def _outgoing(here: Call) -> Metadata | None:
    """Return the metadata that nested calls inherit: all but the idempotency key and the retry count."""
    metadata = here.metadata
    if metadata is None or (metadata.idempotency_key is None and not metadata.retry):
        return metadata
    return replace(metadata, idempotency_key=None, retry=0)


def _with_idempotency_key(metadata: Metadata | None, key: str) -> Metadata:
    if metadata is None:
        return Metadata(idempotency_key=key)
    return replace(metadata, idempotency_key=key, retry=0)
