"""Tracks which methods, steps and handlers of a program ran, so that the report can list untested ones."""

import ast
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from operator import attrgetter
from types import ModuleType

from coterie._core.kernel.operations import Observer, Operation
from coterie._core.locks.leaders import LeaderFunction
from coterie._core.node import App
from coterie._core.schedules import Schedule
from coterie._core.tasks.steps import step
from coterie._core.tasks.workflow import Workflow, declared_workflows

PARTS: dict[str, str] = {
    "serve": "method",
    "message": "method",
    "execute": "workflow",
    "step": "step",
    "undo": "undo of",
    "handle": "handler",
    "fire": "view",
    "run": "schedule",
    "lead": "leader",
}
"""Maps each kind of operation that runs the program's code to the word that reports use for that code."""


class Coverage(Observer):
    """Records which methods, steps and handlers have started, under the names that `parts_of` returns."""

    kinds: frozenset[str] = frozenset(PARTS)

    def __init__(self) -> None:
        self.ran: set[str] = set()

    def began(self, operation: Operation) -> None:
        kind = operation.kind
        name = operation.name
        if kind in {"step", "undo"}:
            self.ran |= {f"{kind} {_name_of(operation.subject)}", f"task {name}"}
        else:
            self.ran.add(f"{PARTS[kind]} {name}")


def parts_of(app: App) -> list[str]:
    """Return the names of an app's schedules, tasks, workflows, steps and leaders, such as `undo refund`."""
    workflows = [each for each in declared_workflows(app).values() if not each.is_built_in]
    modules = dict.fromkeys(sys.modules.get(each.function.__module__) for each in workflows)
    parts = [f"schedule {name}" for name, each in app.declared(Schedule).items() if not each._starts_runs]
    for workflow in workflows:
        if workflow.kind == "task":
            parts.append(f"task {workflow.base}")
        else:
            parts.append(f"workflow {workflow.name}")
    for module in modules:
        if module is not None:
            parts.extend(_steps_in(module))
    parts.extend(f"leader {name}" for name in app.declared(LeaderFunction))
    return parts


def _steps_in(module: ModuleType) -> Iterator[str]:
    """Find the steps and undos in a module by parsing its `step(...)` calls, since steps are not declared."""

    def value_of(node: ast.expr) -> object:
        if isinstance(node, ast.Call) and node.args and value_of(node.func) is partial:
            return value_of(node.args[0])
        with suppress(AttributeError):
            return attrgetter(ast.unparse(node))(module)
        return None

    with suppress(OSError, TypeError):  # It has no source.
        for node in ast.walk(ast.parse(inspect.getsource(module))):
            if isinstance(node, ast.Call) and node.args and value_of(node.func) is step:
                undos = [("undo", each.value) for each in node.keywords if each.arg == "undo"]
                for kind, named in (("step", node.args[0]), *undos):
                    function = value_of(named)
                    if _name_of(function) and (kind == "undo" or not isinstance(function, Workflow)):
                        yield f"{kind} {_name_of(function)}"


def _name_of(function: object) -> str:
    if isinstance(function, partial):
        function = function.func
    return str(getattr(function, "__qualname__", ""))
