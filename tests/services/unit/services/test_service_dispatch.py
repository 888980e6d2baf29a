"""What the answering side counts of the calls that came over HTTP."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.ports.bindings import Bindings
from coterie.errors import DeadlineExceeded, Outcome
from coterie.services.serving.dispatch import CallDispatcher
from coterie.services.spec import describe

pytestmark = pytest.mark.ci


class Slow:
    async def forever(self) -> None:
        await asyncio.Event().wait()

    async def own_timeout(self) -> None:
        raise TimeoutError("of something further down")

    async def items_forever(self) -> AsyncIterator[int]:
        yield 1
        await asyncio.Event().wait()

    async def items_timeout(self) -> AsyncIterator[int]:
        yield 1
        raise TimeoutError("of something further down")


SLOW = describe(Slow)


@pytest.fixture
async def dispatcher() -> CallDispatcher:
    return CallDispatcher(
        "node", {"Slow": SLOW}, {"Slow": Slow()}, bindings=Bindings(), errors=ErrorRegistry()
    )


async def call(dispatcher: CallDispatcher, name: str, timeout_s: float) -> None:
    method = SLOW.methods[name]
    arguments: Any = method.arguments_json.type()
    if not method.streaming:
        await dispatcher.invoke(method, arguments, timeout_s=timeout_s, metadata=None)
    async for _ in dispatcher.stream(method, arguments, timeout_s=timeout_s, metadata=None):
        pass


def failures(dispatcher: CallDispatcher) -> dict[tuple[str, ...], object]:
    (family,) = [each for each in dispatcher.collect() if each.name == "coterie_calls_failed_total"]
    return {sample.labels: sample.value for sample in family.samples}


@pytest.mark.parametrize("name", ["forever", "items_forever"])
async def test_a_timed_out_call_is_counted_as_deadline_exceeded(
    dispatcher: CallDispatcher, name: str
) -> None:
    with pytest.raises(DeadlineExceeded, match=rf"deadline of Slow\.{name} passed while it ran") as raised:
        await call(dispatcher, name, 0.01)
    assert raised.value.outcome is Outcome.UNKNOWN
    assert failures(dispatcher) == {(f"Slow.{name}", "deadline_exceeded"): 1}
    assert dispatcher.pending == 0


@pytest.mark.parametrize("name", ["own_timeout", "items_timeout"])
async def test_a_timeout_error_inside_a_method_is_counted_as_internal(
    dispatcher: CallDispatcher, name: str
) -> None:
    with pytest.raises(TimeoutError, match="further down"):
        await call(dispatcher, name, 10)
    assert failures(dispatcher) == {(f"Slow.{name}", "internal"): 1}
    assert dispatcher.pending == 0
