"""Admin operations that list and call service methods, and show circuit breakers and traffic."""

import asyncio
import inspect
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated

import msgspec

from coterie._core.cluster.members import members_of
from coterie._core.codec.hooks import type_name
from coterie._core.errors import most_similar
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.forms import FormField, form_of
from coterie._ops.admin.masking import refuse_mask
from coterie._ops.admin.metrics import activities_by_node
from coterie._ops.admin.registry import Columns, action, query
from coterie.errors import InvalidArgument

from ..block import BREAKERS
from ..calling.clients import ClientSpec, make_client
from ..catalog import services_of
from ..spec import MethodSpec, ServiceSpec
from ..telemetry.statistics import PEER_CALLS

GROUPS = {"services": "Call services, show their circuit breakers, and describe them for gRPC."}

_STREAM_S = 3.0
_STREAM_ITEMS = 20


class MethodInfo(msgspec.Struct, frozen=True):
    """A method such as `Shop.buy`, with the form for its arguments."""

    method: str
    signature: str
    doc: str
    streaming: bool
    idempotent: bool
    form: FormField


class CallResult(msgspec.Struct, frozen=True):
    """The result of a call as JSON, or the first items of a stream."""

    values: list[str]
    took_s: float


def _clients(app: Declarations) -> dict[str, ClientSpec | ServiceSpec]:
    """Return the services that the app hosts or calls, by name. Its own hide those of other apps."""
    catalog = services_of(app)
    foreign = {each.service.name: each for each in catalog.tuned if each.provider is not None}
    return {**foreign, **catalog.clients, **catalog.services}


def methods_of(app: Declarations) -> dict[str, MethodSpec]:
    """Return every service method that the app hosts or has a client for, keyed by `Service.method`."""
    specs = (each.service if isinstance(each, ClientSpec) else each for each in _clients(app).values())
    return {method.target: method for spec in specs for method in spec.methods.values()}


def find_method(app: Declarations, name: str) -> MethodSpec:
    """Return the method `Service.method`, or raise `InvalidArgument` with a suggestion."""
    known = methods_of(app)
    if name not in known:
        # Users often omit the service, so first look for a method with exactly this name.
        same = [target for target in known if target.partition(".")[2] == name]
        near = same[0] if same else most_similar(name, known)
        hint = f"did you mean {near}?" if near else f"choose from: {', '.join(sorted(known)) or 'none'}"
        raise InvalidArgument(f"the app {app.name!r} has no method {name!r}", hint=hint)
    return known[name]


def signature_of(spec: MethodSpec) -> str:
    """Return the parameters and the result of a method, as Python writes them."""
    parts = []
    for parameter in spec.parameters:
        default = "" if parameter.default is inspect.Parameter.empty else f" = {parameter.default!r}"
        parts.append(f"{parameter.name}: {type_name(parameter.type)}{default}")
    stream = "stream of " if spec.streaming else ""
    return f"({', '.join(parts)}) -> {stream}{type_name(spec.returns)}"


@query("services call")
async def methods(runtime: Runtime) -> list[MethodInfo]:
    """List the service methods that can be called."""
    return [
        MethodInfo(
            name,
            signature_of(spec),
            spec.doc,
            spec.streaming,
            spec.idempotent,
            form_of(spec.arguments_json),
        )
        for name, spec in sorted(methods_of(runtime.app).items())
    ]


async def replies(app: Declarations, method: MethodSpec, arguments: object) -> AsyncGenerator[bytes]:
    """Call a service method, and yield its result, or each item of its stream, as JSON.

    `arguments` is the Struct that `MethodSpec.decode_named` returned.
    """
    found = _clients(app)[method.service]
    client = make_client(found.service, found) if isinstance(found, ClientSpec) else make_client(found)
    values = {each.name: getattr(arguments, each.name) for each in method.parameters}
    called = getattr(client, method.name)(**values)
    if method.streaming:
        async with aclosing(called):
            async for item in called:
                yield method.result.encode_json(item)
    else:
        yield method.result.encode_json(await called)


@action(
    "services call",
    title="Call {method}?",
    consequence="This is a real call with real effects. It runs as the app itself, so no rule restricts it.",
    done="{method} answered.",
)
async def call(runtime: Runtime, method: str, arguments: str = "{}") -> CallResult:
    """Call a method with a JSON object of arguments. A stream is followed for 3 seconds, or 20 items."""
    app = runtime.app
    clock = runtime.ports.clock
    spec = find_method(app, method)
    refuse_mask(arguments)
    began = clock.monotonic()
    values = []
    limit = asyncio.timeout(_STREAM_S if spec.streaming else None)
    try:
        async with limit, aclosing(replies(app, spec, spec.decode_named(arguments))) as items:
            async for item in items:
                values.append(item.decode())
                if len(values) == _STREAM_ITEMS:
                    break
    except TimeoutError:
        if not limit.expired():
            raise
    return CallResult(values, clock.monotonic() - began)


class TrippedBreaker(msgspec.Struct, frozen=True):
    """A circuit breaker that keeps `node` from calling `method` on `peer`, or lets only trials through."""

    node: str
    method: str
    peer: str
    state: str


class Breakers(msgspec.Struct, frozen=True):
    """The breakers that are not closed, and the nodes that did not answer."""

    breakers: list[TrippedBreaker]
    silent: list[str]


@query(
    "services breakers", table=Columns("node method peer state", of="breakers", empty="No breaker is open.")
)
async def breakers(runtime: Runtime) -> Breakers:
    """Show the circuit breakers of service clients that are open or half-open, on all nodes.

    Examples:
        coterie services breakers examples/shop.py
    """
    answers = await BREAKERS.ask_all(runtime, None)
    names = {each.address: each.name for each in members_of(runtime)}
    found = []
    for member, tripped in answers.answered.items():
        for method, address, state in tripped:
            found.append(TrippedBreaker(member.name, method, names.get(address, address), state))
    return Breakers(found, answers.silent)


class PeerCalls(msgspec.Struct, frozen=True):
    """The calls from one node to a service on another, as the caller sees them. `latency_s` is the mean."""

    caller: str
    callee: str
    service: str
    per_s: float
    errors_per_s: float
    latency_s: float | None


@query("status")
async def topology(
    runtime: Runtime, *, window_s: Annotated[float, msgspec.Meta(ge=1, le=300)] = 10, at: float | None = None
) -> list[PeerCalls]:
    """Return the traffic between nodes in the `window_s` before `at` (Unix time), busiest first."""
    by_node = await activities_by_node(runtime, PEER_CALLS, window_s=window_s, at=at)
    found = []
    for caller, activities in by_node.items():
        for activity in activities:
            red = activity.red
            if red.per_s:
                callee = activity.labels["peer"]
                service = activity.labels["service"]
                found.append(PeerCalls(caller, callee, service, red.per_s, red.errors_per_s, red.mean_s))
    return sorted(found, key=lambda each: -each.per_s)
