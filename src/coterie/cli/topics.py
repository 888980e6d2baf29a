"""`coterie topics`: the lag of groups, and commands that read, publish and replay events."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import click
import msgspec

from ..errors import InvalidArgument
from ..events import Event, Topic
from ..events.facts import GroupFacts, PartitionFacts
from ..events.positions import parse_start
from ..events.reading import Gap
from ..events.rewinding import Rewind, plan_rewind, rewind
from ..gateway.admin.registry import find
from ..gateway.admin.text import counted
from ..gateway.admin.topics import MAX_COUNTED, TopicSummary, topics
from ..gateway.admin.values import json_of
from ..kernel import Runtime
from . import dead_letters
from .options import (
    Command,
    ListGroup,
    as_json,
    engine_options,
    epilog,
    load,
    read_json,
    target,
    tenant,
    with_runtime,
)
from .output import echo, json_line, moment, print_json, print_table, span, visible
from .topic_options import confirm, topic_name

__all__ = ["command"]

Cell = tuple[str, str] | str

_FROM = "earliest, latest, an offset, an age such as 10m, or a time (in UTC unless it has a zone)."
_NOBODY = ("none", "yellow")


@click.group("topics", cls=ListGroup, invoke_without_command=False)
def command() -> None:
    """Show the lag of consumer groups; follow, publish and replay events; resolve dead letters.

    `coterie topics TARGET` lists the topics and their groups.
    """


command.add_command(dead_letters.command)


@command.command(
    "list",
    cls=Command,
    epilog=epilog(
        "coterie topics shop:app",
        "coterie topics shop:app orders                 # each partition, too",
        "coterie topics shop:app --interval 0 --json    # at once, without rates",
    ),
)
@target
@click.argument("name", metavar="[TOPIC]", default="")
@click.option(
    "--interval",
    type=click.IntRange(0, 3600),
    default=2,
    show_default=True,
    help="Measure rates for this many seconds.",
)
@engine_options
@as_json
def list_(target: str, name: str, interval: int, json_: bool, **options: Any) -> None:
    """Show each group's lag, its rate, and the age of its oldest unhandled event."""
    app, config, _ = load(target, options)
    found = with_runtime(
        app,
        config,
        lambda runtime: topics(runtime, name, interval=interval),
        empty=lambda found: bool(found) and not json_ and not any(each.events for each in found),
    )
    if json_:
        print_json({"topics": found})
    elif not found:
        echo(f"The app {app.name!r} declares no topics.")
    else:
        columns = ("topic", "events", "published/s", "dead", "group", "lag", "oldest", "handled/s", "nodes")
        print_table(columns, [row for each in found for row in _rows(each)])
        if name and (groups := found[0].groups):
            echo("")
            rows = [_partition_row(group, each) for group in groups for each in group.partitions]
            print_table(("group", "partition", "offset", "end", "lag", "oldest", "node"), rows)


def _rows(facts: TopicSummary) -> Iterator[tuple[Cell, ...]]:
    dead = facts.dead_letters
    letters = (f"{dead:,}{'+' if dead == MAX_COUNTED else ''}", "red") if dead else "0"
    topic: tuple[Cell, ...] = (facts.topic, f"{facts.events:,}", _rate(facts.published_per_s), letters)
    if not facts.groups:
        yield *topic, "-", "", "", "", ""
    for group in facts.groups:
        nodes = len({each.node for each in group.partitions} - {None})
        behind = _behind(group, any(each.expired for each in group.partitions))
        yield *topic, group.group, *behind, _rate(group.handled_per_s), str(nodes) if nodes else _NOBODY
        topic = ("",) * len(topic)


def _partition_row(group: GroupFacts, facts: PartitionFacts) -> tuple[Cell, ...]:
    numbers = map(str, (facts.partition, facts.offset, facts.end))
    return group.group, *numbers, *_behind(facts, facts.expired), facts.node or _NOBODY


def _behind(facts: GroupFacts | PartitionFacts, expired: bool) -> tuple[Cell, Cell]:
    lag = (f"{facts.lag:,} (more have expired)", "red") if expired else f"{facts.lag:,}"
    return lag, "-" if facts.oldest_s is None else span(facts.oldest_s)


def _rate(per_s: float | None) -> str:
    return "-" if per_s is None else f"{per_s:,g}"


@command.command(
    cls=Command,
    epilog=epilog(
        """coterie topics publish shop:app alerts '"the shop is open"'""",
        "coterie topics publish shop:app orders - --id order-7 < order.json",
    ),
)
@target
@topic_name
@click.argument("event")
@click.option("--id", "id_", default="", help="Do nothing if an event had this id within the last day.")
@click.option("--key", help="Use this key instead of the one that the topic computes.")
@click.option("--after-s", type=float, default=0.0, help="Deliver the event this many seconds later.")
@tenant
@engine_options
@as_json
def publish(
    target: str, name: str, event: str, id_: str, key: str | None, after_s: float, json_: bool, **options: Any
) -> None:
    """Publish EVENT to TOPIC. It is JSON; `-` reads it from standard input."""
    app, config, _ = load(target, options)
    topic = find("topic", name, app.topics)
    value = topic.codec.decode_json(read_json(event, "EVENT", """text needs quotes: '"yes"'"""))
    with_runtime(app, config, lambda _: topic.publish(value, id=id_, key=key, after_s=after_s))
    if json_:
        print_json({"published": name})


@command.command(
    cls=Command,
    epilog=epilog(
        "coterie topics tail shop:app orders                          # from now on, until Ctrl-C",
        "coterie topics tail shop:app orders --from 10m --key tea",
        "coterie topics tail shop:app orders --from earliest --no-follow --json > orders.jsonl",
    ),
)
@target
@topic_name
@click.option("--from", "start", default="latest", show_default=True, help=_FROM)
@click.option("--key", help="Only the events with this key.")
@click.option("--limit", type=click.IntRange(1), help="Stop after this many events.")
@click.option("--no-follow", is_flag=True, help="Stop at the end of the topic.")
@tenant
@engine_options
@as_json
def tail(
    target: str,
    name: str,
    start: str,
    key: str | None,
    limit: int | None,
    no_follow: bool,
    json_: bool,
    **options: Any,
) -> None:
    """Print the events of TOPIC: time, partition:offset, key and value. No group is affected."""
    app, config, _ = load(target, options)
    topic = find("topic", name, app.topics)

    async def follow(runtime: Runtime) -> None:
        begin, count = parse_start(start, runtime.ports.clock.time()), 0
        async with topic.binding().tail.reader(begin, key) as reader:
            while count != limit and (found := await reader.next(wait=not no_follow)) is not None:
                if isinstance(found, Gap):
                    echo(visible(f"partition {found.partition}: {found.reason}"), err=True)
                else:
                    _print_event(topic, found, json_=json_)
                    count += 1

    with_runtime(app, config, follow)


def _print_event(topic: Topic[Any], event: Event[Any], *, json_: bool) -> None:
    value = json.loads(json_of(topic.codec, event.value))
    if json_:
        facts = {field: getattr(event, field) for field in ("key", "id", "partition", "offset")}
        print_json({"value": value, **facts, "time": event.time.isoformat(), "headers": dict(event.headers)})
    else:
        where = f"{moment(event.time.timestamp())}  {event.partition}:{event.offset}"
        echo(visible(f"{where}  {event.key or '-'}  {json_line(value)}"))


@command.command(
    cls=Command,
    epilog=epilog(
        "coterie topics replay shop:app orders --group audit --from 2h --dry-run",
        "coterie topics replay shop:app orders --group audit --from 2026-12-01T12:00",
        "coterie topics replay shop:app orders --group audit --partition 3 --from 1700 --yes",
    ),
)
@target
@topic_name
@click.option("--group", required=True, help="The group that is to handle the events.")
@click.option("--from", "start", required=True, help=_FROM)
@click.option(
    "--partition", "partitions", type=int, multiple=True, help="Only this partition; may be repeated."
)
@click.option("--dry-run", is_flag=True, help="Show the offsets, and change nothing.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@engine_options
@as_json
def replay(
    target: str,
    name: str,
    group: str,
    start: str,
    partitions: tuple[int, ...],
    dry_run: bool,
    yes: bool,
    json_: bool,
    **options: Any,
) -> None:
    """Have a group handle the events of TOPIC from a time or an offset on.

    A group that has handled them repeats their effects. Its nodes may keep running. A group that has never
    run will begin there.
    """
    app, config, _ = load(target, options)
    topic = find("topic", name, app.topics)
    groups = {each.group: each for each in app.subscriptions.values() if each.topic is topic}
    subscription = find("group", group, groups)
    if any(subscription in view.subscriptions for view in app.views.values()):
        raise InvalidArgument("a view would count the events twice", hint="raise its version to rebuild it")

    async def plan(runtime: Runtime) -> list[Rewind]:
        begin = parse_start(start, runtime.ports.clock.time())
        await topic.binding().create()
        chosen = sorted(set(partitions)) or range(topic.partitions)
        return [await plan_rewind(subscription, partition, begin) for partition in chosen]

    async def apply(runtime: Runtime) -> None:
        for each in planned:
            await rewind(runtime, subscription, each)

    planned = with_runtime(app, config, plan)
    events = counted(sum(each.events for each in planned), "event")
    if not dry_run:
        if not yes:  # Nothing is connected while a person thinks.
            confirm(f"the group {group!r} will handle {events}, even those it already has", json_=json_)
        with_runtime(app, config, apply)
    if json_:
        print_json({"group": group, "dry_run": dry_run, "partitions": msgspec.to_builtins(planned)})
    else:
        rows = [(str(each.partition), str(each.offset), f"{each.events:,}") for each in planned]
        print_table(("partition", "from offset", "events"), rows)
        echo(f"The group {group!r} {'would' if dry_run else 'will'} handle {events}.")
