"""The decorators `@query` and `@action`, which declare a console API function and its command.

The first parameter of such a function is the `Runtime`. The other parameters and the result must have JSON
types. Positional parameters become the command's arguments, and keyword-only parameters become its options.
The docstring is the command's help, and ends like this:

    Options:
        --kind KIND: Only locks of this kind.

    Examples:
        coterie locks list shop:app --kind lock

`cli/generator.py` builds the commands. This module knows nothing about terminals.
"""

import functools
import importlib
import inspect
import pkgutil
import shlex
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, TypedDict, Unpack, get_args, get_origin, get_type_hints

import msgspec

from coterie._core.errors import Conflict, InvalidArgument, most_similar
from coterie._core.kernel.runtime import Runtime

from .text import counted

PROGRESS: ContextVar[Callable[[str], None]] = ContextVar("coterie.admin.progress", default=lambda _: None)
"""The callback through which a long action reports progress to its caller."""


@dataclass
class Trail:
    """The progress of a bulk action, which its caller can read even after a failure or an interruption."""

    count: int | None = None
    """How many runs it has changed, for the audit line."""
    after: str = ""
    """The value of `--after` with which the same command continues. Empty if there is no need."""
    times: dict[str, str] = field(default_factory=dict)
    """`since` and `until` as points in time, because `2h` would select other runs by then."""


TRAIL: ContextVar[Trail] = ContextVar("coterie.admin.trail")


@dataclass(frozen=True)
class Cli:
    """`Annotated` metadata for command-line details that a parameter's name and type do not imply."""

    flag: str = ""
    metavar: str = ""
    help: str = ""
    """The help text, for an option that several commands share."""
    variable: str | None = None
    """The environment variable that may supply the value."""
    choices: tuple[str, ...] = ()
    default: int | None = None
    most: float | None = None
    """The maximum on the command line.

    It replaces the type's bound, which protects nodes from the console.
    """
    time: tuple[str, str] | None = None
    """The minimum and maximum of a duration. If set, seconds are written like 30s or 5m."""
    parse: Callable[[str], object] | None = None
    """Converts the command-line string to the value."""
    json: bool = False
    """Whether the string must be JSON. If so, `-` reads it from standard input."""
    audited: bool = False
    """Whether the audit log shows the value. Common names, such as `key` and `id`, are always shown."""
    data: bool = False
    """Whether giving a value reveals the app's stored values or arguments, which only operators may see."""


@dataclass(frozen=True)
class Parameter:
    """An argument or an option of a command."""

    name: str
    type: Any
    default: Any
    """The default value, or `msgspec.NODEFAULT` if the parameter is required."""
    flag: str
    """The option's flag, or an empty string for a positional argument."""
    cli: Cli


def parameters_of(function: Callable[..., object]) -> list[Parameter]:
    """Return the named parameters of a function, except for the first.

    `**options: Unpack[...]` adds an option for each `Annotated` key, whose default is its type's empty value.
    """
    types = get_type_hints(function, include_extras=True)
    found = []
    for each in list(inspect.signature(function).parameters.values())[1:]:
        tp = types[each.name]
        if each.kind is not each.VAR_KEYWORD:
            default = msgspec.NODEFAULT if each.default is each.empty else each.default
            found.append(_parameter(each.name, tp, default, is_option=each.kind is each.KEYWORD_ONLY))
        elif get_origin(tp) is Unpack:
            for name, annotated in get_type_hints(get_args(tp)[0], include_extras=True).items():
                empty = get_args(annotated)[0]()
                found.append(_parameter(name, annotated, empty, is_option=True))
    return found


def _parameter(name: str, tp: Any, default: object, *, is_option: bool) -> Parameter:
    notes = get_args(tp)[1:] if get_origin(tp) is Annotated else ()
    cli = next((note for note in notes if isinstance(note, Cli)), Cli())
    flag = ""
    if is_option:
        flag = cli.flag or "--" + name.rstrip("_").replace("_", "-")
    return Parameter(name, tp, default, flag, cli)


@dataclass(frozen=True)
class Columns:
    """The table in which a command prints a list: the result itself, or its attribute named by `of`."""

    columns: str
    """The names of the row attributes to print, separated by spaces."""
    empty: str
    """The message that is printed instead of the table when there are no rows."""
    of: str = ""


class Preview(msgspec.Struct, frozen=True):
    """The description that an operator reads before confirming an action."""

    title: str
    consequence: str
    command: str
    count: int | None = None
    """See `Endpoint.count`."""
    pinned: dict[str, str | float] = {}
    """See `Endpoint.pinned`."""


Expect = Annotated[
    int,
    msgspec.Meta(ge=0),
    Cli(metavar="N", help="Change nothing if more than this many match.", audited=True),
]


def check_expected(expect: int, found: int, noun: str) -> None:
    """Raise `Conflict` if an action would touch more than was confirmed. 0 means that nothing was."""
    if expect and found > expect:
        raise Conflict(
            f"this was confirmed for {counted(expect, noun)}, but {found:,} match now. Nothing was changed",
            hint="look at them, and confirm again",
        )


@dataclass(frozen=True)
class Endpoint:
    """A query or an action. Its messages are format strings over the function's arguments."""

    function: Callable[..., Awaitable[object]]
    command: str
    """The command, such as `locks list`, with any options needed to match the console's behavior."""
    data: bool = False
    """Whether the result contains the app's stored values or arguments, which only operators may see."""
    title: str = ""
    """The confirmation question that the console asks before an action."""
    consequence: str = ""
    done: str = "{result}"
    """The message that is shown after an action."""
    table: Columns | None = None
    json: str | Callable[[SimpleNamespace], object] = ""
    """How `--json` wraps the result: a key to put it under, or a function that builds the output.

    The function receives the arguments as attributes, along with `result`.
    """
    failed: Callable[[Any], object] = lambda _: False
    """Returns whether a result makes the command exit with 1."""
    question: Callable[[Runtime, SimpleNamespace], Awaitable[str]] | None = None
    """Returns the confirmation prompt for the given arguments, if any. `--yes` skips the prompt."""
    count: Callable[[Runtime, SimpleNamespace], Awaitable[int]] | None = None
    """Returns how many items the action would touch with the given arguments. It then takes `expect`."""
    period: Callable[[Runtime, SimpleNamespace], Awaitable[Mapping[str, str | float]]] | None = None
    """Returns the arguments that keep the action to the items that exist now."""
    danger: str = ""
    """Why the command refuses to run without `--force`."""

    @property
    def acts(self) -> bool:
        """Whether this endpoint is an action rather than a query."""
        return bool(self.title)

    @property
    def words(self) -> str:
        """The command without options."""
        return self.command.partition(" --")[0]

    @functools.cached_property
    def arguments(self) -> type[msgspec.Struct]:
        """A Struct type with a field for each of the function's parameters."""
        fields = [(each.name, each.type, each.default) for each in self._parameters]
        name = self.function.__name__.title().replace("_", "") + "Arguments"
        return msgspec.defstruct(
            name, fields, kw_only=True, forbid_unknown_fields=True, rename=lambda each: each.rstrip("_")
        )

    @property
    def result(self) -> Any:
        """The type that the function returns."""
        return get_type_hints(self.function)["return"]

    def reveals_data(self, arguments: Mapping[str, object]) -> bool:
        """Return whether a call with these arguments, or its preview, needs permission to see app data."""
        return self.data or any(each.cli.data and arguments.get(each.name) for each in self._parameters)

    @functools.cached_property
    def _parameters(self) -> list[Parameter]:
        return parameters_of(self.function)

    async def pinned(self, runtime: Runtime, given: SimpleNamespace) -> dict[str, str | float]:
        """Return the arguments that a confirmation adds, so that the action does no more than it shows."""
        if self.count is None:
            return {}
        period = {} if self.period is None else await self.period(runtime, given)
        return {**period, "expect": await self.count(runtime, SimpleNamespace(**vars(given) | dict(period)))}

    def preview(self, target: str, arguments: Mapping[str, object]) -> Preview:
        """Describe the action, and give the equivalent command line for the application `target`."""
        line = self.command_line(target, arguments, self.command.removeprefix(self.words).split())
        return Preview(_fill(self.title, arguments), _fill(self.consequence, arguments), line)

    def command_line(self, target: str, arguments: Mapping[str, object], flags: Iterable[str] = ()) -> str:
        """Return the command with these arguments and further `flags`, quoted for a shell."""
        options = list(flags)
        positional: list[str] = []
        for each in self._parameters:
            value = arguments.get(each.name, each.default)
            if value == each.default:
                continue
            if not each.flag:
                positional += _words(value)
            elif value is True:
                options.append(each.flag)
            else:
                options += [part for word in _words(value) for part in (each.flag, word)]
        # An untrusted key or id must not be parsed as an option.
        like_option = any(word.startswith("-") for word in positional)
        words = [*options, "--", *positional] if like_option else [*positional, *options]
        return shlex.join(["coterie", *self.words.split(), target, *words])

    def report(self, arguments: Mapping[str, object], result: object) -> str:
        """Return a sentence that says what the action did."""
        return _fill(self.done, {**arguments, "result": result})


def _words(value: object) -> Iterator[str]:
    if isinstance(value, Mapping):
        yield from (f"{name}={each}" for name, each in value.items())
    elif isinstance(value, (tuple, list)):
        yield from map(str, value)
    elif value is not None:
        yield str(value).removesuffix(".0") if isinstance(value, float) else str(value)


def _fill(template: str, values: Mapping[str, object]) -> str:
    shown = dict(values)
    for name, value in values.items():
        if isinstance(value, tuple):
            more = f" and {len(value) - 3:,} more" if len(value) > 3 else ""
            shown[name] = ", ".join(map(str, value[:3])) + more or "all that match"
    return template.format_map(shown)


_ENDPOINT = "__coterie_endpoint__"


def _register[F: Callable[..., Awaitable[object]]](**fields: Any) -> Callable[[F], F]:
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
    return endpoints_in((*own, "coterie._ops.doctor.doctor", *modules))


class _Printing(TypedDict, total=False):
    table: Columns
    json: str | Callable[[SimpleNamespace], object]
    failed: Callable[[Any], object]


def query[F: Callable[..., Awaitable[object]]](
    command: str, *, data: bool = False, **printing: Unpack[_Printing]
) -> Callable[[F], F]:
    """Declare a read-only admin function. `Endpoint` explains the parameters."""
    return _register(command=command, data=data, **printing)


def action[F: Callable[..., Awaitable[object]]](
    command: str,
    *,
    title: str,
    consequence: str,
    done: str = "{result}",
    question: Callable[[Runtime, SimpleNamespace], Awaitable[str]] | None = None,
    count: Callable[[Runtime, SimpleNamespace], Awaitable[int]] | None = None,
    period: Callable[[Runtime, SimpleNamespace], Awaitable[Mapping[str, str | float]]] | None = None,
    danger: str = "",
    **printing: Unpack[_Printing],
) -> Callable[[F], F]:
    """Declare an admin function that makes changes. `Endpoint` explains the parameters."""
    texts = {"title": title, "consequence": consequence, "done": done, "danger": danger}
    return _register(command=command, question=question, count=count, period=period, **texts, **printing)


def find_declared[T](kind: str, name: str, known: Mapping[str, T]) -> T:
    """Return the declaration called `name`, or raise `InvalidArgument` suggesting a similar name."""
    if name not in known:
        near = most_similar(name[:200], known)
        hint = f"did you mean {near}?" if near else f"declared: {', '.join(sorted(known)) or 'none'}"
        raise InvalidArgument(f"the app declares no {kind} {name!r}", hint=hint)
    return known[name]
