"""`coterie topics dead-letters`: show, replay and drop events that groups have given up."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import AsyncIterator, Collection
from datetime import UTC, datetime
from typing import Any

import click

from ..errors import InvalidArgument, NotFound, Unavailable
from ..runtime import Runtime
from ..topics import Topic
from ..topics.dead_letters import DeadLetter, DeadLetters
from ..topics.external import ExternalLog
from .options import Command, F, Group, as_json, engine_options, epilog, load, target
from .output import echo, json_line, moment, print_json, print_table, visible
from .topic_options import counted, find, plain_value, topic_name, with_runtime

__all__ = ["command"]

_CELL = 60
_all = click.option("--all", "all_", is_flag=True, help="All open letters, or all of --group.")


@click.group("dead-letters", cls=Group)
def command() -> None:
    """Show, replay or drop the events that groups have given up."""


def _choosing(function: F) -> F:
    """Add what all three commands take."""
    ids = click.argument("ids", nargs=-1, metavar="[ID]...")
    group = click.option("--group", default="", help="Only the letters of this group.")
    return target(topic_name(ids(group(engine_options(as_json(function))))))


async def _chosen(letters: DeadLetters, ids: Collection[str], group: str) -> AsyncIterator[DeadLetter]:
    """Yield the open letters that a command names. An unknown id is an error before the first."""
    named = []
    async for letter in letters.open():
        if group in {"", letter.group}:
            if not ids:
                yield letter
            elif letter.id in ids:
                named.append(letter)
    if missing := set(ids) - {letter.id for letter in named}:
        hint = "`coterie topics dead-letters show` lists the open ones"
        raise NotFound(f"there is no open dead letter {min(missing)!r}", hint=hint)
    for letter in named:
        yield letter


@command.command(
    cls=Command,
    epilog=epilog(
        "coterie topics dead-letters show shop:app orders",
        "coterie topics dead-letters show shop:app orders 3:17     # the whole event, and the traceback",
    ),
)
@_choosing
@click.option("--limit", type=click.IntRange(1), default=100, show_default=True, help="How many to show.")
def show(
    target: str, name: str, ids: tuple[str, ...], group: str, limit: int, json_: bool, **options: Any
) -> None:
    """List the open dead letters of TOPIC, or show those with an ID in full."""
    app, config, _ = load(target, options)
    topic = find("topic", name, app.topics)

    async def read(runtime: Runtime) -> tuple[list[dict[str, Any]], bool]:
        found: list[dict[str, Any]] = []
        async for letter in _chosen(DeadLetters(runtime, topic), ids, group):
            if len(found) == limit:
                return found, True
            found.append(await _facts(topic, letter))
        return found, False

    found, more = with_runtime(app, config, read)
    if json_:
        print_json({"dead_letters": found, "more": more})
    elif not found:
        echo(f"The topic {name!r} has no open dead letters{f' of the group {group!r}' if group else ''}.")
    elif ids:
        for facts in found:
            lines = [f"{field:<9}{text}" for field, text in _texts(facts).items()]
            echo("\n".join(map(visible, [*lines, "", *facts["trace"].split("\n")])))
    else:
        rows = [_texts(facts) for facts in found]
        print_table(list(rows[0]), [[_shortened(text) for text in row.values()] for row in rows])
        if more:
            echo("There are more: raise --limit.")
        echo(f"\nOnce the cause is fixed: coterie topics dead-letters replay {target} {name} --all")


async def _facts(topic: Topic[Any], letter: DeadLetter) -> dict[str, Any]:
    record, headers = letter.stored.record, dict(letter.stored.record.headers)
    try:
        value = {"value": plain_value(topic, await topic.decoded(record))}
    except (InvalidArgument, Unavailable):
        value = {"value_base64": b64encode(record.value).decode()}
    return {
        "id": letter.id,
        "group": letter.group,
        "time": datetime.fromtimestamp(letter.stored.time, UTC).isoformat(),
        "attempts": int(headers["attempts"]),
        "error": headers["error"],
        "trace": headers["trace"],
        "key": record.key,
    } | value


def _texts(facts: dict[str, Any]) -> dict[str, str]:
    texts = {field: str(facts[field]) for field in ("id", "group", "time", "attempts", "error", "key")}
    event = json_line(facts["value"]) if "value" in facts else f"base64: {facts['value_base64']}"
    return texts | {"time": moment(datetime.fromisoformat(facts["time"]).timestamp()), "event": event}


def _shortened(text: str) -> str:
    return text if len(text) <= _CELL else f"{text[: _CELL - 3]}..."


@command.command(
    cls=Command,
    epilog=epilog(
        "coterie topics dead-letters replay shop:app orders 3:17 0:4",
        "coterie topics dead-letters replay shop:app orders --all --group mail",
    ),
)
@_choosing
@_all
@click.option("--external", is_flag=True, help="Allow this on a topic that other programs read, too.")
def replay(**options: Any) -> None:
    """Deliver dead letters of TOPIC again, each only to the group that gave it up.

    The event keeps its id, and goes to the end of its partition. Repeating the command is safe.
    """
    _resolve("replayed", **options)


@command.command(cls=Command, epilog=epilog("coterie topics dead-letters drop shop:app orders 3:17"))
@_choosing
@_all
def drop(**options: Any) -> None:
    """Close dead letters of TOPIC without handling them. Their data is kept until its retention ends."""
    _resolve("dropped", **options)


def _resolve(
    outcome: str,
    target: str,
    name: str,
    ids: tuple[str, ...],
    group: str,
    all_: bool,
    json_: bool,
    external: bool = True,
    **options: Any,
) -> None:
    if bool(ids) == all_:
        raise InvalidArgument("say which dead letters you mean", hint="give either their ids or --all")
    app, config, _ = load(target, options)
    topic = find("topic", name, app.topics)

    async def resolve(runtime: Runtime) -> int:
        if isinstance(topic.binding().log, ExternalLog) and not external:
            raise InvalidArgument(
                f"a replay writes to the external topic {name!r}, so other programs get the events again",
                hint="add --external if that is fine, or subscribe a handler to its dead_letters",
            )
        letters = DeadLetters(runtime, topic)
        await letters.prune()
        act = letters.replay if outcome == "replayed" else letters.drop
        return sum([await act(letter) async for letter in _chosen(letters, ids, group)])

    count = with_runtime(app, config, resolve)
    if json_:
        print_json({outcome: count})
    else:
        echo(f"{outcome.capitalize()} {counted(count, 'dead letter')}.")
