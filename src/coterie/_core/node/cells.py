"""Refuses a cell that lacks the setting for its engine, and would silently use the general one."""

from collections.abc import Callable

from ..errors import InvalidConfiguration
from ..kernel.declarations import Declarations, all_apps
from ..kernel.settings.config import CONFIG_FILE, app_variable
from ..tasks.workflow import declared_workflows


def refuse_forgotten_cell(app: Declarations, has_own_engine: Callable[[str], bool]) -> None:
    """Raise `InvalidConfiguration` if another app with the same tasks has an engine of its own.

    `app` has none. If no cell has one, as in development, all share the general engine.
    """
    tasks = _tasks_of(app)
    for other in all_apps() if tasks else ():
        if other.name != app.name and has_own_engine(other.name) and _tasks_of(other) & tasks:
            raise InvalidConfiguration(
                f"the cell {app.name!r} has no engine of its own, although {other.name!r} has. Its runs "
                "could go to an engine that its nodes do not use. Nothing was changed",
                hint=f"set {app_variable(app.name, 'engine')}, or `engine` under [apps.{app.name}] in "
                f"{CONFIG_FILE}. It may name the general engine",
            )


def _tasks_of(app: Declarations) -> set[tuple[str, str]]:
    """Return the module and the name of each function that the program has declared as a task or workflow."""
    functions = (each.function for each in declared_workflows(app).values())
    names = {(each.__module__, getattr(each, "__qualname__", "")) for each in functions}
    return {(module, name) for module, name in names if module.partition(".")[0] != "coterie"}
