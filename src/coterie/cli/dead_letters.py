"""`coterie topics dead-letters`: show, replay and drop events that groups have given up."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

import click
import msgspec

from ..gateway.admin.text import counted
from ..gateway.admin.topics import Letter, dead_letters, drop_dead_letters, replay_dead_letters
from .options import Command, F, Group, as_json, engine_options, epilog, load, target, with_runtime
from .output import echo, json_line, moment, print_json, print_table, visible
from .topic_options import topic_name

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
    page = with_runtime(app, config, partial(dead_letters, name=name, ids=ids, group=group, limit=limit))
    found, more = list(map(_facts, page.dead_letters)), page.more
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


def _facts(letter: Letter) -> dict[str, Any]:
    facts = msgspec.structs.asdict(letter) | {"time": datetime.fromtimestamp(letter.time, UTC).isoformat()}
    value, raw = facts.pop("value"), facts.pop("value_base64")
    return facts | ({"value_base64": raw} if value is None else {"value": json.loads(value)})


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
def replay(external: bool, **options: Any) -> None:
    """Deliver dead letters of TOPIC again, each only to the group that gave it up.

    The event keeps its id, and goes to the end of its partition. Repeating the command is safe.
    """
    _resolve("replayed", partial(replay_dead_letters, external=external), **options)


@command.command(cls=Command, epilog=epilog("coterie topics dead-letters drop shop:app orders 3:17"))
@_choosing
@_all
def drop(**options: Any) -> None:
    """Close dead letters of TOPIC without handling them. Their data is kept until its retention ends."""
    _resolve("dropped", drop_dead_letters, **options)


def _resolve(
    outcome: str,
    act: Callable[..., Awaitable[int]],
    target: str,
    name: str,
    ids: tuple[str, ...],
    group: str,
    all_: bool,
    json_: bool,
    **options: Any,
) -> None:
    app, config, _ = load(target, options)
    count = with_runtime(app, config, lambda runtime: act(runtime, name, ids, group=group, all_=all_))
    if json_:
        print_json({outcome: count})
    else:
        echo(f"{outcome.capitalize()} {counted(count, 'dead letter')}.")
