"""Services: their methods, calling one, and the state of circuit breakers."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated, Any

import msgspec

from coterie._core.cluster.members import members_of
from coterie._core.codec.values import type_name
from coterie._core.errors import most_similar
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.metrics import activities_by_node
from coterie._ops.admin.registry import Columns, action, query
from coterie.errors import InvalidArgument

from .block import BREAKERS
from .catalog import services_of
from .clients import make_client
from .http.schemas import Schemas
from .spec import MethodSpec, ServiceSpec
from .statistics import PEER_CALLS

__all__ = [
    "breakers",
    "find_method",
    "methods_of",
    "replies",
    "signature_of",
    "topology",
]


GROUPS = {"services": "Call services, show their circuit breakers, and describe them for gRPC and Envoy."}

_STREAM_S, _STREAM_ITEMS = 3.0, 20


class MethodInfo(msgspec.Struct, frozen=True):
    """A method such as `Shop.buy`, with the JSON Schema of its arguments."""

    method: str
    signature: str
    doc: str
    streaming: bool
    idempotent: bool
    schema: dict[str, Any]


class CallResult(msgspec.Struct, frozen=True):
    """The result of a call as JSON, or the first items of a stream."""

    values: list[str]
    took_s: float


def _specs(app: Declarations) -> dict[str, ServiceSpec]:
    return {**services_of(app).clients, **services_of(app).services}


def methods_of(app: Declarations) -> dict[str, MethodSpec]:
    """Return what can be called, by its full name."""
    return {method.target: method for spec in _specs(app).values() for method in spec.methods.values()}


def find_method(app: Declarations, name: str) -> MethodSpec:
    """Return the method called `name`; raise `InvalidArgument` that names the closest ones."""
    known = methods_of(app)
    if name not in known:
        # A service is easily left out; then the method's own name decides.
        same = [target for target in known if target.partition(".")[2] == name]
        near = same[0] if same else most_similar(name, known)
        hint = f"did you mean {near}?" if near else f"there are: {', '.join(sorted(known)) or 'none'}"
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
    """Return what can be called."""
    return [
        MethodInfo(
            name,
            signature_of(spec),
            spec.doc,
            spec.streaming,
            spec.idempotent,
            _schema_of(spec.arguments_json.type),
        )
        for name, spec in sorted(methods_of(runtime.app).items())
    ]


async def replies(app: Declarations, method: MethodSpec, arguments: Any) -> AsyncGenerator[bytes, None]:
    """Call a method with what its `decode_named` returned. Yield the result, or each item, as JSON."""
    client = make_client(_specs(app)[method.service])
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
    app, clock = runtime.app, runtime.ports.clock
    spec, began, values = find_method(app, method), clock.monotonic(), []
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
    found = [
        TrippedBreaker(member.name, method, names.get(address, address), state)
        for member, tripped in answers.answered.items()
        for method, address, state in tripped
    ]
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
    """Return who called whom in the `window_s` before `at` (seconds since 1970), the busiest first."""
    found = [
        PeerCalls(
            caller, each.labels["peer"], each.labels["service"], red.per_s, red.errors_per_s, red.mean_s
        )
        for caller, activities in (
            await activities_by_node(runtime, PEER_CALLS, window_s=window_s, at=at)
        ).items()
        for each in activities
        if (red := each.red).per_s
    ]
    return sorted(found, key=lambda each: -each.per_s)


def _schema_of(tp: Any) -> dict[str, Any]:
    """Return the JSON Schema of a type. Each `$ref` points into its own `components`."""
    schemas = Schemas([tp])
    return schemas.of(tp) | {"components": {"schemas": schemas.components}}
