"""The calling side: how the code on a node reaches a service."""

from __future__ import annotations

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

from .dispatch import CallDispatcher
from .outcomes import too_late
from .plans import MethodPlan, Plans
from .quorums import Quorum, ask_quorum
from .remote import FAIR_S, Directory, PendingCall, Remote
from .spec import MethodSpec, ServiceSpec

__all__ = ["Send", "ServiceBinding", "callee"]

Send = Callable[[MethodPlan, tuple[Any, ...], dict[str, Any], Call, float], Coroutine[Any, Any, Any]]
"""Makes a call, given its plan, its arguments by position and by name, its caller and its deadline."""


_PATIENCE_S = 2.0
"""How long a call waits if no endpoint can be reached."""


class ServiceBinding:
    """How the code on one node calls one service: in process if the node hosts it, else over the wire.

    If the node hosts the service, `host` sets the dispatcher that answers the calls. A call that certainly
    reached no node goes to another one at once. `Retry.decide` says whether any other failure is repeated.

    With `delegate`, that function makes the calls that the policy admits, and chooses their node. If the
    client `is_balanced`, its balancer chooses among all nodes, and this one is like any other.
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
        is_balanced: bool = False,
    ) -> None:
        self.is_foreign: bool = is_foreign
        """Whether the service belongs to another app, or to the centre of an edge node."""
        self.deduplicates: bool = delegate is not None
        """Whether the service recognises every repeated call by its key."""
        self.spec = spec
        self._dispatcher: CallDispatcher | None = None
        self._delegate = delegate
        self._is_balanced = is_balanced
        self._directory = directory
        self._channels = channels
        self.errors: ErrorRegistry = errors
        self._entropy = entropy
        self.plans: dict[str, MethodPlan] = plans.build()
        self._remote = Remote(
            spec.name, directory=directory, channels=channels, errors=errors, entropy=entropy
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
        self, method: MethodSpec, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call
    ) -> Coroutine[Any, Any, Any]:
        """Call `method` for the code that runs in `here`, and return its result."""
        plan = self.plans[method.name]
        if plan.plain and not self.local:
            return self._call_plainly(plan, args, kwargs, here)
        return self._call(plan, args, kwargs, here)

    async def _call(self, plan: MethodPlan, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call) -> Any:
        send = self._delegate or self._send
        deadline = self._deadline(plan, here)
        if plan.throttle is None:
            return await send(plan, args, kwargs, here, deadline)
        work = partial(send, plan, args, kwargs, here, deadline)
        return await plan.throttle.run(work, priority=plan.method.priority, until=deadline)

    async def _call_plainly(
        self, plan: MethodPlan, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call
    ) -> Any:
        """Make the first attempt of a plain call to another node, and leave any further ones to `Remote`.

        `_call` would do the same. But most calls end here, and under load `_call` needs 75 % more CPU time.
        """
        now, router = self._time(), plan.router
        deadline = now + plan.timeout_s if here.deadline is None else self._deadline(plan, here)
        sent, metadata = plan.method.encode_call(args, kwargs), here.metadata and _outgoing(here)
        plan.budget.fresh += 1
        if self._directory.serving is not router.directory:
            self._remote.refresh(router, now)
        peer = router.only or router.choose(
            (), now=now, chance=self._entropy.random(), key=plan.key(args, kwargs)
        )
        if peer is None:
            return await self._remote.run(self._pending(plan, sent, metadata, deadline, (args, kwargs)))
        (target, body), timeout_s = sent, deadline - now
        peer.load.pending += 1
        try:
            attempt: Awaitable[bytes] = self._channels[peer.address].request(
                target, body, timeout_s=timeout_s, metadata=metadata
            )
            if plan.idempotent:
                call = partial(self._pending, plan, sent, metadata, deadline, (args, kwargs))
                attempt = self._remote.rescued(attempt, plan, peer, call)
            reply = await attempt
        except BaseException as error:
            self._remote.note_failure(plan, peer, error, now, timeout_s)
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
        """Return when a call that begins now must end. Raise if its caller has no time left."""
        now = self._time()
        if here.deadline is None:
            return now + plan.timeout_s
        if here.deadline <= now:
            raise too_late(plan.method, Outcome.NOT_APPLIED)
        return min(here.deadline, now + plan.timeout_s)

    async def quorum(
        self, method: MethodSpec, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call, quorum: Quorum
    ) -> Any:
        """Call `method` on several nodes, this one like any other, and return what enough agree on."""
        quorum.check(method)
        plan, remote = self.plans[method.name], self._remote
        deadline = self._deadline(plan, here)
        sent = method.encode_call(args, kwargs)
        pending = self._pending(plan, sent, _outgoing(here), deadline, (args, kwargs))
        if plan.throttle is None:
            return await ask_quorum(remote, pending, quorum)
        ask = partial(ask_quorum, remote, pending, quorum)
        return await plan.throttle.run(ask, priority=plan.method.priority, until=deadline)

    def _pending(
        self,
        plan: MethodPlan,
        sent: tuple[str, bytes],
        metadata: Metadata | None,
        deadline: float,
        given: tuple[tuple[Any, ...], dict[str, Any]],
    ) -> PendingCall:
        until = min(deadline, self._time() + _PATIENCE_S)
        args, kwargs = given
        values = (*args, *kwargs.values()) if kwargs else args
        return PendingCall(plan, *sent, metadata, deadline, until, plan.key(args, kwargs), values)

    async def _send(
        self, plan: MethodPlan, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call, deadline: float
    ) -> Any:
        """Make a call that has passed the throttle of its policy."""
        method = plan.method
        sent = method.encode_call(args, kwargs)
        if self.local:
            return await self._call_here(plan, sent, here, deadline)
        metadata = _outgoing(here)
        plan.budget.fresh += 1
        if method.keeps_replies:
            metadata = _keyed(metadata, here.key or self._entropy.identifier())
        return await self._remote.run(self._pending(plan, sent, metadata, deadline, (args, kwargs)))

    async def stream(
        self, method: MethodSpec, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call
    ) -> AsyncGenerator[Any, None]:
        """Call a streaming `method` and iterate over its items, until the deadline of `here`, if any."""
        sent = method.encode_call(args, kwargs)
        if self.local:
            async with aclosing(self._stream_here(method, sent, here)) as items:
                async for item in items:
                    yield item
            return
        plan, remote = self.plans[method.name], self._remote
        deadline = math.inf if here.deadline is None else here.deadline
        pending = self._pending(plan, sent, _outgoing(here), deadline, (args, kwargs))
        while True:
            peer = await remote.find(pending)
            channel, began = self._channels[peer.address], self._time()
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
                remote.note_failure(plan, peer, error, began, FAIR_S)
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

    async def _call_here(self, plan: MethodPlan, sent: tuple[str, bytes], here: Call, deadline: float) -> Any:
        """Make a call in process. What it is given, and what it returns, is encoded as for another node."""
        method, dispatcher = plan.method, self._dispatcher
        assert dispatcher is not None  # noqa: S101 - the callers have checked
        metadata = _outgoing(here)
        if method.keeps_replies and here.key is not None:
            metadata = _keyed(metadata, here.key)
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

    async def _stream_here(
        self, method: MethodSpec, sent: tuple[str, bytes], here: Call
    ) -> AsyncGenerator[Any, None]:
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
    """Return the call that a method in this process serves."""
    return Call(here.node, here.bindings, deadline, metadata)


def _outgoing(here: Call) -> Metadata | None:
    """Return the metadata for calls that are made in `here`: its own, without key and number of attempts."""
    metadata = here.metadata
    if metadata is None or (metadata.idempotency_key is None and not metadata.retry):
        return metadata
    return replace(metadata, idempotency_key=None, retry=0)


def _keyed(metadata: Metadata | None, key: str) -> Metadata:
    if metadata is None:
        return Metadata(idempotency_key=key)
    return replace(metadata, idempotency_key=key, retry=0)
