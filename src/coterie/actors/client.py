"""Sends a message to the node that owns its actor, and resends the message if the actor has moved.

A `ServiceBinding` first applies the policy, as for any call of a service. A message travels over the wire if
the owner is a reachable peer, and otherwise through the engine (see `EngineRoute`).
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from coterie._core.cluster.members import Member
from coterie._core.cluster.node_requests import is_reachable_peer
from coterie._core.concurrency.background import backoff_s, wait_at_most
from coterie._core.concurrency.stepping import within
from coterie._core.kernel.channels import Channels
from coterie._core.ports.context import CURRENT, Call, Metadata
from coterie._core.ports.wire import Failure
from coterie.errors import CallCycle, CoterieError, Outcome, Unavailable
from coterie.services import ServiceBlock
from coterie.services.calling.binding import callee
from coterie.services.calling.engine_route import EngineRoute
from coterie.services.calling.plans import MethodPlan
from coterie.services.calling.remote import PendingCall, Remote
from coterie.services.calling.routing import Peer
from coterie.services.outcomes import too_late
from coterie.services.resilience import Load

from .placement import Placement
from .records import RETRY_WINDOW_S, Interrupted, Moved, partition_of
from .spec import KEY, ActorSpec

_MAX_DEPTH = 32
_MAX_PAUSE_S = 0.5
_LAST_ATTEMPT_S = 0.05
"""A message is not resent this close to its deadline, because a timeout would hide the known outcome."""


class _Delivery(PendingCall, kw_only=True):
    """A message that is being sent to an actor, with the state of its retries."""

    here: Call
    key: str
    refusal: Failure | None = None
    """The last attempt's error, if the owner runs a version of the program that cannot decode the message."""
    resends: int = 0
    owner: Member | None = None
    """The node that the current attempt goes to."""


class ActorRemote(Remote):
    """Sends each attempt of a call to the node that owns the actor.

    If the actor has moved or its node cannot be reached, the message is resent until its deadline. The policy
    decides whether other errors are retried.
    """

    def __init__(
        self,
        services: ServiceBlock,
        spec: ActorSpec,
        placement: Placement,
        *,
        channels: Channels,
        engine_route: EngineRoute,
        new_id: Callable[[], str],
    ) -> None:
        runtime = self._runtime = services.runtime
        super().__init__(
            spec.name,
            directory=services.directory,
            channels=channels,
            errors=runtime.app._errors,
            entropy=runtime.ports.entropy,
        )
        self._spec = spec
        self._placement = placement
        self._services = services
        self._engine_route = engine_route
        self._new_id = new_id

    async def send(
        self,
        plan: MethodPlan,
        args: tuple[object, ...],
        kwargs: dict[str, object],
        here: Call,
        deadline: float,
    ) -> object:
        """Send a message, whose first argument is the key, and return its result."""
        key = self._spec._checked_key(args[0] if args else kwargs[KEY])
        sent = plan.method.encode_call(args, kwargs)
        metadata = self._metadata(plan, key, here)
        plan.budget.fresh += 1
        until = min(deadline, self._time() + RETRY_WINDOW_S) - _LAST_ATTEMPT_S
        values = (*args, *kwargs.values())
        return await self.run(
            _Delivery(plan, *sent, metadata, deadline, until, values=values, here=here, key=key)
        )

    def _metadata(self, plan: MethodPlan, key: str, here: Call) -> Metadata:
        """Return the metadata of a new message, with its id. Raises `CallCycle` if the chain is too long."""
        metadata = here.metadata or Metadata()
        target = f"{plan.method.target}/{key}"
        if len(metadata.callers) >= _MAX_DEPTH:
            raise CallCycle(f"{target} exceeds the limit of {_MAX_DEPTH} nested calls between actors")
        return replace(metadata, message=self._new_id(), idempotency_key=here.key, retry=0)

    async def _request_here(self, call: PendingCall, inner: Call) -> bytes:
        dispatcher = self._services.dispatcher
        assert dispatcher is not None  # noqa: S101 - this node has an address
        token = CURRENT.set(inner)
        try:
            hosted, arguments = dispatcher.accept(call.target, call.body)
            return await within(
                dispatcher.run(hosted, arguments, inner, bytes), inner.deadline, call.plan.late
            )
        except Exception as error:
            raise self._errors.to_failure(error) from error
        finally:
            CURRENT.reset(token)

    # The parts of `Remote.run`.

    async def attempt(self, call: PendingCall, peer: Peer) -> bytes:
        assert isinstance(call, _Delivery)  # noqa: S101 - see `send`
        timeout_s = min(call.deadline - self._time(), call.plan.attempt_timeout_s)
        metadata = call.metadata
        if timeout_s <= 0:
            raise too_late(call.plan.method, Outcome.NOT_APPLIED)
        owner = call.owner
        if owner is None:
            raise Moved("no node owns the actor's partition")
        if owner.id == self._runtime.id:
            return await self._request_here(call, callee(call.here, self._time() + timeout_s, metadata))
        if is_reachable_peer(self._runtime, owner):
            channel = self._channels[owner.address]
            return await channel.request(call.target, call.body, timeout_s=timeout_s, metadata=metadata)
        return await self._engine_route.request(
            owner, call.target, bytes(call.body), timeout_s=timeout_s, metadata=metadata
        )

    def after(self, call: PendingCall, peer: Peer, error: Exception) -> float:
        assert isinstance(call, _Delivery)  # noqa: S101 - see `send`
        call.unreachable = ""
        call.refusal = None
        if not isinstance(error, (CoterieError, Failure)):
            raise error
        if error.outcome is Outcome.UNKNOWN:  # The message must end before this attempt's records expire.
            call.unknown = True
            call.deadline = min(call.deadline, call.until + RETRY_WINDOW_S)
        if isinstance(error, Failure) and error.refused:
            if call.allow_unknown_defaults(error):
                return 0.0
            call.refusal = error
        elif not isinstance(error, Unavailable) and error.code not in {Moved.code, Interrupted.code}:
            return super().after(call, peer, error)
        owner_id = "" if call.owner is None else call.owner.id
        if owner_id not in call.tried:
            call.resends = 0  # Restart the backoff: a new owner is usually ready in a moment.
        call.unreachable = error.message
        call.tried = [owner_id]  # Not the address, which nodes in different containers may share.
        if owner_id:
            call.count_attempt()
        return 0.0

    async def find(self, call: PendingCall) -> Peer:
        """Return the actor's node. If the last attempt missed the actor, first wait for a new owner."""
        assert isinstance(call, _Delivery)  # noqa: S101 - see `send`
        placement = self._placement
        partition = partition_of(call.key)
        if call.refusal is not None:
            late = partial(too_late, call.plan.method, Outcome.NOT_APPLIED)
            if not await within(placement.relocate(partition, call.target, call.body), call.deadline, late):
                raise self.error_of(call.refusal)
        if call.unreachable:
            call.resends += 1
            first_s = 0.002 if call.refusal is None else _MAX_PAUSE_S
            pause_s = backoff_s(call.resends, first_s=first_s, longest_s=_MAX_PAUSE_S)
            wake = min(call.until, self._time() + pause_s * (0.5 + self._entropy.random() / 2))
            while placement.owner_id(partition) in call.tried and (left_s := wake - self._time()) > 0:
                await wait_at_most(placement.changed, left_s + 0.001)
            if self._time() >= call.until:
                raise Unavailable(
                    f"{self._service}[{call.key}] cannot be reached: {call.unreachable}",
                    hint="an actor moves after its node's lease expires; see `coterie actors`",
                    outcome=Outcome.NOT_APPLIED,
                )
        call.owner = placement.owners[partition]
        return _peer("" if call.owner is None else call.owner.address)


def _peer(address: str) -> Peer:
    """Return a `Peer` with a dummy load. A message has only one possible node, so nothing is balanced."""
    return Peer(address, Load(0.0, 1.0), None)
