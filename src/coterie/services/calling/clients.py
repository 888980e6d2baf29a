"""Typed clients: proxy objects that have a service's methods and send each call to a node."""

import functools
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from typing import Any, NamedTuple

import msgspec

from coterie._core.codec.annotations import signature_of
from coterie._core.codec.values import Codec
from coterie._core.concurrency.synchronous.blocking import Blocking, Synchronous, blocking
from coterie._core.concurrency.synchronous.forwarding import forward
from coterie._core.concurrency.synchronous.misuse import joining_node, require_event_loop
from coterie._core.concurrency.synchronous.plain import is_plain
from coterie._core.concurrency.synchronous.portal import has_loop
from coterie._core.concurrency.synchronous.presence import Presence
from coterie._core.effects.outages import OUTAGES, mark_call_timeout
from coterie._core.kernel.remote_methods import describe_with, remote_method
from coterie._core.ports.context import Call, current
from coterie._core.telemetry.tracing import is_tracing
from coterie.errors import DeadlineExceeded, InvalidArgument, InvalidConfiguration, Outcome

from ..apps.providers import Provider
from ..methods import method_of
from ..resilience import Balancer, Policy
from ..spec import MethodSpec, ServiceSpec
from ..telemetry.tracing import traced_call, traced_stream
from .binding import ServiceBinding
from .quorums import Quorum
from .recording import call_in_scope, stream_in_scope

_HOOK = "__coterie_quorum__"


class ClientSpec(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """Describes a client that has its own policy or balancer, or that calls another app."""

    service: ServiceSpec
    policy: Policy | None = None
    balancer: Balancer | None = None
    """The load balancer. Each node uses its own copy."""
    key: str | None = None
    """The name of the parameter whose value the balancer receives as the routing key."""
    provider: Provider | None = None
    """The other app that provides the service, or None if the service belongs to this app."""

    def __repr__(self) -> str:
        return f"<client of {self.service.name!r}>"

    def __post_init__(self) -> None:
        methods = self.service.methods.values()
        names = {parameter.name for method in methods for parameter in method.parameters}
        if self.key is not None and self.key not in names:
            raise InvalidConfiguration(
                f"no method of {self.service.name} has a parameter {self.key!r} to balance by",
                hint=f"the parameters are: {', '.join(sorted(names)) or 'none'}",
            )


class ClientMethod(NamedTuple):
    """Identifies the service method that a client's method calls."""

    spec: MethodSpec
    client: object
    """The key under which a node stores the client's `ServiceBinding`."""
    leading: tuple[object, ...] = ()
    """Arguments that are inserted before the caller's arguments, such as an actor's key."""

    @property
    def name(self) -> str:
        """The step name that a workflow uses for this method."""
        return self.spec.target

    @property
    def result(self) -> Codec[Any]:
        """The codec with which a workflow records the method's result."""
        return self.spec.result

    def bind(self) -> tuple[ServiceBinding, Call]:
        """Return the client's binding on the current node, and the current call context."""
        return _binding(self.client)


def client_method(method: object) -> ClientMethod:
    """Return the target of a client's method, or raise `InvalidConfiguration` if `called_by` finds none."""
    found = called_by(method)
    if found is None:
        raise InvalidConfiguration(
            "fallback requires a function with @guard.wrap(...), or a method of a client without a stream "
            f"or a quorum, got {method!r}",
            hint="for instance fallback(client(app, Prices).quote)",
        )
    return found


def called_by(method: object) -> ClientMethod | None:
    """Return the target of `method`, or None unless `method` is a non-streaming method of a client."""
    found = remote_method(method)
    return found if isinstance(found, ClientMethod) else None


def with_key(client: object, name: str) -> Callable[..., Any]:
    """Return a method that calls the method `name` of `client`, with `self.key` as first argument."""
    call = getattr(client, name)

    def send(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return call(self.key, *args, **kwargs)

    called = called_by(call)
    if called is not None:
        describe_with(send, lambda self: called._replace(leading=(self.key,)))
    return send


def make_client(
    spec: ServiceSpec, client: ClientSpec | None = None, presence: Presence = Synchronous._presence
) -> Any:
    """Return a proxy with the service's public methods. Callers cast the proxy to the service's class.

    Calls use the binding of `client` if one is given, and otherwise the service's default binding. The proxy
    also has `quorum` and `sync`, unless the service has a method of the same name.
    """
    methods: dict[str, Callable[..., Any]] = {}
    for name, method in spec.methods.items():
        make_method = _streaming if method.streaming else _unary
        call = make_method(spec, method, client or spec)
        if method.streaming:
            methods[name] = joining_node(call, presence)
        elif is_plain(method_of(spec.cls, name)):
            methods[name] = _blocking_if_sync(call, presence)
        else:
            methods[name] = require_event_loop(call, presence)

    @functools.lru_cache(maxsize=32)
    def of_quorum(wanted: Quorum) -> Any:
        voting = {
            name: require_event_loop(_quorum_call(spec, method, client or spec, wanted), presence)
            for name, method in spec.methods.items()
        }
        return _new_proxy(spec, presence, voting)

    def quorum_of(self: object, agreeing: int, *, of: int) -> Any:
        """Return a client that calls `of` nodes and returns the first result shared by `agreeing`."""
        return of_quorum(Quorum(agreeing, of))

    return _new_proxy(spec, presence, {"quorum": quorum_of, **methods, _HOOK: quorum_of})


def _new_proxy(spec: ServiceSpec, presence: Presence, methods: dict[str, Any]) -> Any:
    sync = property(functools.partial(Blocking, presence=presence))
    return type(f"{spec.name}Client", (), {"__slots__": (), "__doc__": spec.doc, "sync": sync, **methods})()


def _blocking_if_sync(call: Callable[..., Any], presence: Presence) -> Callable[..., Any]:
    """Wrap the client method for a plain `def`, so that it blocks in synchronous code as its type says."""

    @functools.wraps(call)
    def plain(*args: Any, **kwargs: Any) -> Any:
        if not has_loop():
            return blocking(presence, call, *args, **kwargs)
        if presence.is_at_hand():
            return call(*args, **kwargs)
        return forward(presence, functools.partial(call, *args, **kwargs))

    return plain


def quorum[S](client: S, agreeing: int, *, of: int) -> S:
    """Return a client, typed as `client`, that sends each call to `of` nodes concurrently.

    As soon as `agreeing` nodes give equal responses (compared by value), the call returns that result, or
    raises it if it is a declared error, and the remaining requests are cancelled. If there is no such
    agreement, the call raises `Conflict`, `Unavailable` or `DeadlineExceeded`, listing each node's response.
    There are no retries, and a method with side effects has them on several nodes.
    """
    hook = getattr(client, _HOOK, None)
    if hook is None:
        raise InvalidArgument(
            f"quorum() requires a client of a service, got {client!r}",
            hint="get one with client(app, Service)",
        )
    voting: S = hook(agreeing, of=of)
    return voting


def _quorum_call(spec: ServiceSpec, method: MethodSpec, bound: object, wanted: Quorum) -> Callable[..., Any]:
    def call(self: object, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        wanted.check(method)
        binding, here = _binding(bound)
        here.acted = True
        ask = functools.partial(binding.quorum, method, args, kwargs, quorum=wanted)

        def send(here: Call) -> Coroutine[Any, Any, Any]:
            return traced_call(ask, method, here, local=False) if is_tracing() else ask(here)

        return call_in_scope(binding, method, (args, kwargs, wanted), here, send, by_quorum=True)

    return _with_signature(call, spec, method)


def _unary(spec: ServiceSpec, method: MethodSpec, bound: object) -> Callable[..., Any]:
    def call(self: object, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        binding, here = _binding(bound)
        if here.execution is None:
            return send_call(binding, method, args, kwargs, here)
        send = functools.partial(send_call, binding, method, args, kwargs)
        return call_in_scope(binding, method, (args, kwargs), here, send)

    describe_with(call, lambda _: ClientMethod(method, bound))
    return _with_signature(call, spec, method)


async def send_call(
    binding: ServiceBinding, method: MethodSpec, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call
) -> Any:
    """Send a call, within a span if tracing is on. The call is not recorded in a journal.

    The call counts as a side effect of the calling code, unless it was rejected as not applied.
    """
    caller = current()
    was_refused = False
    caller.changing += 1
    try:
        if is_tracing():
            call = functools.partial(binding.call, method, args, kwargs)
            return await traced_call(call, method, here, local=binding.local)
        return await binding.call(method, args, kwargs, here)
    except OUTAGES as error:
        was_refused = error.outcome is Outcome.NOT_APPLIED
        raise
    finally:
        caller.changing -= 1
        if not was_refused:
            caller.acted = True


def _streaming(spec: ServiceSpec, method: MethodSpec, bound: object) -> Callable[..., Any]:
    async def stream(self: object, *args: Any, **kwargs: Any) -> AsyncGenerator[Any]:
        binding, here = _binding(bound)
        here.acted = True

        def open_for(here: Call) -> AsyncGenerator[Any]:
            opened = functools.partial(binding.stream, method, args, kwargs)
            if is_tracing():
                return traced_stream(opened, method, here, local=binding.local)
            return opened(here)

        if here.execution is None:
            items = open_for(here)
        else:
            items = stream_in_scope(binding, method, (args, kwargs), here, open_for)
        try:
            async with aclosing(items):
                async for item in items:
                    yield item
        except DeadlineExceeded as error:
            mark_call_timeout(error)
            raise

    return _with_signature(stream, spec, method)


def _binding(bound: object) -> tuple[ServiceBinding, Call]:
    """Return a client's binding on the current node, and the current call context."""
    here = current()
    return here.bindings[ServiceBinding, bound], here


def _with_signature(
    function: Callable[..., Any], spec: ServiceSpec, method: MethodSpec
) -> Callable[..., Any]:
    original = method_of(spec.cls, method.name)
    functools.update_wrapper(function, original)
    function.__signature__ = signature_of(original)  # type: ignore[attr-defined]
    return function
