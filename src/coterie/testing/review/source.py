"""Parses a function of the application, and resolves its expressions to the live objects that they name.

No application code runs for this, not even a property. An expression that cannot be resolved gives None.
"""

import ast
import builtins
import inspect
import linecache
import sys
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from types import ClassMethodDescriptorType, FunctionType, MethodType, ModuleType

from coterie._core.maps import Transaction, Transactional
from coterie._core.system import imports
from coterie.errors import CoterieError

_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_COTERIE_VALUE = Transaction
"""A placeholder for any value that Coterie passes to the program, such as a transaction or a run's handle."""
_EVALUATED = ("client", "Policy", "Retry")
"""The Coterie callables that the review really calls to get their result, if all arguments are known."""
_CONTAINERS = (dict, list, set, defaultdict, deque)


class Code:
    """A function's source. `given` has the values of its parameters, as far as they are known."""

    def __init__(
        self, node: _Function, file: str, outer: Code | FunctionType, given: Sequence[object] = ()
    ) -> None:
        self.node: _Function = node
        self.file: str = file
        self._outer = outer
        self._given = given
        self.module: str = outer.module if isinstance(outer, Code) else outer.__module__
        self.nodes: dict[ast.AST, tuple[ast.AST, ...]] = dict(_walk(node, ()))
        """The function's AST nodes, each with its ancestors, innermost first. Nested bodies are left out."""
        self.globals: set[str] = set()
        self._keywords: Mapping[str | None, object] = {}
        self._pending: set[str] = set()
        self._bound: dict[str, list[ast.AST]] = defaultdict(list)
        for each in self.nodes:
            match each:
                case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name) | ast.alias(asname=str(name)):
                    self._bound[name].append(each)
                case ast.Global(names=names):
                    self.globals.update(names)
                case _:
                    named = getattr(each, "name", None)
                    if isinstance(named, str):
                        self._bound[named.partition(".")[0]].append(each)

    def called(self, call: ast.Call, caller: Code) -> Code:
        """Return a copy of this function whose parameters are bound to the arguments of `call`."""
        is_spread = any(isinstance(each, ast.Starred) for each in call.args)
        given = list(self._given)
        if not is_spread:
            given.extend(map(caller.value_of, call.args))
        code = Code(self.node, self.file, self._outer, given)
        code._keywords = {each.arg: caller.value_of(each.value) for each in call.keywords}
        return code

    def value_of(self, node: ast.AST | None) -> object:
        """Resolve an expression to a live object, or None. A container literal gives a list of Nones."""
        match node:
            case ast.Constant(value=value):
                return value
            case ast.Name(id=name) if name not in self._pending:
                self._pending.add(name)
                found = self._named(name)
                self._pending.remove(name)
                return _unless_proxy(found)
            case ast.Attribute(value=owner, attr=name):
                return _unless_proxy(_attribute(self.value_of(owner), name))
            case ast.Await(value=inner) | ast.NamedExpr(value=inner):
                return self.value_of(inner)
            case ast.Call():
                return self._result_of(node)
            case ast.Lambda() | ast.FunctionDef() | ast.AsyncFunctionDef():
                return Code(node, self.file, self)
            case ast.List(elts=items) | ast.Tuple(elts=items) | ast.Set(elts=items) | ast.Dict(values=items):
                return [None for each in items if not isinstance(each, ast.Starred)]
        return None

    def assigned(self, target: ast.AST) -> ast.expr | None:
        """Return the right side of the simple assignment that has this target."""
        parent = self.nodes[target][0]
        if isinstance(parent, (ast.Assign, ast.AnnAssign, ast.NamedExpr)):
            return parent.value
        return None

    def only_value(self, name: str) -> ast.expr | None:
        """Return what is assigned to a local variable, if that happens in one place."""
        if len(self._bound.get(name, ())) == 1:
            return self.assigned(self._bound[name][0])
        return None

    def is_local(self, name: str) -> bool:
        """Return whether `name` is a local variable of this function, or of an enclosing parsed function."""
        is_outer = isinstance(self._outer, Code) and self._outer.is_local(name)
        return name not in self.globals and (name in self._bound or is_outer)

    def _named(self, name: str) -> object:
        if name in self._bound and name not in self.globals:
            if len(self._bound[name]) == 1:
                return self._local(*self._bound[name])
            return None
        outer = self._outer
        if isinstance(outer, Code):
            return outer.value_of(ast.Name(name))
        if name in outer.__code__.co_freevars:
            with suppress(ValueError):  # The cell is empty.
                return (outer.__closure__ or ())[outer.__code__.co_freevars.index(name)].cell_contents
            return None
        return outer.__globals__.get(name, vars(builtins).get(name))

    def _local(self, node: ast.AST) -> object:
        match node, self.nodes[node][0]:
            case ast.arg(arg=name), _:
                positional = (each.arg for each in (*self.node.args.posonlyargs, *self.node.args.args))
                return dict(zip(positional, self._given, strict=False)).get(name, self._keywords.get(name))
            case ast.alias(name=name, asname=alias), ast.Import():
                return sys.modules.get(name if alias else name.partition(".")[0])
            case ast.alias(name=name), ast.ImportFrom(module=module, level=level):
                package = str(getattr(sys.modules.get(self.module), "__package__", ""))
                parts = (package.rsplit(".", level - 1)[0] if level else "", module)
                return _attribute(sys.modules.get(".".join(filter(None, parts))), name)
            case ast.Name(), _:
                return self.value_of(self.assigned(node))
        return self.value_of(node)

    def _result_of(self, call: ast.Call) -> object:
        maker = self.value_of(call.func)
        if any(maker is each for each in _CONTAINERS):
            return []
        if maker is partial and call.args:
            function = self.value_of(call.args[0])
            if callable(function):
                return partial(function, *map(self.value_of, call.args[1:]))
        if isinstance(maker, MethodType) and maker.__name__ == "for_key":
            return maker.__self__
        if callable(maker) and is_ours(maker, *_EVALUATED):
            given = [*call.args, *(each.value for each in call.keywords)]
            if all(isinstance(each, ast.Constant) or self.value_of(each) is not None for each in given):
                keywords = {str(each.arg): self.value_of(each.value) for each in call.keywords}
                with suppress(CoterieError, TypeError):
                    return maker(*map(self.value_of, call.args), **keywords)
            return None
        return _COTERIE_VALUE if library_of(maker) == "coterie" else None


class SelfPlaceholder:
    """Stands for `self` in the methods of a class."""

    def __init__(self, cls: type) -> None:
        self.cls = cls
        self._assigned: dict[str, list[object]] = {}

    def attribute(self, name: str) -> object:
        """Return a method, an attribute of the class, or what the only assignment to `self.name` gives."""
        values = self.assigned(name)
        if values:
            return values[0] if len(values) == 1 else None
        found = _attribute(self.cls, name)
        is_method = isinstance(inspect.getattr_static(self.cls, name, None), FunctionType)
        return MethodType(found, self) if is_method and callable(found) else found

    def assigned(self, name: str) -> list[object]:
        """Return the values of all assignments to `self.name`."""
        if name not in self._assigned:
            self._assigned[name] = []  # An assignment may mention the attribute itself.
            values: list[object] = []
            for base in self.cls.__mro__:
                for function in filter(inspect.isfunction, vars(base).values()):
                    values.extend(self._assigned_in(function, name))
            self._assigned[name] = values
        return self._assigned[name]

    def _assigned_in(self, method: FunctionType, name: str) -> Iterator[object]:
        code = code_of(MethodType(method, self))
        if code is None:
            return
        for node in code.nodes:
            match node:
                case ast.Attribute(value=owner, attr=attribute, ctx=ast.Store()):
                    if attribute == name and code.value_of(owner) is self:
                        yield code.value_of(code.assigned(node))


def code_of(value: object, *given: object) -> Code | None:
    """Return the source of a function behind its decorators, unless it has none or is Coterie's."""
    if isinstance(value, Code):
        return value
    if isinstance(value, partial):
        return code_of(value.func, *value.args)
    if isinstance(value, Transactional):
        return code_of(value.function, _COTERIE_VALUE)
    if value is None or library_of(value) == "coterie":
        return None
    if isinstance(value, MethodType):
        return code_of(value.__func__, value.__self__, *given)
    wrapped = _attribute(value, "__wrapped__")
    if wrapped is not None:
        return code_of(wrapped, *given)
    if not isinstance(value, FunctionType):
        return None
    file = value.__code__.co_filename
    line = value.__code__.co_firstlineno
    name = value.__code__.co_name
    found = _functions(tree_of(file)).get((line, name), [])
    return Code(found[0], file, value, given) if len(found) == 1 else None


def function_of(value: object) -> object:
    """Return the function of a bound method. Anything else stays as it is."""
    return value.__func__ if isinstance(value, MethodType) else value


def library_of(value: object) -> str:
    """Return the package that a function, a class or an object comes from."""
    if isinstance(value, Code):
        return value.module.partition(".")[0]
    if isinstance(value, partial):
        return library_of(value.func)
    owner = getattr(value, "__self__", None) if inspect.isroutine(value) else None
    value = function_of(value) if owner is None or isinstance(owner, (SelfPlaceholder, ModuleType)) else owner
    named = value if inspect.isroutine(value) or isinstance(value, type) else type(value)
    return str(getattr(named, "__module__", "")).partition(".")[0]


def is_ours(value: object, *names: str) -> bool:
    """Return whether `value` is a function or a class of Coterie with one of these qualified names.

    This recognises the names of an extension without importing it.
    """
    is_named = isinstance(value, (FunctionType, MethodType, type))
    return is_named and library_of(value) == "coterie" and getattr(value, "__qualname__", "") in names


def is_installed(module: str) -> bool:
    """Return whether a module is part of Python or of a library, and not of the program."""
    file = str(_attribute(sys.modules.get(module), "__file__"))
    is_known = module.partition(".")[0] in {*sys.stdlib_module_names, "coterie"}
    return is_known or imports.is_installed(file)


def names_in(node: ast.AST, context: type[ast.expr_context] = ast.Load) -> set[str]:
    """Return the variables that a piece of source reads, or with `ast.Store` those that it assigns."""
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name) and type(each.ctx) is context}


def tree_of(file: str) -> ast.Module:
    """Return the syntax tree of a file, the same one each time. It is empty if the file holds no Python."""
    return _parsed(file, "".join(linecache.getlines(file)))


@cache
def _parsed(file: str, text: str) -> ast.Module:
    with suppress(SyntaxError, ValueError):
        return ast.parse(text, file)
    return ast.parse("")


@cache
def _functions(tree: ast.Module) -> dict[tuple[int, str], list[_Function]]:
    """Return the functions of a file by their first line and name, as their code objects have them."""
    found: dict[tuple[int, str], list[_Function]] = defaultdict(list)
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda):
            found[node.lineno, "<lambda>"].append(node)
        elif isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            found[min(each.lineno for each in (node, *node.decorator_list)), node.name].append(node)
    return found


def _walk(node: ast.AST, around: tuple[ast.AST, ...]) -> Iterator[tuple[ast.AST, tuple[ast.AST, ...]]]:
    for child in ast.iter_child_nodes(node):
        if child not in getattr(node, "decorator_list", ()):
            yield child, (node, *around)
            if not isinstance(child, (_Function, ast.ClassDef)):
                yield from _walk(child, (node, *around))


def _attribute(owner: object, name: str) -> object:
    if isinstance(owner, SelfPlaceholder):
        return owner.attribute(name)
    if owner is None or owner is _COTERIE_VALUE or (name == "sync" and library_of(owner) == "coterie"):
        return owner
    found = inspect.getattr_static(owner, name, None)
    if issubclass(type(found), (FunctionType, classmethod, staticmethod, ClassMethodDescriptorType)):
        return getattr(owner, name)
    if inspect.ismethoddescriptor(_unless_proxy(found)) and not isinstance(found, partial):
        if library_of(type(found)) == "builtins":
            return getattr(owner, name)
        return None
    return None if inspect.isdatadescriptor(_unless_proxy(found)) else found


def _unless_proxy(value: object) -> object:
    """Return None for a lazy object, such as Django's settings. Even `isinstance` would run its code."""
    if any("__class__" in vars(each) for each in type(value).__mro__[:-1]):
        return None
    return value
