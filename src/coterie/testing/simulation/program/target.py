"""Imports the app to simulate, and checks that it declares a workload."""

import importlib
import sys
from operator import attrgetter
from pathlib import Path

from coterie._core.node import App
from coterie._core.node.target import load_app, module_of
from coterie.errors import InvalidConfiguration

from ...declarations import SimulationDeclarations

_EXAMPLE = """add what its users do, and what must hold, to the program:

    sim = coterie.testing.Simulation(app)

    @sim.workload
    async def buyer() -> None:
        await shop.buy(Order(...))

    @sim.always
    async def nothing_is_sold_twice() -> bool:
        return (await shop.books()).balanced
"""


def importable(target: str) -> tuple[str, str]:
    """Return the app of a TARGET as `module:attribute`, and the folder that must be on the path.

    Raises `InvalidConfiguration` when there is no app, or it has no workload.
    """
    where, _, attribute = target.partition(":")
    attribute = attribute or "app"
    is_path = where.endswith(".py") or "/" in where or where.startswith(".")
    app = load_app(target)
    _check(app, target)
    if not is_path:
        return f"{where}:{attribute}", str(Path.cwd())
    name, folder = module_of(Path(where))
    if name in sys.stdlib_module_names or not name.rpartition(".")[2].isidentifier():
        raise InvalidConfiguration(
            f"{where} cannot be imported by its name, {name!r}",
            hint="each host imports the program for itself; give the file the name of a module",
        )
    return f"{name}:{attribute}", folder


def find_app(name: str) -> App:
    """Return the app called `module:attribute`."""
    module, _, attribute = name.partition(":")
    found: object = attrgetter(attribute)(importlib.import_module(module))
    if not isinstance(found, App):
        raise InvalidConfiguration(f"{name} is a {type(found).__name__}, not a coterie.App")
    _check(found, name)
    return found


def _check(app: App, target: str) -> None:
    if not app.state(SimulationDeclarations).workloads:
        raise InvalidConfiguration(
            f"the app {app.name!r} of {target} has no workload, so nothing would happen in its universes",
            hint=_EXAMPLE,
        )
