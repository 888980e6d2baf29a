"""Which parts of a program have run. A promise that was kept says nothing about the others."""

from __future__ import annotations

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
from coterie._core.tasks.workflow import Workflow

__all__ = ["PARTS", "Coverage", "parts_of"]

PARTS: dict[str, str] = {
    "serve": "method",
    "message": "method",
    "play": "workflow",
    "step": "step",
    "undo": "undo of",
    "handle": "handler",
    "fire": "view",
    "run": "schedule",
    "lead": "leader",
}
"""The operations in which the program's code runs, and what reports call that code."""


class Coverage(Observer):
    """Notes the parts that begin to run, under the names that `parts_of` gives them."""

    kinds: frozenset[str] = frozenset(PARTS)

    def __init__(self) -> None:
        self.ran: set[str] = set()

    def began(self, operation: Operation) -> None:
        kind, name = operation.kind, operation.name
        if kind in {"step", "undo"}:
            self.ran |= {f"{kind} {_name_of(operation.subject)}", f"task {name}"}
        else:
            self.ran.add(f"{PARTS[kind]} {name}")


def parts_of(app: App) -> list[str]:
    """Return the parts of an app that the core runs, such as `schedule nightly` and `undo refund`."""
    workflows = [each for each in app.declared(Workflow).values() if not each.is_built_in]
    modules = dict.fromkeys(sys.modules.get(each.__module__) for each in workflows)
    return [
        *(f"schedule {name}" for name, each in app.declared(Schedule).items() if not each.starts_runs),
        *(f"task {each.base}" if each.kind == "task" else f"workflow {each.name}" for each in workflows),
        *(part for module in modules if module is not None for part in _steps_in(module)),
        *(f"leader {name}" for name in app.declared(LeaderFunction)),
    ]


def _steps_in(module: ModuleType) -> Iterator[str]:
    """Yield the steps and undos that the source of a module names. Nothing else declares them."""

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
    function = function.func if isinstance(function, partial) else function
    return str(getattr(function, "__qualname__", ""))
