"""Services: their methods, calling one, and the state of circuit breakers."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import msgspec

from . import MethodSpec, ServiceBlock, ServiceDeclarations, make_client
from .block import BREAKERS
from coterie.errors import InvalidArgument, most_similar
from coterie._core.kernel import Runtime
from coterie._core.kernel.members import members_of
from coterie._core.ports.codec import type_name
from coterie._core.gateway.admin.registry import Table, action, query
from coterie._core.gateway.admin.values import schema_of

__all__ = [
    "breakers",
    "find_method",
    "methods_of",
    "replies",
    "signature_of",
]


_STREAM_S, _STREAM_ITEMS = 3.0, 20


class Method(msgspec.Struct, frozen=True):
    """A method such as `Shop.buy`, with the JSON Schema of its arguments."""

    method: str
    signature: str
    doc: str
    streaming: bool
    idempotent: bool
    schema: dict[str, Any]


class Reply(msgspec.Struct, frozen=True):
    """The result of a call as JSON, or the first items of a stream."""

    values: list[str]
    took_s: float


def methods_of(app: ServiceDeclarations) -> dict[str, MethodSpec]:
    """Return what can be called, by its full name."""
    specs = {**app.clients, **app.services}
    return {method.target: method for spec in specs.values() for method in spec.methods.values()}


def find_method(app: ServiceDeclarations, name: str) -> MethodSpec:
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
async def methods(runtime: Runtime) -> list[Method]:
    """Return what can be called."""
    return [
        Method(
            name,
            signature_of(spec),
            spec.doc,
            spec.streaming,
            spec.idempotent,
            schema_of(spec.arguments_json.type),
        )
        for name, spec in sorted(methods_of(runtime.block(ServiceBlock).app).items())
    ]


async def replies(
    app: ServiceDeclarations, method: MethodSpec, arguments: Any
) -> AsyncGenerator[bytes, None]:
    """Call a method with what its `decode_named` returned. Yield the result, or each item, as JSON."""
    client = make_client({**app.clients, **app.services}[method.service])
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
async def call(runtime: Runtime, method: str, arguments: str = "{}") -> Reply:
    """Call a method with a JSON object of arguments. A stream is followed for 3 seconds, or 20 items."""
    app, clock = runtime.block(ServiceBlock).app, runtime.ports.clock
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
    return Reply(values, clock.monotonic() - began)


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


@query("services breakers", table=Table("node method peer state", of="breakers", empty="No breaker is open."))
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
