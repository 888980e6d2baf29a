"""Fallbacks supply a call's result while its service is unavailable, overloaded or too slow.

A plain `except` cannot do this within an execution, because there an outage ends the whole attempt.
"""

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from datetime import timedelta
from functools import partial
from types import FunctionType
from typing import Any

import msgspec
from msgspec.structs import replace

from coterie._core.codec import result_codec
from coterie._core.codec.annotations import signature_of
from coterie._core.codec.hooks import UNENCODABLE
from coterie._core.effects.outages import OUTAGES
from coterie._core.effects.records import digest_of
from coterie._core.effects.steps import recorded
from coterie._core.kernel.declarations import checked_function
from coterie._core.kernel.remote_methods import describe_with
from coterie._core.ports.clock import Clock
from coterie._core.ports.context import CURRENT, Call, enter, leave
from coterie._core.ranges import DAY_S, Range, in_seconds
from coterie._core.system.clock import SystemClock
from coterie._core.telemetry.failures import Failures
from coterie._core.telemetry.logs import describe_error
from coterie._core.telemetry.red import Meter
from coterie.errors import InvalidConfiguration, Outcome, outcome_of

from ..resilience.events import Listener, PolicyEvent, PolicyEventKind
from ..resilience.guard import GUARDED
from ..resilience.network_errors import is_network_error
from ..telemetry.statistics import CALLS
from .binding import ServiceBinding
from .clients import ClientMethod, client_method, send_call
from .recording import UseFallback, call_in_scope

_MAX_BYTES = 16 * 1024 * 1024
"""The most memory that a node uses to cache results for `last_good`."""
_DEADLINE_FRACTION = 0.8
"""The fraction of the caller's remaining time that a call gets. The rest is for the fallback and caller."""
_ENTRY_BYTES = 500
"""The approximate memory overhead of a cache entry, in addition to its encoded value."""


def fallback[**P, R](
    method: Callable[P, Coroutine[Any, Any, R]], /
) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
    """Declare the decorated function as the fallback of a client's method.

        @fallback(prices.quote)
        async def quote(item: str) -> int:
            return LIST_PRICES[item]

    The decorator returns a callable that first calls `method`. If the policy gives up with `Unavailable`,
    `Overloaded` or `DeadlineExceeded`, the decorated function supplies the result instead. `method` may be
    the result of `last_good`.

    If the failed call may have had an effect, the error is raised as usual. A method that is
    `@idempotent(by_nature=True)` falls back even in that case (within an execution, only if the method has
    not written to Coterie). Such a method gets only 80 % of the caller's remaining time, which leaves time
    for the fallback.

    For an external API, `method` is a function decorated with `@guard.wrap(...)`. A network error then counts
    as an outage, and `idempotent=True` allows a fallback even if the call may have had an effect.

    Raises `InvalidConfiguration` unless the decorated function accepts the parameters of `method`.
    """
    declared = _declared(method)

    def declare(function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        checked_function(f"the fallback of {declared.name}", function)
        names = declared.parameters
        try:
            signature_of(function).bind(**dict.fromkeys(names))
        except TypeError as error:
            raise InvalidConfiguration(
                f"the fallback of {declared.name} must take ({', '.join(names)}): {error}"
            ) from None
        return replace(declared, function=function).call

    return declare


def last_good[**P, R](
    method: Callable[P, Coroutine[Any, Any, R]], /, *, max_age_s: float | timedelta
) -> Callable[P, Coroutine[Any, Any, R]]:
    """Wrap a client's method so that it falls back on its last result, if at most `max_age_s` old.

    The cached result is used in the same situations as a `fallback`. Each node caches the results that it
    received through `last_good`, keyed by arguments and principal, up to 16 MiB in total. Any error other
    than an outage evicts the cached result for that call.

    Raises `InvalidConfiguration` unless the method is `@idempotent(by_nature=True)` or `@reentrant`, or is a
    function with `@guard.wrap(idempotent=True)`.
    """
    max_age_s = in_seconds(max_age_s)
    declared = _declared(method)
    Range(above=0, most=366 * DAY_S, unit="seconds").number("max_age_s", max_age_s)
    if not declared.is_harmless:
        raise InvalidConfiguration(
            f"{declared.name} may have side effects, so a cached reply would falsely report success",
            hint="if it only reads, declare it with @idempotent(by_nature=True), or wrap(idempotent=True)",
        )
    return replace(declared, max_age_s=max_age_s).call


def has_fallback(method: object) -> bool:
    """Return whether `method` was returned by `fallback` or `last_good`."""
    return isinstance(getattr(method, "__self__", None), (_MethodFallback, _FunctionFallback))


class Fallbacks:
    """One node's cache of results for `last_good`. The least recently refreshed entry is evicted first."""

    def __init__(self, clock: Clock, listener: Listener, failures: Failures) -> None:
        self.time: Callable[[], float] = clock.boottime
        self._listener = listener
        self._failures = failures
        self._meters: defaultdict[str, Meter] = defaultdict(partial(Meter, CALLS))
        self._answers: OrderedDict[Hashable, tuple[float, bytes]] = OrderedDict()
        self._bytes = 0

    def record_success(self, name: str) -> None:
        """Count a call that succeeded without its fallback."""
        self._meters[name].ended(0.0)

    def record_fallback(self, name: str, why: str) -> None:
        """Count a call that falls back, for the metrics and the doctor."""
        self._listener(PolicyEvent(PolicyEventKind.FALLBACK, name, detail=why))
        self._failures.add("fallback", name, self._meters[name], why, outage=True)
        self._meters[name].ended(0.0)

    def recall(self, key: Hashable, max_age_s: float) -> bytes | None:
        """Return the cached result for `key`, or None if there is none that is at most `max_age_s` old."""
        found = self._answers.get(key)
        if found is None:
            return None
        started_at, answer = found
        return answer if self.time() - started_at <= max_age_s else None

    def remember(self, key: Hashable, answer: bytes, started_at: float) -> None:
        """Cache the result of a call that started at `started_at`."""
        self.forget(key)
        self._answers[key] = started_at, answer
        self._bytes += len(answer) + _ENTRY_BYTES
        while self._bytes > _MAX_BYTES:
            self.forget(next(iter(self._answers)))

    def forget(self, key: Hashable) -> None:
        """Evict the cached result for `key`, if there is one."""
        found = self._answers.pop(key, None)
        if found is not None:
            self._bytes -= len(found[1]) + _ENTRY_BYTES


class _MethodFallback(msgspec.Struct, frozen=True, eq=False):
    """A client's method with its fallbacks: first the last good result, then the fallback function."""

    target: ClientMethod
    max_age_s: float = 0.0
    function: Callable[..., Awaitable[object]] | None = None

    @property
    def name(self) -> str:
        return self.target.name

    @property
    def parameters(self) -> list[str]:
        return [each.name for each in self.target.spec.parameters[len(self.target.leading) :]]

    @property
    def is_harmless(self) -> bool:
        return self.target.spec.is_harmless

    async def call(self, /, *args: object, **kwargs: object) -> Any:
        spec = self.target.spec
        given = (*self.target.leading, *args)
        binding, here = self.target.bind()
        send = partial(self._send, binding, given, kwargs)
        result = await call_in_scope(binding, spec, (given, kwargs), here, send)
        if not isinstance(result, UseFallback):
            return result
        if result.error is not None:
            here.bindings[Fallbacks].record_fallback(spec.target, describe_error(result.error))
        if result.last_good is not None:
            return spec.decode_result(result.last_good)
        # The earlier attempt ran a version of the application that had a fallback function.
        if self.function is None:
            raise InvalidConfiguration(
                f"cannot replay the call of {spec.target}: an earlier attempt used a fallback function, but "
                "this version of the code has none",
                hint="restore the fallback function until this work has finished",
            )
        # A replay calls the function again so that its steps replay too, but the first recorded value wins.
        value = spec.encode_result(await self.function(*args, **kwargs))
        name = f"the fallback of {spec.target}"
        return spec.decode_result(await recorded(name, partial(_given, value), bytes))

    async def _send(
        self, binding: ServiceBinding, args: tuple[object, ...], kwargs: dict[str, object], here: Call
    ) -> object:
        """Return the call's result, or a `UseFallback` if the call failed and may fall back."""
        spec = self.target.spec
        cache = here.bindings[Fallbacks]
        key = self._key(args, kwargs, here)
        if _needs_spare_time(self, cache, key):
            here = replace(here, deadline=_shortened(here.deadline))

        def is_outage(error: Exception) -> bool:
            return isinstance(error, OUTAGES) and binding.errors.find(error) is None

        send = partial(send_call, binding, spec, args, kwargs, here)
        return await _try_call(self, cache, key, send, is_outage)

    def encode(self, result: object) -> bytes:
        return self.target.spec.result.encode(result)

    def _key(self, args: tuple[object, ...], kwargs: dict[str, object], here: Call) -> Hashable:
        """Return the cache key for a call's result, or None if the result is not cached."""
        if not self.max_age_s:
            return None
        spec = self.target.spec
        named = {each.name: value for each, value in zip(spec.parameters, args, strict=False)} | kwargs
        try:
            return (
                self.target.client,
                spec,
                here.principal,
                digest_of(spec.encode_call((), dict(sorted(named.items())))),
            )
        except UNENCODABLE:
            return None


describe_with(_MethodFallback.call, lambda declared: declared.target)


class _FunctionFallback(msgspec.Struct, frozen=True, eq=False):
    """A function under a `Guard`, with its fallbacks. It needs no node, and its calls are not journaled."""

    target: Callable[..., Awaitable[Any]]
    name: str
    is_harmless: bool
    also: tuple[type[Exception], ...]
    """Additional exception types that count as outages."""
    without_a_node: Fallbacks
    max_age_s: float = 0.0
    function: Callable[..., Awaitable[Any]] | None = None

    @property
    def parameters(self) -> list[str]:
        return [*signature_of(self.target).parameters]

    async def call(self, /, *args: object, **kwargs: object) -> Any:
        here = CURRENT.get(None)
        cache = None if here is None else here.bindings.get(Fallbacks)
        if cache is None:
            cache = self.without_a_node
        key = None
        if self.max_age_s:
            given = signature_of(self.target).bind(*args, **kwargs).arguments
            principal = None if here is None else here.principal
            key = self.target, principal, digest_of(given)
        entered = None
        if here is not None and _needs_spare_time(self, cache, key):
            entered = enter(_shortened(here.deadline))
        send = partial(self.target, *args, **kwargs)
        try:
            result = await _try_call(self, cache, key, send, self._is_outage)
        finally:
            if entered is not None:
                leave(*entered)
        if not isinstance(result, UseFallback):
            return result
        if result.error is not None:
            cache.record_fallback(self.name, describe_error(result.error))
        if self.function is not None and result.last_good is None:
            return await self.function(*args, **kwargs)
        return result_codec(self.target).decode(result.last_good or b"")

    def encode(self, result: object) -> bytes:
        return result_codec(self.target).encode(result)

    def _is_outage(self, error: Exception) -> bool:
        return isinstance(error, (*OUTAGES, *self.also)) or is_network_error(error)


def _needs_spare_time(declared: _MethodFallback | _FunctionFallback, cache: Fallbacks, key: Hashable) -> bool:
    """Return whether a call that times out could fall back."""
    if not declared.is_harmless:
        return False
    return declared.function is not None or cache.recall(key, declared.max_age_s) is not None


async def _try_call[R](
    declared: _MethodFallback | _FunctionFallback,
    cache: Fallbacks,
    key: Hashable,
    send: Callable[[], Awaitable[R]],
    is_outage: Callable[[Exception], bool],
) -> R | UseFallback:
    """Return the result of `send` and cache it, or return a `UseFallback` if it fails and may fall back."""
    started_at = cache.time()
    try:
        result = await send()
    except Exception as error:
        if not is_outage(error):
            cache.forget(key)
            raise
        last = cache.recall(key, declared.max_age_s)
        is_safe = declared.is_harmless or outcome_of(error) is Outcome.NOT_APPLIED
        if is_safe and (last is not None or declared.function is not None):
            return UseFallback(last, error)
        raise
    cache.record_success(declared.name)
    if key is not None:
        cache.remember(key, declared.encode(result), started_at)
    return result


def _declared(method: object) -> _MethodFallback | _FunctionFallback:
    owner = getattr(method, "__self__", None)
    if isinstance(owner, (_MethodFallback, _FunctionFallback)):
        return owner
    if isinstance(method, FunctionType) and method in GUARDED:
        clock = SystemClock()
        cache = Fallbacks(clock, lambda _: None, Failures(clock.monotonic))
        return _FunctionFallback(method, method.__name__, *GUARDED[method], cache)
    return _MethodFallback(client_method(method))


def _shortened(deadline: float | None) -> float | None:
    """Return a shortened deadline for a call, which leaves time for the call's fallback."""
    now = asyncio.get_running_loop().time()
    return None if deadline is None else now + (deadline - now) * _DEADLINE_FRACTION


async def _given(value: bytes) -> bytes:
    return value
