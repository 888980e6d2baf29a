"""`@query` and `@action`: the functions that the gateway serves to the console, each with its command.

The first parameter of such a function is the `Runtime`. The others must have JSON types, as must the result.
Positional parameters are the arguments of its command, and keyword-only ones are the options.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import pkgutil
import shlex
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar, get_type_hints

import msgspec

from ...errors import InvalidArgument, most_similar

__all__ = ["Endpoint", "Preview", "action", "endpoints", "find", "query"]

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Awaitable[Any]])


class Preview(msgspec.Struct, frozen=True):
    """What a person reads before confirming an action."""

    title: str
    consequence: str
    command: str


@dataclass(frozen=True)
class Endpoint:
    """A query or an action. `query` and `action` explain the fields."""

    function: Callable[..., Awaitable[Any]]
    command: str
    data: bool = False
    title: str = ""
    consequence: str = ""
    done: str = ""
    flags: Mapping[str, str] = field(default_factory=dict)

    @property
    def acts(self) -> bool:
        """Whether it is an action."""
        return bool(self.title)

    @functools.cached_property
    def arguments(self) -> type[msgspec.Struct]:
        """The type that has a field for each parameter."""
        types = get_type_hints(self.function, include_extras=True)
        fields = [
            (each.name, types[each.name], msgspec.NODEFAULT if each.default is each.empty else each.default)
            for each in self._parameters()
        ]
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
        command, dashes, fixed = self.command.partition(" --")
        options, positional = (dashes + fixed).split(), list[str]()
        for each in self._parameters():
            value = arguments[each.name]
            flag = self.flags.get(each.name, "--" + each.name.rstrip("_").replace("_", "-"))
            if each.kind is not each.KEYWORD_ONLY:
                positional += () if value == each.default else _words(value)
            elif value != each.default:
                options += [flag] if value is True else [w for word in _words(value) for w in (flag, word)]
        # A key or an id that a stranger chose must not turn into an option.
        like_option = any(word.startswith("-") for word in positional)
        words = [*options, "--", *positional] if like_option else [*positional, *options]
        line = shlex.join(["coterie", *command.split(), target, *words])
        return Preview(_fill(self.title, arguments), _fill(self.consequence, arguments), line)

    def report(self, arguments: Mapping[str, Any], result: object) -> str:
        """Return a sentence that says what the action did."""
        return _fill(self.done, {**arguments, "result": result})

    def _parameters(self) -> list[inspect.Parameter]:
        return list(inspect.signature(self.function).parameters.values())[1:]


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


_ENDPOINTS: dict[str, Endpoint] = {}


def _register(**fields: Any) -> Callable[[F], F]:
    def register(function: F) -> F:
        if function.__name__ in _ENDPOINTS:
            raise TypeError(f"two queries or actions are called {function.__name__}")
        _ENDPOINTS[function.__name__] = Endpoint(function, **fields)
        return function

    return register


def query(command: str, *, data: bool = False) -> Callable[[F], F]:
    """Declare a function that changes nothing. `command` prints the same: `"locks list"`.

    Set `data` if the result holds stored values, events, or arguments of the app. Only operators see those.
    """
    return _register(command=command, data=data)


def action(
    command: str, *, title: str, consequence: str, done: str = "{result}", **flags: str
) -> Callable[[F], F]:
    """Declare a function that changes something. `command` does the same: `"locks release --force"`.

    The three texts are format strings over the arguments; `done` also has `result`. `flags` names the options
    that are not called like their parameter: `for_s="--for"`.
    """
    return _register(command=command, title=title, consequence=consequence, done=done, flags=flags)


@functools.cache
def endpoints() -> Mapping[str, Endpoint]:
    """Import all areas, and return their queries and actions by the name of the function."""
    for module in pkgutil.iter_modules([str(Path(__file__).parent)]):
        importlib.import_module(f".{module.name}", __package__)
    return dict(sorted(_ENDPOINTS.items()))


def find(kind: str, name: str, known: Mapping[str, T]) -> T:
    """Return what the app declares as `name`, or raise `InvalidArgument` that suggests a similar name."""
    if name not in known:
        near = most_similar(name[:200], known)
        hint = f"did you mean {near}?" if near else f"there are: {', '.join(sorted(known)) or 'none'}"
        raise InvalidArgument(f"the app declares no {kind} {name!r}", hint=hint)
    return known[name]
