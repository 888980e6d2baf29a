"""Fallbacks: what a call returns while its service is unavailable or overloaded, or does not answer in time.

`except` cannot do that within an execution, where an outage ends the attempt (rule 2).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from functools import partial
from typing import Any, ParamSpec, TypeVar

import msgspec
from msgspec.structs import replace

from coterie.errors import CoterieError, InvalidConfiguration, Outcome
from coterie.lowlevel import (
    DAY_S,
    OUTAGES,
    UNENCODABLE,
    Call,
    Clock,
    Range,
    checked_function,
    describe_with,
    digest_of,
    recorded,
    signature_of,
)

from .binding import ServiceBinding
from .clients import ClientMethod, client_method, send_call
from .recording import Standby, call_in_scope
from .resilience.events import Listener, PolicyEvent, PolicyEventKind

__all__ = ["Fallbacks", "fallback", "falls_back", "last_good"]

P = ParamSpec("P")
R = TypeVar("R")

_MAX_BYTES = 16 * 1024 * 1024
"""How much memory a node spends on last good answers."""
_ENTRY_BYTES = 500
"""About how much an answer takes beside its encoded value."""


def fallback(
    method: Callable[P, Coroutine[Any, Any, R]], /
) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
    """Declare the decorated function as the fallback of a client's method. The result calls that method.

        @fallback(prices.quote)
        async def quote(item: str) -> int:
            return LIST_PRICES[item]

    The function answers in place of `Unavailable`, `Overloaded` or `DeadlineExceeded`, once the policy has
    given up. If the call may have had an effect, the error is raised as usual. A method that is
    `@idempotent(by_nature=True)` falls back even then; within an execution, only if it has not written to
    Coterie. `method` may come from `last_good`.

    Raises `InvalidConfiguration` unless the function takes the parameters of the method.
    """
    declared = _declared(method)

    def declare(function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        spec = declared.target.spec
        checked_function(f"the fallback of {spec.target}", function)
        names = [each.name for each in spec.parameters[len(declared.target.leading) :]]
        try:
            signature_of(function).bind(**dict.fromkeys(names))
        except TypeError as error:
            raise InvalidConfiguration(
                f"the fallback of {spec.target} must take ({', '.join(names)}): {error}"
            ) from None
        return replace(declared, function=function).call

    return declare


def last_good(
    method: Callable[P, Coroutine[Any, Any, R]], /, *, max_age_s: float
) -> Callable[P, Coroutine[Any, Any, R]]:
    """Return what calls a client's method, and falls back on its last answer, if that is young enough.

    It applies when `fallback` does. Each node remembers the answers that it got through `last_good`, by
    arguments and principal, up to 16 MiB in all. Any error but an outage makes it forget that answer.

    Raises `InvalidConfiguration` unless the method is `@idempotent(by_nature=True)` or `@reentrant`.
    """
    declared = _declared(method)
    Range(above=0, most=366 * DAY_S, unit="seconds").number("max_age_s", max_age_s)
    if not (spec := declared.target.spec).is_harmless:
        raise InvalidConfiguration(
            f"{spec.target} may change something, and an old answer would say that it has",
            hint="if it only reads, declare it with @idempotent(by_nature=True)",
        )
    return replace(declared, max_age_s=max_age_s).call


def falls_back(method: object) -> bool:
    """Return whether `method` has come from `fallback` or `last_good`."""
    return isinstance(getattr(method, "__self__", None), _Declared)


class Fallbacks:
    """The last good answers of one node. Those that have not been renewed for longest give way first."""

    def __init__(self, clock: Clock, listener: Listener) -> None:
        self.time: Callable[[], float] = clock.boottime
        self.listener: Listener = listener
        self._answers: OrderedDict[Hashable, tuple[float, bytes]] = OrderedDict()
        self._bytes = 0

    def recall(self, key: Hashable, max_age_s: float) -> bytes | None:
        """Return the answer for `key`, if there is one that is young enough."""
        found = self._answers.get(key)
        return found[1] if found is not None and self.time() - found[0] <= max_age_s else None

    def remember(self, key: Hashable, answer: bytes, asked_at: float) -> None:
        """Keep the answer to a call that began at `asked_at`."""
        self.forget(key)
        self._answers[key] = asked_at, answer
        self._bytes += len(answer) + _ENTRY_BYTES
        while self._bytes > _MAX_BYTES:
            self.forget(next(iter(self._answers)))

    def forget(self, key: Hashable) -> None:
        """Drop the answer for `key`, if there is one."""
        if (found := self._answers.pop(key, None)) is not None:
            self._bytes -= len(found[1]) + _ENTRY_BYTES


class _Declared(msgspec.Struct, frozen=True, eq=False):
    """A method of a client, and what it falls back on: first its last good answer, then the function."""

    target: ClientMethod
    max_age_s: float = 0.0
    function: Callable[..., Awaitable[Any]] | None = None

    async def call(self, /, *args: Any, **kwargs: Any) -> Any:
        spec, given = self.target.spec, (*self.target.leading, *args)
        binding, here = self.target.bind()
        send = partial(self._send, binding, given, kwargs)
        result = await call_in_scope(binding, spec, (given, kwargs), here, send)
        if not isinstance(result, Standby):
            return result
        if result.error is not None:
            event = PolicyEvent(PolicyEventKind.FALLBACK, spec.target, detail=result.error.message)
            here.bindings[Fallbacks].listener(event)
        if result.last_good is not None:
            return spec.decode_result(result.last_good)
        if self.function is None:  # An earlier version of the program had one.
            raise InvalidConfiguration(f"an earlier attempt has used a fallback function for {spec.target}")
        # A replay runs the function again, for the sake of its steps, but the first value counts.
        value = spec.result.encode(await self.function(*args, **kwargs))
        name = f"the fallback of {spec.target}"
        return spec.decode_result(await recorded(name, partial(_given, value), bytes))

    async def _send(
        self, binding: ServiceBinding, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call
    ) -> Any:
        """Return the result of the call, or a `Standby` if it may fall back."""
        spec, answers = self.target.spec, here.bindings[Fallbacks]
        key, asked_at = self._key(args, kwargs, here), answers.time()
        try:
            result = await send_call(binding, spec, args, kwargs, here)
        except Exception as error:
            if not isinstance(error, OUTAGES) or binding.errors.find(error) is not None:
                answers.forget(key)
            elif (standby := self._standby(error, answers.recall(key, self.max_age_s))) is not None:
                return standby
            raise
        if key is not None:
            answers.remember(key, spec.result.encode(result), asked_at)
        return result

    def _key(self, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call) -> Hashable:
        """Return what the answer to a call is remembered by, or None if it is not."""
        if not self.max_age_s:
            return None
        spec = self.target.spec
        named = {each.name: value for each, value in zip(spec.parameters, args, strict=False)} | kwargs
        try:
            return (
                self.target.client,
                spec,
                here.principal,
                digest_of(spec.encode_arguments(tuple(sorted(named.items())))),
            )
        except UNENCODABLE:
            return None

    def _standby(self, error: CoterieError, last: bytes | None) -> Standby | None:
        is_safe = error.outcome is Outcome.NOT_APPLIED or self.target.spec.is_harmless
        return Standby(last, error) if is_safe and (last is not None or self.function is not None) else None


describe_with(_Declared.call, lambda declared: declared.target)


def _declared(method: object) -> _Declared:
    owner = getattr(method, "__self__", None)
    return owner if isinstance(owner, _Declared) else _Declared(client_method(method))


async def _given(value: bytes) -> bytes:
    return value
