"""A task may name types that are defined later, and mistakes in its signature are still reported."""

import socket
from typing import TYPE_CHECKING

import pytest

from coterie import App
from coterie.errors import InvalidConfiguration
from coterie.testing import Cluster

if TYPE_CHECKING:
    from numbers import Integral

MISSING = sentinel("MISSING")


async def takes(number: Integral) -> None: ...
async def returns() -> Integral: ...


@pytest.mark.parametrize("kind", ["task", "workflow"])
@pytest.mark.parametrize("function", [takes, returns])
async def test_a_type_that_is_never_defined_stops_the_node(kind: str, function: object) -> None:
    app = App("shop")
    getattr(app, kind)(function)
    with pytest.raises(InvalidConfiguration, match=r"signature of \w+ cannot be found: name 'Integral'"):
        async with Cluster(app, nodes=1):
            pass


def untyped(number: Integral, other) -> None: ...
def unstorable(number: Integral, other: socket.socket) -> None: ...
def wrong_default(number: Integral, other: int = "one") -> None: ...
def wrong_result(number: Integral) -> socket.socket: ...


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (untyped, "'other' of the task untyped needs a type annotation"),
        (unstorable, "'other' of the task unstorable: values of type"),
        (wrong_default, "the task wrong_default: .*other"),
        (wrong_result, "the result of the task wrong_result"),
    ],
)
def test_an_undefined_type_delays_no_other_error(function: object, message: str) -> None:
    with pytest.raises(InvalidConfiguration, match=message):
        App("shop").task(function)


def test_a_type_that_cannot_be_stored_is_reported_with_its_parameter() -> None:
    def count(limit: int | MISSING = MISSING) -> None: ...

    with pytest.raises(InvalidConfiguration, match="the parameter 'limit' of the task count") as refused:
        App("shop").task(count)
    assert "_arguments" not in str(refused.value)
