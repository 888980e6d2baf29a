"""Turns functions into commands: arguments and options from the signature, help from the docstring.

`admin/registry.py` explains how to write such a function. There are three ways to define a command:

- `generate(endpoint)` builds the whole command from a registry entry, and prints the entry's table or
  message.
- `@view(function)` does the same, but the decorated function prints the result.
- `@command(words)` is for commands that only make sense on a terminal, or that combine several queries.
"""

import asyncio
import inspect
import math
import re
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import datetime
from enum import Enum
from pathlib import Path
from types import NoneType, SimpleNamespace
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import click
import msgspec
from click.core import ParameterSource

from coterie._core.cluster.members import members_of
from coterie._core.errors import InvalidArgument, InvalidConfiguration
from coterie._core.kernel.runtime import Runtime
from coterie._core.node import App, NodeConfig
from coterie._core.node.settings import Setting
from coterie._core.ports import mask_url

from ..admin.registry import PROGRESS, TRAIL, Cli, Columns, Endpoint, Parameter, endpoint_of, parameters_of
from ..admin.text import counted
from . import options
from .audit import audited
from .extensions import installed_extensions
from .options import CommandWithExamples, load, no_node, read_json, seconds, with_runtime
from .output import echo, note, pick, print_json, print_rows, suggested, visible

_Decorator = Callable[[Callable[..., None]], object]

File = Annotated[Path, click.Path(dir_okay=False, path_type=Path)]
"""A path that is not a folder."""
Length = Annotated[float, Cli("--time", time=("1s", "24h"))]
"""The duration of a test, as the option `--time`."""
_SECTION = re.compile(r"^(Options|Examples):\n", re.MULTILINE)
_OPTION = re.compile(r"^    (--[\w-]+) ?(\S*): (.+(?:\n {8}.+)*)", re.MULTILINE)
_PROGRESS_S = 5.0
_TYPES: dict[object, click.ParamType[object]] = {
    str: click.STRING,
    int: click.INT,
    float: click.FLOAT,
    datetime: click.DateTime(),
    Path: click.Path(path_type=Path),
}


@dataclass(frozen=True)
class Terminal:
    """The output of a command: text for a human, or JSON if `--json` was given."""

    json: bool

    def report(self, text: str, **facts: object) -> None:
        """Print `facts` as JSON with `--json`. Otherwise print `text`, unless it is empty."""
        if self.json:
            print_json(facts)
        elif text:
            echo(text)


@dataclass(frozen=True)
class CliProgram(Terminal):
    """A `Terminal` together with the loaded application that the command line named as TARGET."""

    target: str
    app: App
    config: NodeConfig
    settings: list[Setting]

    def run[T](
        self, body: Callable[[Runtime], Awaitable[T]], *, empty: Callable[[T], bool] | None = None
    ) -> T:
        """Connect to the engine and return the result of `body`: see `with_runtime`."""
        return with_runtime(self.app, self.config, body, empty=empty)

    def ask[T](self, body: Callable[[Runtime], Awaitable[T]]) -> T:
        """Like `run`, but raise `Unavailable` if no node is running."""

        async def if_any(runtime: Runtime) -> T:
            if not members_of(runtime):
                raise no_node(self.app, self.config)
            return await body(runtime)

        return self.run(if_any)

    def suggest(self, function: object, /, *extra: str, **arguments: object) -> str:
        """Return the command of a query or an action, on the same engine as this one, ready to print."""
        flags = list(extra)
        for setting in self.settings:
            if setting.source.startswith("command line") and not setting.option.secret:
                flags += [setting.option.flag, mask_url(str(setting.value))]
        if self.json:
            flags.append("--json")
        return suggested(endpoint_of(function).command_line("TARGET", arguments, flags))


class Generated(CommandWithExamples):
    """A click command that was generated from a function."""

    def __init__(self, name: str, **settings: Any) -> None:
        super().__init__(name.rpartition(" ")[2], **settings)
        self.words = name
        """The full name of the command after `coterie`, such as `locks release`."""


def command(
    words: str,
    shared: Sequence[_Decorator] = (options.engine_options, options.as_json),
    *,
    acts: bool = False,
) -> Callable[[Callable[..., None]], Generated]:
    """Turn a function into a command, and add the `shared` options.

    If the function's first parameter is a `CliProgram`, the command takes a TARGET and loads it with the
    shared options. Otherwise the first parameter is a `Terminal`, and the function receives the shared
    options as keyword arguments. With `acts`, the command is an operator action and is recorded in the audit
    log.
    """
    return lambda function: _build(words, function, function, shared, acts=acts)


def view[T](
    function: Callable[..., Awaitable[T]], *, empty: Callable[[T], bool] | None = None
) -> Callable[[Callable[[T, SimpleNamespace], None]], Generated]:
    """Generate the command for a query or action, and use the decorated function to print its result.

    The decorated function receives the result, and a namespace with the command's arguments and `target`. It
    is not called with `--json`. For `empty`, see `with_runtime`.
    """
    return lambda show: generate(endpoint_of(function), show, empty)


def generate(
    endpoint: Endpoint,
    show: Callable[[Any, SimpleNamespace], None] | None = None,
    empty: Callable[[Any], bool] | None = None,
) -> Generated:
    """Generate the command for an admin query or action."""

    def run(program: CliProgram, *, yes: bool = False, force: bool = False, **arguments: Any) -> None:
        given = SimpleNamespace(target=program.target, **arguments)
        if endpoint.danger and not force:
            raise InvalidArgument(endpoint.danger.format_map(arguments), hint="if you are sure, add --force")
        arguments |= _announce(program, endpoint, given, yes=yes)
        PROGRESS.set(_progress())
        if endpoint.count:
            given.result = _run_resumable(program, endpoint, arguments)
        else:
            given.result = program.run(lambda runtime: endpoint.function(runtime, **arguments), empty=empty)
        if program.json and callable(endpoint.json):
            print_json(endpoint.json(given))
        elif program.json:
            print_json({endpoint.json: given.result} if endpoint.json else given.result)
        elif show is not None:
            show(given.result, given)
        elif endpoint.table is not None:
            print_result(endpoint.table, given.result)
        else:
            echo(visible(endpoint.report(arguments, given.result)))
        if endpoint.failed(given.result):
            sys.exit(1)

    consent = []
    if endpoint.question:
        consent.append(click.Option(["--yes"], is_flag=True, help="Do not ask for confirmation."))
    if endpoint.danger:
        consent.append(click.Option(["--force"], is_flag=True, help="Proceed despite the risk."))
    return _build(
        endpoint.words,
        endpoint.function,
        run,
        (options.engine_options, options.as_json),
        consent,
        acts=endpoint.acts,
    )


def _announce(
    program: CliProgram, endpoint: Endpoint, given: SimpleNamespace, *, yes: bool
) -> Mapping[str, object]:
    """Ask the action's question, if it has one. Even with --yes, say how many runs it will touch.

    Returns the arguments that keep the action to what the user has confirmed.
    """
    question = endpoint.question
    if question is None or (yes and endpoint.count is None):
        return {}

    async def prepare(runtime: Runtime) -> tuple[str, Mapping[str, object]]:
        pinned = await endpoint.pinned(runtime, given)
        return await question(runtime, SimpleNamespace(**vars(given) | pinned)), pinned

    asked, pinned = program.run(prepare)  # The connection is closed while the user answers the prompt.
    if asked and yes:
        note(asked)
    elif asked:
        confirm(program, asked)
        return pinned
    return {}


def _run_resumable(program: CliProgram, endpoint: Endpoint, arguments: dict[str, object]) -> object:
    """Run an action on many runs. If it stops before the last one, print the command that continues it."""

    async def act(runtime: Runtime) -> object:
        loop = asyncio.get_running_loop()
        acting = asyncio.ensure_future(endpoint.function(runtime, **arguments))
        gets_signals = threading.current_thread() is threading.main_thread()
        if gets_signals:
            loop.add_signal_handler(signal.SIGTERM, acting.cancel)
        try:
            return await acting
        except asyncio.CancelledError as error:  # `fail` prints the notes of other errors.
            for line in getattr(error, "__notes__", ()):
                note(line)
            raise
        finally:
            if gets_signals:
                loop.remove_signal_handler(signal.SIGTERM)

    try:
        return program.run(act)
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    finally:
        trail = TRAIL.get()
        if trail.after:
            rest = {**arguments, **trail.times, "after": trail.after, "expect": 0}
            echo(f"Stopped after changing {counted(trail.count or 0, 'run')}. To continue:", err=True)
            echo(f"  {program.suggest(endpoint.function, '--yes', **rest)}", err=True)


def print_result(table: Columns, result: Any) -> None:
    """Print a result as the table that `table` describes, and name the nodes that did not respond."""
    rows = getattr(result, table.of) if table.of else result
    print_rows((pick(row, table.columns) for row in rows), table.empty)
    if silent := getattr(result, "silent", None):
        echo(visible(f"No response from {', '.join(silent)}."))


def confirm(program: CliProgram, consequence: str) -> None:
    """Ask the user to confirm `consequence`, and abort if they decline.

    Without a terminal, or with `--json`, raise an `InvalidArgument` that states the consequence.
    """
    if program.json or not sys.stdin.isatty():
        raise InvalidArgument(f"this command needs confirmation: {consequence}", hint="add --yes")
    click.confirm(visible(f"{consequence[0].upper()}{consequence[1:]}. Continue?"), abort=True)


def comma_separated(text: str) -> tuple[str, ...]:
    """Split an option value such as `kill,pause` into names. The word `none` is skipped."""
    return tuple(name for name in map(str.strip, text.split(",")) if name not in {"", "none"})


def _progress() -> Callable[[str], None]:
    """Return a function that prints progress messages, but at most one every few seconds."""
    printed_at = time.monotonic()

    def report(text: str) -> None:
        nonlocal printed_at
        if time.monotonic() > printed_at + _PROGRESS_S:
            printed_at = time.monotonic()
            echo(text, err=True)

    return report


def _build(
    words: str,
    declaration: Callable[..., object],
    run: Callable[..., None],
    shared: Sequence[_Decorator],
    extra: Sequence[click.Parameter] = (),
    *,
    acts: bool,
) -> Generated:
    """Return a command that has the parameters and the help of `declaration`, and calls `run`."""
    text, *parts = _SECTION.split(inspect.getdoc(declaration) or "")
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    helps = {flag: (metavar, help_) for flag, metavar, help_ in _OPTION.findall(sections.get("Options", ""))}
    own = [_parameter(each, *helps.get(each.flag, ("", ""))) for each in parameters_of(declaration)]
    own += extra

    shown = [each.name for each in parameters_of(declaration) if each.cli.audited]
    loads = next(iter(get_type_hints(run).values())) is CliProgram

    def callback(*, json_: bool = False, **given: Any) -> None:
        if not loads:
            run(Terminal(json_), **given)
            return
        target = given.pop("target")
        arguments = {str(each.name): given.pop(str(each.name)) for each in own}
        program = CliProgram(json_, target, *load(target, given))
        audit: AbstractContextManager[object] = nullcontext()
        if acts:
            audit = audited(words, program.app.name, arguments, program.config.log_format, shown)
        with audit:
            try:
                run(program, **arguments)
            # `Runtime.block` raises this error if the command's extension is not running.
            except LookupError:
                unused = set(installed_extensions()) - set(program.app._extensions)
                if not any(declaration.__module__ in each.commands for each in unused):
                    raise
                raise InvalidConfiguration(
                    f"`coterie {words}` belongs to an extension that the app does not use"
                ) from None

    examples = options.epilog(*map(str.strip, sections.get("Examples", "").splitlines()))
    params = [click.Argument(["target"]), *own] if loads else own
    if params and params[0].name == "target":
        params[0].type = click.Path(readable=False)  # This makes the shell complete file names.
    for add in reversed(shared):
        add(callback)
    return click.command(words, cls=Generated, params=params, help=text, epilog=examples)(callback)


def _parameter(parameter: Parameter, metavar: str, help_: str) -> click.Parameter:
    """Convert a function parameter into a click argument or option."""
    cli = parameter.cli
    tp, notes = _unwrapped(parameter.type)
    many = get_origin(tp) in {tuple, dict} and not cli.parse
    default = parameter.default if cli.default is None else cli.default
    required = default is msgspec.NODEFAULT
    settings: dict[str, Any] = {"required": required}
    if cli.time:
        least, most = cli.time
        settings["callback"] = lambda _, __, text: None if text is None else seconds(text, least, most)
        metavar = "TIME"
        default = None if default is None else _time_text(default)
    elif cli.parse:
        settings["type"] = cli.parse
        default = ",".join(default) if isinstance(default, tuple) else default
    elif cli.json:
        settings["callback"] = _json
    elif get_origin(tp) is dict:
        settings["callback"] = _pairs
        metavar = "NAME=VALUE"
    elif tp is str and cli.audited and default == "" and not cli.choices:
        settings["callback"] = _not_empty
    elif tp is not bool:
        settings["type"] = click.Choice(cli.choices) if cli.choices else _type(tp, notes, cli.most)
    if not required and not many and default is not None and default is not False:
        settings["default"] = default
    if not parameter.flag:
        name = cli.metavar or "|".join(cli.choices) or parameter.name.rstrip("_").upper()
        if not required:
            name = f"[{name}]"
        if many:
            name += "..."
        return click.Argument(
            [parameter.name], metavar=name, nargs=-1 if many else 1, envvar=cli.variable, **settings
        )
    if tp is bool:
        settings["is_flag"] = True
    return click.Option(
        [
            f"{parameter.flag}/--no-{parameter.flag[2:]}" if default is True else parameter.flag,
            parameter.name,
        ],
        multiple=many,
        metavar=metavar or cli.metavar or None,
        help=" ".join(help_.split()) or cli.help,
        show_default=bool(settings.get("default")),
        **settings,
    )


def _unwrapped(tp: Any) -> tuple[Any, list[object]]:
    """Strip `Annotated` and `| None` from a type. Return the bare type and the `Annotated` metadata."""
    notes: list[object] = []
    while get_origin(tp) in {Annotated, Union}:
        tp, *more = (each for each in get_args(tp) if each is not NoneType)
        notes += more
    return tp, notes


def _type(tp: Any, notes: list[object], most: float | None) -> click.ParamType[object]:
    if get_origin(tp) is tuple:
        tp = get_args(tp)[0]
    if get_origin(tp) is Literal:
        return click.Choice(get_args(tp))
    if issubclass(tp, Enum):
        return _EnumChoice(tp)
    bounds = next((each for each in notes if isinstance(each, msgspec.Meta)), msgspec.Meta())
    least = bounds.gt if bounds.ge is None else bounds.ge
    most = most or bounds.le
    if least is None:
        return next((each for each in notes if isinstance(each, click.ParamType)), _TYPES[tp])
    limited: Callable[..., click.ParamType[object]] = click.IntRange if tp is int else _FloatRange
    return limited(least, None if most == math.inf else most, min_open=bounds.ge is None)


class _FloatRange(click.FloatRange):
    """A `click.FloatRange` that also rejects nan."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail("nan is not a number.", param, ctx)
        return number


class _EnumChoice(click.Choice[Enum]):
    """A choice among the members of an enum, which are written as their values."""

    def normalize_choice(self, choice: object, ctx: click.Context | None) -> str:
        return str(choice.value if isinstance(choice, Enum) else choice)


def _time_text(time_s: float) -> str:
    """Format seconds as an option value, in the largest unit that divides them evenly, such as `15m`."""
    for unit, size_s in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        if time_s % size_s == 0:
            return f"{time_s / size_s:g}{unit}"
    return f"{time_s * 1000:g}ms"


def _json(_: click.Context, parameter: click.Parameter, text: str) -> str:
    hint = """put it in quotes for the shell: '{"most": 5}'. Text takes quotes of its own: '"like this"'"""
    return read_json(text, str(parameter.name).upper(), hint)


def _not_empty(context: click.Context, parameter: click.Parameter, text: str) -> str:
    """Refuse an empty value, as from an unset shell variable, because it would widen a filter."""
    if not text and context.get_parameter_source(str(parameter.name)) is ParameterSource.COMMANDLINE:
        raise click.BadParameter("must not be empty; omit the option to use its default")
    return text


def _pairs(_: click.Context, __: click.Parameter, given: tuple[str, ...]) -> dict[str, str]:
    for text in given:
        if not text.partition("=")[2]:
            raise click.BadParameter(f"{text!r} has no value; write it as NAME=VALUE")
    return dict(text.split("=", 1) for text in given)
