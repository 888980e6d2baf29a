"""The `coterie topics` commands, which show consumer lag and read, publish and replay events."""

import json
from collections.abc import Iterator
from operator import attrgetter
from types import SimpleNamespace
from typing import Annotated, Any

from msgspec import Meta

from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.registry import Cli, find_declared
from coterie._ops.admin.text import counted, moment, span
from coterie._ops.admin.values import Json, json_of
from coterie._ops.cli.generator import CliProgram, command, confirm, view
from coterie._ops.cli.output import (
    Cell,
    echo,
    json_line,
    pick,
    print_json,
    print_rows,
    print_table,
    suggested,
    visible,
)
from coterie.errors import InvalidArgument

from .. import Event, Subscription, Topic, View
from ..consuming.reading import Gap
from ..storage.positions import parse_start
from .admin import (
    MAX_COUNTED,
    DeadLetterPage,
    DeadLetterSummary,
    TopicName,
    TopicSummary,
    dead_letters,
    topics,
)
from .facts import GroupFacts, PartitionFacts
from .rewinding import Rewind, plan_rewind, rewind

GROUPS = {
    "topics": "Show the lag of groups; follow, publish and replay events; resolve dead letters.",
    "topics dead-letters": "Show, replay or drop the events that groups failed to handle.",
}


_From = Annotated[
    str,
    Cli(
        "--from",
        help="earliest, latest, an offset, an age such as 10m, or a time (in UTC unless it has a zone).",
    ),
]
_MAX_CELL = 60
_NO_NODE = ("none", "yellow")


@view(topics, empty=lambda found: bool(found) and not any(each.events for each in found))
def list_topics(found: list[TopicSummary], given: SimpleNamespace) -> None:
    """Print a row for each group, and for one topic also a row for each partition."""
    if not found:
        echo("The app declares no topics.")
        return
    columns = ("topic", "events", "published/s", "dead", "group", "lag", "oldest", "handled/s", "nodes")
    print_table(columns, [row for each in found for row in _rows(each)])
    groups = found[0].groups
    if given.name and groups:
        echo("")
        rows = [_partition_row(group, each) for group in groups for each in group.partitions]
        print_table(("group", "partition", "offset", "end", "lag", "oldest", "node"), rows)
    for line in _waits(found):
        echo(f"\n{visible(line)}")


def _waits(topics: list[TopicSummary]) -> Iterator[str]:
    """Describe the oldest wait of each group."""
    for topic in topics:
        for group in topic.groups:
            waits = [each.wait for each in group.partitions if each.wait is not None]
            if waits:
                wait = min(waits, key=attrgetter("since"))
                name = f"{group.group}/{topic.topic}"
                yield f"{name} has waited for {wait.waits_for} since {moment(wait.since)}: {wait.error}"


def _rows(facts: TopicSummary) -> Iterator[tuple[Cell, ...]]:
    dead = facts.dead_letters
    letters: Cell = "0"
    if dead:
        more = "+" if dead == MAX_COUNTED else ""
        letters = (f"{dead:,}{more}", "red")
    topic: tuple[Cell, ...] = (facts.topic, f"{facts.events:,}", _rate(facts.published_per_s), letters)
    if not facts.groups:
        yield *topic, "-", "", "", "", ""
    for group in facts.groups:
        nodes = len({each.node for each in group.partitions} - {None})
        behind = _lag_cells(group, any(each.expired for each in group.partitions))
        yield *topic, group.group, *behind, _rate(group.handled_per_s), str(nodes) if nodes else _NO_NODE
        topic = ("",) * len(topic)


def _partition_row(group: GroupFacts, facts: PartitionFacts) -> tuple[Cell, ...]:
    numbers = map(str, (facts.partition, facts.offset, facts.end))
    return group.group, *numbers, *_lag_cells(facts, facts.expired), facts.node or _NO_NODE


def _lag_cells(facts: GroupFacts | PartitionFacts, expired: bool) -> tuple[Cell, Cell]:
    lag = (f"{facts.lag:,} (more have expired)", "red") if expired else f"{facts.lag:,}"
    return lag, "-" if facts.oldest_s is None else span(facts.oldest_s)


def _rate(per_s: float | None) -> str:
    return "-" if per_s is None else f"{per_s:,g}"


@command("topics publish", acts=True)
def publish(
    program: CliProgram,
    name: TopicName,
    event: Json,
    *,
    id_: str = "",
    key: str | None = None,
    after_s: float = 0.0,
) -> None:
    """Publish EVENT to TOPIC. It is JSON; `-` reads it from standard input.

    Options:
        --id: Do nothing if an event had this id within the last day.
        --key: Use this key instead of the one that the topic computes.
        --after-s: Deliver the event this many seconds later.

    Examples:
        coterie topics publish shop:app alerts '"the shop is open"'
        coterie topics publish shop:app orders - --id order-7 < order.json
    """
    topic = find_declared("topic", name, program.app.declared(Topic))
    value = topic._codec.decode_json(event)
    program.run(lambda _: topic.publish(value, id=id_, key=key, after_s=after_s))
    program.report("", published=name)


@command("topics tail")
def tail(
    program: CliProgram,
    name: TopicName,
    *,
    start: _From = "latest",
    key: str | None = None,
    limit: Annotated[int, Meta(ge=1)] | None = None,
    no_follow: bool = False,
) -> None:
    """Print the events of TOPIC: time, partition:offset, key and value. No group is affected.

    Options:
        --key: Only the events with this key.
        --limit: Stop after this many events.
        --no-follow: Stop at the end of the topic.

    Examples:
        coterie topics tail shop:app orders                          # from now on, until Ctrl-C
        coterie topics tail shop:app orders --from 10m --key tea
        coterie topics tail shop:app orders --from earliest --no-follow --json > orders.jsonl
    """
    topic = find_declared("topic", name, program.app.declared(Topic))

    async def follow(runtime: Runtime) -> None:
        begin = parse_start(start, runtime.ports.clock.time())
        count = 0
        async with topic._binding().tail.reader(begin, key) as reader:
            while count != limit and (found := await reader.next(wait=not no_follow)) is not None:
                if isinstance(found, Gap):
                    echo(visible(f"partition {found.partition}: {found.reason}"), err=True)
                else:
                    _print_event(topic, found, json_=program.json)
                    count += 1

    program.run(follow)


def _print_event(topic: Topic[Any], event: Event[Any], *, json_: bool) -> None:
    value = json.loads(json_of(topic._codec, event.value))
    if json_:
        facts = pick(event, "key id partition offset")
        print_json({"value": value, **facts, "time": event.time.isoformat(), "headers": dict(event.headers)})
    else:
        where = f"{moment(event.time.timestamp())}  {event.partition}:{event.offset}"
        echo(visible(f"{where}  {event.key or '-'}  {json_line(value)}"))


@command("topics replay", acts=True)
def replay(
    program: CliProgram,
    name: TopicName,
    *,
    group: str,
    start: _From,
    partitions: Annotated[tuple[int, ...], Cli("--partition")] = (),
    dry_run: bool = False,
    yes: bool = False,
) -> None:
    """Make a group handle the events of TOPIC again, starting from a time or an offset.

    A group that has already handled these events repeats their effects. Its nodes may keep running. No event
    is skipped: a group that has not reached that position continues from where it is.

    Options:
        --group: The group that should handle the events.
        --partition: Only this partition; may be repeated.
        --dry-run: Show the offsets, and change nothing.
        --yes: Do not ask for confirmation.

    Examples:
        coterie topics replay shop:app orders --group audit --from 2h --dry-run
        coterie topics replay shop:app orders --group audit --from 2026-12-01T12:00
        coterie topics replay shop:app orders --group audit --partition 3 --from 1700 --yes
    """
    topic = find_declared("topic", name, program.app.declared(Topic))
    groups = {each.group: each for each in program.app.declared(Subscription).values() if each.topic is topic}
    subscription = find_declared("group", group, groups)
    if any(subscription in view._subscriptions for view in program.app.declared(View).values()):
        raise InvalidArgument("a view would count the events twice", hint="raise its version to rebuild it")

    async def plan(runtime: Runtime) -> list[Rewind]:
        begin = parse_start(start, runtime.ports.clock.time())
        await topic._binding().create()
        chosen = sorted(set(partitions)) or range(topic.partitions)
        return [await plan_rewind(subscription, partition, begin) for partition in chosen]

    async def apply(runtime: Runtime) -> None:
        for each in planned:
            await rewind(runtime, subscription, each)

    planned = program.run(plan)
    events = counted(sum(each.events for each in planned), "event")
    if not dry_run:
        if not yes:  # No connection to the engine is open while the prompt waits.
            confirm(
                program,
                f"the group {group!r} will handle {events}, including those that it has already handled",
            )
        program.run(apply)
    if program.json:
        print_json({"group": group, "dry_run": dry_run, "partitions": planned})
    else:
        rows = [(str(each.partition), str(each.offset), f"{each.events:,}") for each in planned]
        print_table(("partition", "from offset", "events"), rows)
        echo(f"The group {group!r} {'would' if dry_run else 'will'} handle {events}.")


@view(dead_letters)
def dead_letters_(found: DeadLetterPage, given: SimpleNamespace) -> None:
    """Print a table of dead letters, or the full details of those that were requested by id."""
    if not found.dead_letters:
        of_group = f" of the group {given.group!r}" if given.group else ""
        echo(f"The topic {given.name!r} has no open dead letters{of_group}.")
    elif given.ids:
        for letter in found.dead_letters:
            lines = [f"{field:<9}{text}" for field, text in _fields(letter).items()]
            echo("\n".join(map(visible, [*lines, "", *letter.trace.split("\n")])))
    else:
        print_rows(
            {field: _shortened(text) for field, text in _fields(each).items()} for each in found.dead_letters
        )
        if found.more:
            echo("There are more: raise --limit.")
        replay = suggested(f"coterie topics dead-letters replay TARGET {given.name} --all")
        echo(f"\nOnce the cause is fixed: {replay}")


def _fields(letter: DeadLetterSummary) -> dict[str, str]:
    texts = {field: str(value) for field, value in pick(letter, "id group time attempts error key").items()}
    texts["time"] = moment(letter.time)
    if letter.value is None:
        texts["event"] = f"base64: {letter.value_base64}"
    else:
        texts["event"] = json_line(json.loads(letter.value))
    return texts


def _shortened(text: str) -> str:
    return text if len(text) <= _MAX_CELL else f"{text[: _MAX_CELL - 3]}..."
