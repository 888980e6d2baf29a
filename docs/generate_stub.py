"""Writes the types of `.sync` from the signatures of the real classes: one `sync_types.pyi` for each package.

`python docs/generate.py` calls it. The rules are those that `blocking.py` follows at run time.
"""

import ast
import collections.abc
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from importlib.util import resolve_name
from pathlib import Path

import coterie
from coterie import App
from coterie._core.concurrency.synchronous import Synchronous
from coterie._core.node import Connection
from coterie.testing import Cluster

__all__ = ["stubs"]

CORE = "coterie._core"
FORMS = {
    CORE: f"{CORE}.concurrency.synchronous.sync_types",
    **{
        f"coterie.{name}": f"coterie.{name}.sync_types"
        for name in ("events", "ledger", "replicated", "services", "testing")
    },
}
"""For each package that has handles, the module whose stub has their blocking forms."""
MODULES = {package: import_module(name) for package, name in FORMS.items()}  # This defines the handles.

WITHOUT_SYNC = {
    "BaseTopic": "event subscribe subscribe_events subscribe_many",
    "Cluster": "__aenter__ __aexit__",
    "Query": "set",
    "Workflow": "continue_as_new",
}
"""Public methods that `.sync` has no use for, such as declarations and calls in the body of a workflow."""
OF_APP = {"lock", "read_write_lock", "semaphore", "election", "connect"}
"""The methods of an app that declare nothing."""
BASES = {"BaseLedger", "BaseTopic", "MergedMap", "SharedRate", "_KeyOperations"}
"""Internal base classes. They get no form, and their methods go into the forms of their subclasses."""
ATTRIBUTES = {
    "Batch": {"id": "str"},
    "Cluster": {"nodes": "list[Node]"},
    "Handle": {"id": "str"},
    "ReadWriteLock": {"read": "Lockable", "write": "Lockable"},
    "RemoteHandle": {"id": "str"},
    "StoredSchedule": {"id": "str"},
    **{
        name: {"name": "str"}
        for name in ("CausalMap", "EventualMap", "LargeMap", "Schedule", "StrongMap", "Topic", "Workflow")
    },
}
SPECIAL = {"__call__": "__call__", "__aenter__": "__enter__", "__aexit__": "__exit__"}
PLAIN = {
    "AsyncIterator": "Iterator[{}]",
    "AsyncGenerator": "Generator[{}]",
    "AbstractAsyncContextManager": "AbstractContextManager[{}]",
    "Awaitable": "{}",
    "Coro": "{}",
}

HEAD = '''"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Self, overload
'''
CALLS = {
    "Awaitable[Handle[R]]": "BlockingHandle[R]",
    "Awaitable[R]": "R",
    "AsyncIterator[R]": "Iterator[R]",
    "AbstractAsyncContextManager[R]": "AbstractContextManager[R]",
}
"""What a function returns, and what it returns after `app.sync(function)`.

None is for plain functions: if two overloads fit a function whose types contain `Any`, mypy chooses neither.
"""

Function = ast.FunctionDef | ast.AsyncFunctionDef


def descendants(cls: type) -> Iterator[type]:
    """Yield the public subclasses that Coterie has, each before its base."""
    subclasses: list[type] = cls.__subclasses__()
    for each in sorted(subclasses, key=lambda each: each.__name__):
        yield from descendants(each)
        if each.__module__.startswith("coterie.") and each.__name__[0] != "_" and each.__name__ not in BASES:
            yield each


HANDLES = list(descendants(Synchronous))
CLASSES = [*HANDLES, App, Cluster, Connection]


@cache
def source_of(module: str) -> ast.Module:
    """Return the syntax tree of a module."""
    return ast.parse(inspect.getsource(import_module(module)))


def origin(module: str, name: str) -> str:
    """Return the module from which `module` has imported `name`, or else `module`."""
    for node in ast.walk(source_of(module)):
        if isinstance(node, ast.ImportFrom) and name in {each.name for each in node.names}:
            return resolve_name("." * node.level + (node.module or ""), module.rpartition(".")[0])
    return module


def package_of(module: str) -> str:
    """Return the core or the extension that a module belongs to."""
    return ".".join(module.split(".")[:2])


def importable(package: str, module: str, name: str) -> str:
    """Return the module from which the stub of `package` may import what `module` calls `name`."""
    owner = package_of(module)
    if owner == package or not module.startswith("coterie."):
        return module
    if owner != CORE:
        return owner
    if name in coterie.__all__:
        return "coterie"
    return module


def class_node(cls: type) -> ast.ClassDef:
    """Return the syntax tree of a class."""
    classes = (each for each in source_of(cls.__module__).body if isinstance(each, ast.ClassDef))
    return next(each for each in classes if each.name == cls.__name__)


def methods(cls: type) -> Iterator[Function]:
    """Yield the methods in the body of a class that users call."""
    left_out = {"sync", *WITHOUT_SYNC.get(cls.__name__, "").split()}
    for node in class_node(cls).body:
        if not isinstance(node, Function) or node.name in left_out:
            continue
        if node.name in SPECIAL or not node.name.startswith("_"):
            yield node


def is_overload(node: Function) -> bool:
    """Return whether it is one of several signatures."""
    return "overload" in map(ast.unparse, node.decorator_list)


class Writer:
    """Turns classes into their blocking forms, and notes the imports that those need."""

    def __init__(self, package: str) -> None:
        self.package = package
        self.imports: set[str] = set()

    def name(self, module: str, name: str) -> str:
        """Return what the stub calls that which `module` calls `name`."""
        value = vars(import_module(module)).get(name)
        if value is None and origin(module, name) == module:  # A builtin, or a type parameter.
            return name
        is_our_class = inspect.isclass(value) and value.__module__.startswith("coterie.")
        source = value.__module__ if is_our_class else origin(module, name)
        source = importable(self.package, source, name)
        is_taken = source.startswith("coterie") and hasattr(collections.abc, name)
        self.imports.add(f"from {source} import {name}" + f" as Coterie{name}" * is_taken)
        return f"Coterie{name}" if is_taken else name

    def text(self, module: str, node: ast.expr, *, blocks: bool = False) -> str:
        """Return an annotation of `module`. With `blocks`, return what `.sync` makes of such a result."""
        match node:
            case ast.Name(name):
                value = vars(import_module(module)).get(name)
                if not (blocks and isinstance(value, type) and value in CLASSES):
                    return self.name(module, name)
                if (owner := package_of(value.__module__)) != self.package:
                    self.imports.add(f"from {FORMS[owner]} import Blocking{value.__name__}")
                return f"Blocking{value.__name__}"
            case ast.Subscript(ast.Name(name), inner) if blocks and name in PLAIN:
                first = inner.elts[0] if isinstance(inner, ast.Tuple) else inner
                return PLAIN[name].format(
                    self.text(module, first, blocks="Async" not in name or "Manager" in name)
                )
            case ast.Subscript(ast.Name("Callable"), ast.Tuple([parameters, result])) if blocks:
                return f"Callable[{self.text(module, parameters)}, {self.text(module, result, blocks=True)}]"
            case ast.Subscript(outer, inner):
                is_list = blocks and ast.unparse(outer) in {"list", "Sequence"}
                return (
                    f"{self.text(module, outer, blocks=blocks)}[{self.text(module, inner, blocks=is_list)}]"
                )
            case ast.BinOp(left, _, right):
                return " | ".join(self.text(module, each, blocks=blocks) for each in (left, right))
            case ast.Tuple(items):
                return ", ".join(self.text(module, each) for each in items)
            case ast.List(items):
                return f"[{self.text(module, ast.Tuple(items))}]"
            case ast.Starred(inner):
                return f"*{self.text(module, inner)}"
            case ast.Attribute(outer, name):
                return f"{self.text(module, outer)}.{name}"
        return ast.unparse(node)

    def method(self, module: str, node: Function) -> Iterator[str]:
        """Yield the lines of the blocking form of a method."""
        decorators = {ast.unparse(each).rpartition("cached_")[2] for each in node.decorator_list}
        yield from (f"@{each}" for each in sorted(decorators & {"overload", "property", "staticmethod"}))
        arguments = ast.parse(f"def _({ast.unparse(node.args)}): ...").body[0].args  # type: ignore[attr-defined]
        for each in ast.walk(arguments):
            if isinstance(each, ast.arg) and each.annotation:
                each.annotation = ast.Name(self.text(module, each.annotation, blocks=each.arg == "self"))
        for defaults in (arguments.defaults, arguments.kw_defaults):
            defaults[:] = [
                each if isinstance(each, ast.Constant | None) else ast.Constant(...) for each in defaults
            ]
        assert node.returns is not None  # noqa: S101 - mypy sees to that
        result = self.text(module, node.returns, blocks=True)
        if "contextmanager" in decorators:
            result = f"AbstractContextManager[{result.partition('[')[2]}"
        name = SPECIAL.get(node.name, node.name) + self.declared(module, node)
        yield f"def {name}({ast.unparse(arguments)}) -> {result}:"
        summary = (ast.get_docstring(node) or "").partition("\n")[0]
        yield f'    """{summary}"""' if summary else "    ..."

    def declared(self, module: str, node: Function | ast.ClassDef) -> str:
        """Return the type parameters of a function or a class in brackets, if it has any."""
        names = [
            f"{each.name}: {self.text(module, each.bound)}"
            if isinstance(each, ast.TypeVar) and each.bound
            else ast.unparse(each)
            for each in node.type_params
        ]
        return f"[{', '.join(names)}]" if names else ""

    def members(self, cls: type) -> Iterator[str]:
        """Yield the lines of the body of a blocking form."""
        for name, annotation in ATTRIBUTES.get(cls.__name__, {}).items():
            result = self.text(cls.__module__, ast.parse(annotation, mode="eval").body, blocks=True)
            yield from ("@property", f"def {name}(self) -> {result}: ...")
        seen: set[str] = set()
        for owner in (each for each in cls.__mro__[:-1] if cls in {App, each} or each.__name__ in BASES):
            found = [each for each in methods(owner) if cls is not App or each.name in OF_APP]
            overloaded = {each.name for each in found if is_overload(each)}
            for node in found:
                is_implementation = node.name in overloaded and not is_overload(node)
                if not is_implementation and node.name not in seen:
                    yield from self.method(owner.__module__, node)
            seen |= {each.name for each in found}
        if cls is App:
            self.name("coterie", "Handle")  # `CALLS` needs this import.
            for given, result in CALLS.items():
                yield "@overload"
                yield f"def __call__[**P, R](self, function: Callable[P, {given}], /) \\"
                yield f"    -> Callable[P, {result}]: ..."
            yield "def __enter__(self) -> None: ..."
            yield "def __exit__(self, *details: object) -> None: ..."

    def form(self, cls: type) -> str:
        """Return the blocking form of a class."""
        parameters = self.declared(cls.__module__, class_node(cls))
        arguments = re.sub(r"\*\*|: \w+", "", parameters)
        bases = (f"Blocking{each.__name__}{arguments}" for each in cls.__bases__ if each in HANDLES)
        base = next(bases, "_Form")
        body = "\n    ".join(self.members(cls)) or "..."
        return f"class Blocking{cls.__name__}{parameters}({base}):\n    {body}"


def stub(package: str, path: Path) -> str:
    """Return what the stub of a package should contain."""
    writer = Writer(package)
    classes = ["class _Form:\n    @property\n    def sync(self) -> Self: ..."]
    classes += (writer.form(cls) for cls in reversed(CLASSES) if package_of(cls.__module__) == package)
    text = "\n".join([HEAD, *sorted(writer.imports), *classes])
    for command in (["check", "--select=I,F401,F811", "--fix-only", "--quiet"], ["format"]):
        ruff = [sys.executable, "-m", "ruff", *command, f"--stdin-filename={path}"]
        text = subprocess.run(ruff, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout
    return text


def stubs() -> dict[Path, str]:
    """Return each stub with what it should contain."""
    paths = {
        package: Path(inspect.getfile(module)).with_suffix(".pyi") for package, module in MODULES.items()
    }
    return {path: stub(package, path) for package, path in paths.items()}
