"""The `coterie check-history` command, which checks a history recorded from any system."""

import json
import sys

import click
lazy from rich.text import Text

from coterie._ops.cli.options import CommandWithExamples, as_json, epilog
from coterie._ops.cli.output import console, print_json, print_table
from coterie.errors import InvalidArgument

lazy from ..history import MODELS, History, Interval, Verdict, check, decode_history, read_history
lazy from ..history.operations import show

__all__ = ["command"]

_EXIT = {"ok": 0, "violated": 1, "inconclusive": 3}
_COLOUR = {"ok": "green", "violated": "red", "inconclusive": "yellow"}


def _list_models(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted and not ctx.resilient_parsing:
        rows = [(model.name, model.summary, _options(model.options)) for model in MODELS.values()]
        print_table(("model", "promises", "options and their defaults"), rows)
        ctx.exit()


def _options(options: dict[str, object]) -> str:
    return " ".join(f"{name}={json.dumps(value)}" for name, value in options.items())


@click.command(
    "check-history",
    cls=CommandWithExamples,
    epilog=epilog(
        "coterie check-history history.jsonl --model register",
        "coterie check-history history.jsonl --model append -o isolation=serializable",
        "coterie check-history --list-models",
    ),
)
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@click.option(
    "--model",
    required=True,
    type=click.Choice(list(MODELS)),
    metavar="MODEL",
    help=f"The model that the history must satisfy: {', '.join(MODELS)}.",
)
@click.option(
    "-o",
    "--option",
    "pairs",
    multiple=True,
    metavar="NAME=VALUE",
    help="An option of the model; the value is JSON or a word. Repeatable.",
)
@click.option(
    "--list-models",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_list_models,
    help="Show the models.",
)
@as_json
def command(file: str, model: str, pairs: tuple[str, ...], json_: bool) -> None:
    """Check the recorded history in FILE, or - for standard input, against a MODEL.

    FILE holds JSON lines shaped like Jepsen's operations: process, type (invoke, ok, fail, info), f, key,
    value, time. Exits with 0 if the history satisfies the model, 1 if it violates the model, 3 if the check
    is inconclusive, and 2 if FILE is not a valid history for the model.
    """
    options = dict(_parse_option(pair) for pair in pairs)
    history = decode_history(sys.stdin.buffer.read(), source="-") if file == "-" else read_history(file)
    verdict = check(history, model, **options)
    if json_:
        print_json(verdict.to_json(history))
    else:
        _print(verdict, history, file)
    sys.exit(_EXIT[verdict.status])


def _parse_option(text: str) -> tuple[str, object]:
    name, equals, value = text.partition("=")
    if not equals:
        raise InvalidArgument(f"the option {text!r} has no value", hint="write it as NAME=VALUE")
    try:
        return name.replace("-", "_"), json.loads(value)
    except json.JSONDecodeError:
        return name.replace("-", "_"), value


def _print(verdict: Verdict, history: History, file: str) -> None:
    what = f"{file}: {verdict.checked:,} operations, model {verdict.model}"
    status = f"{verdict.status} ({verdict.anomaly})" if verdict.anomaly else verdict.status
    console().print(
        Text.assemble((status, f"bold {_COLOUR[verdict.status]}"), " ", (what, "dim")), soft_wrap=True
    )
    if verdict.sentence:
        console().print(Text(verdict.sentence[:1].upper() + verdict.sentence[1:] + "."), soft_wrap=True)
    if verdict.witness:
        columns = ("lines", "process", "f", "key", "argument", "result", "from ms", "to ms")
        print_table(columns, [_row(op, history) for op in verdict.witness])


def _row(op: Interval, history: History) -> tuple[str, ...]:
    unknown = op.outcome == "unknown"
    return (
        f"{history.line(op.start)}-{'?' if unknown else history.line(op.end)}",
        str(op.process),
        op.f,
        "" if op.key is None else show(op.key),
        "" if op.argument is None else show(op.argument),
        op.outcome if op.outcome != "ok" else show(op.result),
        f"{op.start_ns / 1e6:.3f}",
        "?" if op.end_ns is None else f"{op.end_ns / 1e6:.3f}",
    )
