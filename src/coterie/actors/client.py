"""The calling side: finds the owner of an actor, and resends a message until it has an answer."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from ..background import backoff_s, wait_at_most
from ..codec import UNENCODABLE, fields_with_defaults
from ..context import CURRENT, Call, Metadata
from ..errors import CallCycle, CoterieError, NotFound, Outcome, Unavailable
from ..membership import MembershipBlock
from ..ports.store import Batch
from ..ports.wire import Failure
from ..resilience.stepping import within
from ..services import MethodSpec, ServiceBinding, ServiceBlock
from ..services.binding import callee
from ..services.outcomes import too_late
from ..services.plans import MethodPlan
from .records import PARTITIONS, RETRY_WINDOW_S, Moved, partition_of
from .spec import KEY, ActorSpec
from .turns import Turn

if TYPE_CHECKING:
    from .block import ActorBlock

__all__ = ["ActorBinding", "Placement"]

_MAX_DEPTH = 32
_LAST_ATTEMPT_S = 0.05
"""No retry starts with less time than this. It would only turn a known outcome into an unknown one."""


class Placement:
    """Where the partitions of one actor type are, according to a watch. It may lag behind."""

    def __init__(self, membership: MembershipBlock) -> None:
        self.addresses: list[str] = [""] * PARTITIONS
        """By partition; empty for one without an owner."""
        self.changed: asyncio.Event = asyncio.Event()
        self._owners = [""] * PARTITIONS
        self._view = membership.membership.view
        membership.followers.append(lambda _event: self._refresh())

    def apply(self, batch: Batch) -> None:
        """Take changes of the owners' entries."""
        if batch.snapshot:
            self._owners = [""] * PARTITIONS
        for change in batch.changes:
            self._owners[int(change.key.rpartition("/")[2])] = (change.value or b"").decode()
        self._refresh()

    def _refresh(self) -> None:
        members = self._view.members
        self.addresses = [members[id_].address if id_ in members else "" for id_ in self._owners]
        self.changed.set()
        self.changed.clear()


class ActorBinding:
    """Takes the place of the `ServiceBinding` of an actor type, and follows its policies."""

    local: bool = False

    def __init__(
        self, block: ActorBlock, spec: ActorSpec, service: ServiceBinding, placement: Placement
    ) -> None:
        self._spec = spec
        self._plans = service.plans
        self._placement = placement
        self._runtime = block.runtime
        self._services = block.services
        self._channels = block.channels
        self._new_id = block.new_id
        self._time = asyncio.get_running_loop().time
        self._observed = block.runtime.operations.observed("call")

    async def forward(self, method: MethodSpec, arguments: tuple[Any, ...], here: Call) -> Any:
        """Send a call that came over HTTP to its actor."""
        here.key = None if here.metadata is None else here.metadata.idempotency_key
        CURRENT.set(here)
        pairs = zip(method.parameters, arguments, strict=True)
        given = {each.name: value for each, value in pairs if each.required or value != each.default}
        return await self.call(method, (), given, here, here.deadline)

    async def call(  # noqa: C901, PLR0912 - each function call would make every message slower
        self,
        method: MethodSpec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        here: Call,
        until: float | None = None,
    ) -> Any:
        """Send a message, whose first argument is the key. `until` is the deadline of an admitted call."""
        plan, now = self._plans[method.name], self._time()
        if until is None:
            until = now + plan.timeout_s
            if here.deadline is not None and here.deadline < until:
                until = here.deadline
            if self._observed or plan.throttle is not None:
                return await self._admit(plan, partial(self.call, method, args, kwargs, here, until), until)
        if until <= now:
            raise too_late(method, Outcome.NOT_APPLIED)
        path = self._spec.path(args[0] if args else kwargs[KEY])
        sent, partition = method.encode_call(args, kwargs), partition_of(path)
        if here.metadata is None and here.key is None and here.execution is None:
            metadata = Metadata(message=self._new_id())
        else:
            metadata = self._metadata(f"{method.target}/{path}", here)
        plan.budget.fresh += 1
        retries = None
        while True:
            address, timeout_s = self._placement.addresses[partition], until - now
            timeout_s = min(timeout_s, plan.attempt_timeout_s)
            try:
                if not address:
                    raise Moved("no node owns its partition")
                if address == self._runtime.address:
                    reply = await self._call_here(plan, sent, callee(here, now + timeout_s, metadata))
                else:
                    channel = (
                        self._channels.within(here.session, address)
                        if here.session
                        else self._channels[address]
                    )
                    reply = await channel.request(sent[0], sent[1], timeout_s=timeout_s, metadata=metadata)
            except (CoterieError, Failure) as error:
                retries = retries or _Retries(self._services, plan, path, min(until, now + RETRY_WINDOW_S))
                if (target := _for_older_node(error, sent[0], (*args, *kwargs.values()))) is not None:
                    sent = target, sent[1]
                else:
                    await retries.wait(error, self._placement, partition, address)
                if retries.unknown:  # The message must end before the records of that attempt expire.
                    until = min(until, retries.until + RETRY_WINDOW_S)
                metadata, now = replace(metadata, retry=metadata.retry + bool(address)), self._time()
            else:
                return method.decode_result(reply)

    async def _admit(self, plan: MethodPlan, call: partial[Coroutine[Any, Any, Any]], until: float) -> Any:
        with self._runtime.operations.begin("call", plan.method.target, plan.method) as operation:
            work = plan.throttle.run(call, priority=plan.priority, until=until) if plan.throttle else call()
            operation.result = result = await work
        return result

    def _metadata(self, target: str, here: Call) -> Metadata:
        """Identify a message. Within an execution, it gets the same identity whenever the code runs again."""
        metadata, key, execution = here.metadata or Metadata(), here.key, here.execution
        if len(metadata.callers) >= _MAX_DEPTH:
            raise CallCycle(f"{target} is at the end of a chain of {_MAX_DEPTH} calls between actors")
        if key is None and execution is not None:
            key = execution.key(target)
            if isinstance(execution, Turn) and not execution.keyed:
                return replace(metadata, message=key, idempotency_key=None, retry=int(not execution.first))
        return replace(metadata, message=self._new_id(), idempotency_key=key, retry=0)

    async def _call_here(self, plan: MethodPlan, sent: tuple[str, bytes], inner: Call) -> Any:
        dispatcher = self._services.dispatcher
        assert dispatcher is not None  # noqa: S101 - this node has an address
        token = CURRENT.set(inner)
        try:
            hosted, arguments = dispatcher.accept(*sent)
            return await within(dispatcher.run(hosted, arguments, inner, bytes), inner.deadline, plan.late)
        except Exception as error:
            raise self._services.app.errors.to_failure(error) from error
        finally:
            CURRENT.reset(token)


class _Retries:
    """The failed attempts at one message.

    If the actor has moved or its node cannot be reached, the message is resent until `until`. The policy
    decides about all other errors.
    """

    def __init__(self, services: ServiceBlock, plan: MethodPlan, path: str, until: float) -> None:
        self._errors = services.app.errors
        self._random = services.runtime.ports.entropy.random
        self._time = asyncio.get_running_loop().time
        self._plan = plan
        self._path = path
        self.until: float = until - _LAST_ATTEMPT_S
        self._moves = self._failures = 0
        self.unknown: bool = False
        """Whether an attempt may have had an effect."""

    async def wait(
        self, failure: CoterieError | Failure, placement: Placement, partition: int, tried: str
    ) -> None:
        """Return when it is time for the next attempt, or raise the error of the call."""
        self.unknown |= failure.outcome is Outcome.UNKNOWN
        error: Exception
        if failure.code == Moved.code or isinstance(failure, Unavailable):
            self._moves += 1
            pause_s = backoff_s(self._moves, first_s=0.002, longest_s=0.5) * (0.5 + self._random() / 2)
            wake = min(self.until, self._time() + pause_s)
            while placement.addresses[partition] == tried and (left_s := wake - self._time()) > 0:
                await wait_at_most(placement.changed, left_s + 0.001)
            if self._time() < self.until:
                return
            error = Unavailable(
                f"{self._plan.method.service}[{self._path}] cannot be reached: {failure.message}",
                hint="an actor moves when the lease of its node expires; see `coterie actors`",
                outcome=Outcome.NOT_APPLIED,
            )
        else:
            error = self._errors.from_failure(failure) if isinstance(failure, Failure) else failure
            if await self._policy_retries(error):
                return
        if self.unknown and isinstance(error, CoterieError):
            error.outcome = Outcome.UNKNOWN
        raise error from None

    async def _policy_retries(self, error: Exception) -> bool:
        plan = self._plan
        self._failures += 1
        if plan.retry is None:
            return False
        pause_s = plan.retry.decide(
            error,
            self._failures,
            idempotent=True,
            budget=plan.budget,
            now=self._time(),
            until=self.until,
            chance=self._random(),
            tell=plan.tell,
        )
        if pause_s is None:
            return False
        await asyncio.sleep(pause_s)
        return self._time() < self.until


def _for_older_node(error: Exception, target: str, values: tuple[Any, ...]) -> str | None:
    """If the owner refused unknown fields, return a target that lets it ignore those at their default."""
    if isinstance(error, Failure) and error.refused and error.code == NotFound.code and "?" not in target:
        with suppress(*UNENCODABLE):
            if names := fields_with_defaults(values):
                return f"{target}?{','.join(names)}"
    return None
