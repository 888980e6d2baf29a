"""Workloads and promises are declared, checked, and without effect in a normal run."""

from typing import Any

import pytest

from coterie import App
from coterie.errors import InvalidConfiguration
from coterie.testing import Simulation
from coterie.testing.declarations import SimulationDeclarations


def test_declarations_are_kept_and_leave_the_functions_as_they_are() -> None:
    app = App("shop")

    @Simulation(app).workload
    async def buyer() -> None: ...

    @Simulation(app).workload(clients=3, pause_s=0.5)
    async def numbered(number: int) -> None: ...

    @Simulation(app).always
    async def balanced() -> bool:
        return True

    @Simulation(app).always
    def sound() -> None: ...

    @Simulation(app).eventually
    async def settled() -> bool:
        return True

    @Simulation(app).eventually(within_s=5)
    def soon() -> bool:
        return True

    first, second = app.state(SimulationDeclarations).workloads
    assert (first.name, first.function, first.clients, first.pause_s, first.numbered) == (
        *("buyer", buyer, 1, 1.0),
        False,
    )
    assert (second.clients, second.pause_s, second.numbered) == (3, 0.5, True)
    assert [each.function for each in app.state(SimulationDeclarations).invariants] == [balanced, sound]
    assert [(each.name, each.within_s) for each in app.state(SimulationDeclarations).goals] == [
        ("settled", 30.0),
        ("soon", 5),
    ]


async def two(one: int, other: int) -> None: ...


async def argument(one: int) -> None: ...


def plain() -> None: ...


def generator() -> Any:
    yield


@pytest.mark.parametrize(
    ("kind", "function", "options", "problem"),
    [
        ("workload", generator, {}, "is a generator"),
        ("workload", 3, {}, "a workload must be a function, got 3"),
        ("workload", two, {}, "takes 2 arguments"),
        ("workload", argument, {"clients": 0}, "clients of .* must be between 1 and 100, got 0"),
        ("workload", argument, {"pause_s": -1}, "pause_s of .* between 0 and 3600 seconds, got -1"),
        ("always", argument, {}, "of Simulation.always must be a function without arguments"),
        ("eventually", argument, {}, "of Simulation.eventually must be a function without arguments"),
        ("eventually", plain, {"within_s": -1}, "within_s of .* between 0 and 3600 seconds, got -1"),
    ],
)
def test_an_invalid_simulation_declaration_is_refused(
    kind: str, function: Any, options: Any, problem: str
) -> None:
    declare = getattr(Simulation(App("shop")), kind)
    with pytest.raises(InvalidConfiguration, match=problem):
        declare(**options)(function) if options else declare(function)
