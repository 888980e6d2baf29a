"""`@query` and `@action`: each declares a function of the console's API, and its command.

The first parameter of such a function is the `Runtime`. The others must have JSON types, as must the result.
Positional parameters are the arguments of its command, and keyword-only ones are the options. The docstring
is the command's help, and ends like this:

    Options:
        --kind KIND: Only locks of this kind.

    Examples:
        coterie locks list shop:app --kind lock

`cli/generator.py` makes the commands. Nothing here knows what a terminal is.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import pkgutil
import shlex
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, TypedDict, TypeVar, Unpack, get_args, get_origin, get_type_hints

import msgspec

from ...errors import InvalidArgument, most_similar
from ...kernel import Runtime

__all__ = [
    "PROGRESS",
    "Cli",
    "Columns",
    "Endpoint",
    "Parameter",
    "Preview",
    "action",
    "endpoint_of",
    "endpoints",
    "endpoints_in",
    "find_declared",
    "parameters_of",
    "query",
]

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Awaitable[Any]])


PROGRESS: ContextVar[Callable[[str], None]] = ContextVar("coterie.admin.progress", default=lambda _: None)
"""How a long action tells whoever waits for it how far it is."""


@dataclass(frozen=True)
class Cli:
    """In `Annotated`: what the name and the type of a parameter do not say about it on the command line."""

    flag: str = ""
    metavar: str = ""
    help: str = ""
    """For an option that several commands share."""
    variable: str | None = None
    """The environment variable that may give it."""
    choices: tuple[str, ...] = ()
    default: int | None = None
    most: float | None = None
    """Replaces the upper bound of the type, which protects a node from the console."""
    time: tuple[str, str] | None = None
    """Seconds are written as 30s or 5m. These are the least and the most."""
    parse: Callable[[str], object] | None = None
    """Makes the value of its text."""
    json: bool = False
    """The text must be JSON, and `-` stands for standard input."""
    audited: bool = False
    """Whether the audit log shows its value. It does so anyway for usual names, such as `key` and `id`."""


@dataclass(frozen=True)
class Parameter:
    """An argument or an option of a command."""

    name: str
    type: Any
    default: Any
    """`msgspec.NODEFAULT` if it must be given."""
    flag: str
    """Empty for an argument."""
    cli: Cli


def parameters_of(function: Callable[..., object]) -> list[Parameter]:
    """Return the named parameters of a function, except for the first."""
    types, found = get_type_hints(function, include_extras=True), []
    for each in list(inspect.signature(function).parameters.values())[1:]:
        if each.kind is each.VAR_KEYWORD:
            continue
        tp = types[each.name]
        notes = get_args(tp)[1:] if get_origin(tp) is Annotated else ()
        cli = next((note for note in notes if isinstance(note, Cli)), Cli())
        flag = cli.flag or "--" + each.name.rstrip("_").replace("_", "-")
        default = msgspec.NODEFAULT if each.default is each.empty else each.default
        found.append(Parameter(each.name, tp, default, flag if each.kind is each.KEYWORD_ONLY else "", cli))
    return found


@dataclass(frozen=True)
class Columns:
    """How a command prints a result that is a list, or has one as its attribute `of`."""

    columns: str
    """The attributes of a row, with spaces between them."""
    empty: str
    """What is said instead when there are no rows."""
    of: str = ""


class Preview(msgspec.Struct, frozen=True):
    """What a person reads before confirming an action."""

    title: str
    consequence: str
    command: str


@dataclass(frozen=True)
class Endpoint:
    """A query or an action. The texts are format strings over its arguments."""

    function: Callable[..., Awaitable[Any]]
    command: str
    """Its words, such as `locks list`, and any option that it needs to do the same as the console."""
    data: bool = False
    """Whether the result holds stored values or arguments of the app. Only operators see those."""
    data_if: str = ""
    """The parameter that asks for such data, if the result has none without it."""
    title: str = ""
    """What the console asks before an action."""
    consequence: str = ""
    done: str = "{result}"
    """The sentence after an action."""
    table: Columns | None = None
    json: str | Callable[[SimpleNamespace], object] = ""
    """What `--json` prints instead of the result: a key to put it under, or a function of the arguments.

    The function also finds `result` among them.
    """
    failed: Callable[[Any], object] = lambda _: False
    """Whether a result makes the command exit with 1."""
    question: Callable[[Runtime, SimpleNamespace], Awaitable[str]] | None = None
    """Returns what a person must agree to, if anything, given the arguments. `--yes` agrees beforehand."""
    danger: str = ""
    """Why the command refuses without `--force`."""

    @property
    def acts(self) -> bool:
        """Whether it is an action."""
        return bool(self.title)

    @property
    def words(self) -> str:
        """The command without options."""
        return self.command.partition(" --")[0]

    @functools.cached_property
    def arguments(self) -> type[msgspec.Struct]:
        """The type that has a field for each parameter."""
        fields = [(each.name, each.type, each.default) for each in parameters_of(self.function)]
        name = self.function.__name__.title().replace("_", "") + "Arguments"
        return msgspec.defstruct(
            name, fields, kw_only=True, forbid_unknown_fields=True, rename=lambda each: each.rstrip("_")
        )

    @property
    def result(self) -> Any:
        """The type that the function returns."""
        return get_type_hints(self.function)["return"]

    def preview(self, target: str, arguments: Mapping[str, Any]) -> Preview:
        """Describe the action, and give the command that does the same to the program `target`."""
        options, positional = self.command.removeprefix(self.words).split(), list[str]()
        for each in parameters_of(self.function):
            if (value := arguments[each.name]) == each.default:
                continue
            if not each.flag:
                positional += _words(value)
            elif value is True:
                options.append(each.flag)
            else:
                options += [part for word in _words(value) for part in (each.flag, word)]
        # A key or an id that a stranger chose must not turn into an option.
        like_option = any(word.startswith("-") for word in positional)
        words = [*options, "--", *positional] if like_option else [*positional, *options]
        line = shlex.join(["coterie", *self.words.split(), target, *words])
        return Preview(_fill(self.title, arguments), _fill(self.consequence, arguments), line)

    def report(self, arguments: Mapping[str, Any], result: object) -> str:
        """Return a sentence that says what the action did."""
        return _fill(self.done, {**arguments, "result": result})


def _words(value: object) -> Iterator[str]:
    if isinstance(value, Mapping):
        yield from (f"{name}={each}" for name, each in value.items())
    elif isinstance(value, tuple | list):
        yield from map(str, value)
    elif value is not None:
        yield str(value).removesuffix(".0") if isinstance(value, float) else str(value)


def _fill(template: str, values: Mapping[str, Any]) -> str:
    shown = dict(values)
    for name, value in values.items():
        if isinstance(value, tuple):
            more = f" and {len(value) - 3:,} more" if len(value) > 3 else ""
            shown[name] = ", ".join(map(str, value[:3])) + more or "all that match"
    return template.format_map(shown)


_ENDPOINT = "__coterie_endpoint__"


def _register(**fields: Any) -> Callable[[F], F]:
    def register(function: F) -> F:
        setattr(function, _ENDPOINT, Endpoint(function, **fields))
        return function

    return register


def endpoint_of(function: object) -> Endpoint:
    """Return the query or action that `function` was declared as."""
    endpoint: Endpoint = getattr(function, _ENDPOINT)
    return endpoint


def endpoints_in(modules: Iterable[str]) -> dict[str, Endpoint]:
    """Import `modules`, and return their queries and actions by the name of the function."""
    found: dict[str, Endpoint] = {}
    for module in map(importlib.import_module, modules):
        for each in vars(module).values():
            is_own = (
                inspect.isfunction(each) and hasattr(each, _ENDPOINT) and each.__module__ == module.__name__
            )
            if is_own and found.setdefault(each.__name__, endpoint_of(each)).function is not each:
                raise TypeError(f"two queries or actions are called {each.__name__}")
    return dict(sorted(found.items()))


@functools.cache
def endpoints(modules: tuple[str, ...] = ()) -> Mapping[str, Endpoint]:
    """Return the queries and actions of the core, with those in the `modules` of extensions."""
    own = (f"{__package__}.{each.name}" for each in pkgutil.iter_modules([str(Path(__file__).parent)]))
    return endpoints_in((*own, *modules))


class _Printing(TypedDict, total=False):
    table: Columns
    json: str | Callable[[SimpleNamespace], object]
    failed: Callable[[Any], object]


def query(
    command: str, *, data: bool = False, data_if: str = "", **printing: Unpack[_Printing]
) -> Callable[[F], F]:
    """Declare a function that changes nothing. `Endpoint` explains the parameters."""
    return _register(command=command, data=data, data_if=data_if, **printing)


def action(
    command: str,
    *,
    title: str,
    consequence: str,
    done: str = "{result}",
    question: Callable[[Runtime, SimpleNamespace], Awaitable[str]] | None = None,
    danger: str = "",
    **printing: Unpack[_Printing],
) -> Callable[[F], F]:
    """Declare a function that changes something. `Endpoint` explains the parameters."""
    texts = {"title": title, "consequence": consequence, "done": done, "danger": danger}
    return _register(command=command, question=question, **texts, **printing)


def find_declared(kind: str, name: str, known: Mapping[str, T]) -> T:
    """Return what the app declares as `name`, or raise `InvalidArgument` that suggests a similar name."""
    if name not in known:
        near = most_similar(name[:200], known)
        hint = f"did you mean {near}?" if near else f"there are: {', '.join(sorted(known)) or 'none'}"
        raise InvalidArgument(f"the app declares no {kind} {name!r}", hint=hint)
    return known[name]
