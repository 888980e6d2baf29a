"""The review's model of an app: its entry points (`Part`), and the calls that each one makes (`Use`)."""

import ast
import asyncio
import inspect
import linecache
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import MethodType
from typing import NamedTuple, Protocol

from coterie._core.effects import OUTAGES, remember
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.locks.leaders import LeaderFunction
from coterie._core.node import App
from coterie._core.ports import StoreGuarantees
from coterie._core.schedules import Schedule
from coterie._core.tasks.steps import step
from coterie._core.tasks.task import Task
from coterie._core.tasks.workflow import Workflow
from coterie.errors import CoterieError

from ..extensions import modules_for
from .changes import DeclarationChange
from .findings import DesignFinding, Place
from .source import Code, code_of, function_of, is_installed, is_ours, library_of

__all__ = [
    "Callee",
    "DeclaredActor",
    "DeclaredPart",
    "Part",
    "Place",
    "ReviewedProgram",
    "Support",
    "Use",
    "catches_outages",
    "place_of",
    "supports_for",
]


def place_of(code: Code, node: ast.AST) -> Place:
    """Return the source location of an AST node. For a statement, this is only its first line."""
    line: int = getattr(node, "lineno", code.node.lineno)
    return Place(code.file, line, (node.end_lineno or line) if isinstance(node, ast.expr) else line)


def catches_outages(code: Code, caught: ast.expr | None) -> bool:
    """Return whether `except caught:` catches the errors of an outage, such as `Unavailable`."""
    if isinstance(caught, ast.Tuple):
        return any(catches_outages(code, each) for each in caught.elts)
    broad = (*OUTAGES, CoterieError, Exception, BaseException)
    return caught is None or any(code.value_of(caught) is each for each in broad)


class DeclaredMethod(Protocol):
    """A method of a service or an actor."""

    @property
    def service(self) -> str: ...
    @property
    def target(self) -> str: ...
    @property
    def idempotent(self) -> bool: ...
    @property
    def streaming(self) -> bool: ...


class DeclaredActor(NamedTuple):
    """The class of an actor, and whether the program says that its messages may run again from the top."""

    cls: type
    repeatable: bool


class Callee(NamedTuple):
    """A method of a service or an actor, as one client calls it."""

    method: DeclaredMethod
    runs: str
    """Where the method runs: `here` (a service of this app, called in process), `actor` or `elsewhere`."""
    attempts: int
    timeout_s: float | None
    has_default_timeout: bool
    has_fallback: bool


@dataclass(frozen=True, eq=False)
class Use:
    """One call site in the application's source."""

    code: Code
    call: ast.Call
    function: ast.expr
    """The expression for the called function. `step(f)` and `remember(key, f)` also count as calls of `f`."""
    target: object
    """The live object that is called, or None if it cannot be determined."""
    callee: Callee | None
    outer: Use | None
    """If this call is inside a helper function, the call of that helper."""

    @property
    def place(self) -> Place:
        return place_of(self.code, self.call)

    @property
    def around(self) -> tuple[ast.AST, ...]:
        """The AST nodes that enclose the call within its function, innermost first."""
        return self.code.nodes[self.call]

    @property
    def handle(self) -> object:
        """The object whose method is called."""
        if inspect.isroutine(self.target):
            return getattr(self.target, "__self__", None)
        return None

    @property
    def method(self) -> str:
        """The name of the method that is called."""
        return self.target.__name__ if isinstance(self.target, MethodType) else ""

    @property
    def awaited_run(self) -> str:
        """The name of the workflow or task whose result this call waits for, if it does."""
        workflow = self.handle if self.method == "run" else self.target
        return workflow.name if isinstance(workflow, Workflow) else ""

    def option(self, name: str) -> object:
        """Return the value of a keyword argument."""
        return self.code.value_of(next((each.value for each in self.call.keywords if each.arg == name), None))

    def chain(self) -> list[Use]:
        """Return this call and the calls of the helper functions that contain it, innermost first."""
        return [self, *(self.outer.chain() if self.outer else ())]


@dataclass(eq=False)
class Part:
    """An entry point that Coterie runs: a method, actor message, workflow, step, task, handler and so on."""

    kind: str
    name: str
    timeout_s: float | None = None
    is_repeatable: bool = False
    """Whether the function is declared safe to run again from the top, with all its effects."""
    method: DeclaredMethod | None = None
    attempts: int = 1
    """The maximum attempts per call of this method, unless the client has its own retry policy."""
    codes: list[Code] = field(default_factory=list)
    """The parsed source of this entry point, followed by that of the helpers that it calls."""
    uses: list[Use] = field(default_factory=list)

    @property
    def service(self) -> str:
        """The name of the service or actor that this method belongs to, or "" if this is not a method."""
        return self.method.service if self.method else ""

    @property
    def is_retried(self) -> bool:
        """Whether Coterie may run this function again after a side effect. A workflow's body has none."""
        is_plain_call = self.kind == "method" and not (self.method and self.method.idempotent)
        return not is_plain_call and self.kind not in {"workflow", "leader"}

    def __str__(self) -> str:
        return self.name if self.method else f"the {self.kind} {self.name}"


type DeclaredPart = tuple[Part, object, tuple[object, ...]]
"""An entry point, its function, and placeholders for that function's first arguments, such as `self`."""


class Support:
    """What the review knows about one extension. A module in `extensions` offers an instance as `SUPPORT`."""

    batches: Sequence[tuple[type, str, str]] = ()
    """The batch methods to suggest for calls in a loop, as (class, single-item method, batch method)."""

    def actors(self, app: App) -> Mapping[str, DeclaredActor]:
        """Return the services that are types of actors, by name."""
        return {}

    def parts(self, program: ReviewedProgram) -> Iterable[DeclaredPart]:
        """Return the functions of the program that the extension runs."""
        return ()

    def callee(self, program: ReviewedProgram, target: object) -> Callee | None:
        """Return the remote method that a call of `target` reaches, if there is one."""
        return None

    def maps(self, app: App) -> Mapping[str, str]:
        """Return the consistency of each map of the extension, by name."""
        return {}

    def has_topics(self, app: App) -> bool:
        """Return whether the app keeps events in the engine's Log."""
        return False

    def findings(self, program: ReviewedProgram) -> Iterable[DesignFinding]:
        """Return the mistakes that only a program with this extension can have."""
        return ()

    def changes(self, old: App, new: App) -> Iterable[DeclarationChange]:
        """Return how the extension's declarations differ between two versions."""
        return ()


def supports_for(*apps: App) -> list[Support]:
    """Return the support for each extension that any of `apps` uses."""
    return [module.SUPPORT for module in modules_for(f"{__package__}.extensions", *apps)]


class ReviewedProgram:
    """An app under review, with its entry points and their calls. `store` has the engine's guarantees."""

    def __init__(self, app: App, config: NodeConfig, store: StoreGuarantees | None) -> None:
        self.app: App = app
        self.config: NodeConfig = config
        self.store: StoreGuarantees | None = store
        self.supports: list[Support] = supports_for(app)
        self.actors: dict[str, DeclaredActor] = {}
        for support in self.supports:
            self.actors |= support.actors(app)
        self.parts: list[Part] = []
        self.unread: list[Part] = []
        """The entry points whose source was not found, and which were therefore not checked."""
        linecache.checkcache()
        for part, function, given in self._declared():
            code = code_of(function, *given)
            if code is not None:
                self.parts.append(part)
                self._read(part, code, None, set())
            elif library_of(function) != "coterie":  # Such as a view, or the leader of an outbox.
                self.unread.append(part)
        self.methods: dict[str, Part] = {each.name: each for each in self.parts if each.method}

    def uses(self, *kinds: str) -> Iterator[tuple[Part, Use]]:
        """Yield each entry point with each of its call sites. `kinds`, if given, filters the entry points."""
        for part in self.parts:
            if not kinds or part.kind in kinds:
                for use in part.uses:
                    yield part, use

    def calls(self, *kinds: str) -> Iterator[tuple[Part, Use, Callee]]:
        """Yield the calls of services and actors."""
        return ((part, use, use.callee) for part, use in self.uses(*kinds) if use.callee)

    def _declared(self) -> Iterator[DeclaredPart]:
        app = self.app
        for support in self.supports:
            yield from support.parts(self)
        for name, workflow in app.declared(Workflow).items():
            if isinstance(workflow, Task):
                yield (
                    Part("task", name, workflow._definition.timeout_s, workflow._definition.repeatable),
                    workflow.function,
                    (),
                )
            else:
                yield Part("workflow", name), inspect.unwrap(workflow), ()
        for name, schedule in app.declared(Schedule).items():
            yield Part("schedule", name, None, schedule.policy.repeatable), schedule.function, ()
        for name, leader in app.declared(LeaderFunction).items():
            yield Part("leader", name), leader.function, ()

    def _read(self, part: Part, code: Code, outer: Use | None, followed: set[ast.Call]) -> None:
        part.codes.append(code)
        for call in (each for each in code.nodes if isinstance(each, ast.Call)):
            use = self._record_call(part, code, call, call.func, outer)
            if call in followed:  # So recursion ends, and the work does not grow with the number of paths.
                continue
            followed.add(call)
            if use.target is step and call.args and part.kind == "workflow":
                self._read_step(use, "step", call.args[0])
                for undo in (each.value for each in call.keywords if each.arg == "undo"):
                    self._read_step(use, "undo", undo)
                continue
            function = _passed_on(use)
            if function:
                passed = self._record_call(part, code, call, function, use)
                helper = _helper(passed)
                if helper:
                    self._read(part, helper, passed, followed)
            else:
                helper = _helper(use)
                if helper:
                    self._read(part, helper.called(call, code), use, followed)

    def _read_step(self, use: Use, kind: str, function: ast.expr) -> None:
        part = Part(kind, ast.unparse(function))
        if kind == "step":
            timeout_s = use.option("timeout_s")
            part.is_repeatable = use.option("repeatable") is True
            part.timeout_s = timeout_s if isinstance(timeout_s, (int, float)) else None
        self.parts.append(part)
        first = self._record_call(part, use.code, use.call, function, None)
        if first.target is None:
            self.unread.append(part)
            return
        helper = _helper(first)
        if helper:
            self._read(part, helper, None, set())

    def _record_call(
        self, part: Part, code: Code, call: ast.Call, function: ast.expr, outer: Use | None
    ) -> Use:
        target = code.value_of(function)
        callee = next(filter(None, (support.callee(self, target) for support in self.supports)), None)
        part.uses.append(Use(code, call, function, target, callee, outer))
        return part.uses[-1]


def _passed_on(use: Use) -> ast.expr | None:
    """Return the argument that a call such as `asyncio.to_thread(f)` calls in turn."""
    function = function_of(use.target)
    arguments = use.call.args
    if function is remember:
        return next(iter(arguments[1:]), None)
    passes_on = function is asyncio.to_thread or is_ours(use.target, "Guard.run")
    return arguments[0] if arguments and passes_on else None


def _helper(use: Use) -> Code | None:
    """Return the called function's source if it belongs to the application, even to an installed one."""
    library = library_of(use.target)
    own = library_of(use.code)
    if library not in {own, "coterie"} and is_installed(library):  # Its source need not even be parsed.
        return None
    code = code_of(use.target)
    if code and (library_of(code) == own or not is_installed(code.module)):
        return code
    return None
