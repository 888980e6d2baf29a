"""Admin queries and actions for topics: consumer group lag and dead letters."""

import asyncio
import json
from base64 import b64encode
from collections import defaultdict
from collections.abc import AsyncIterator, Collection
from contextlib import aclosing
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Annotated, Any

import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.registry import Cli, Expect, action, check_expected, find_declared, query
from coterie._ops.admin.values import CliLimit, Undecodable, json_of, shown, undecodable
from coterie.errors import InvalidArgument, NotFound, Unavailable

from .. import Topic
from ..storage.dead_letter_format import CALL
from ..storage.dead_letters import DeadLetter, DeadLetters
from .facts import TopicFacts, facts_of, with_rates

MAX_COUNTED = 10_000
"""Counting dead letters requires reading them, so the count stops at this limit."""

TopicName = Annotated[str, Cli(metavar="TOPIC")]
_Ids = Annotated[tuple[str, ...], Cli(metavar="ID")]
_Group = Annotated[str, Cli(help="Only the dead letters of this group.")]
_All = Annotated[bool, Cli(help="All open dead letters, or all those of --group.")]
_Until = Annotated[float | None, Cli(help="Only those that had failed by then, in seconds since 1970.")]
_Skip = Annotated[int, msgspec.Meta(ge=0), Cli(help="Leave out this many at the start of the list.")]


class TopicSummary(TopicFacts, frozen=True, kw_only=True):
    """The statistics of a topic, plus the number of its open dead letters."""

    dead_letters: int


class DeadLetterSummary(msgspec.Struct, frozen=True):
    """A dead letter: an event that a consumer group gave up on.

    `time` is when the group gave up, in seconds since 1970. `trace` is the traceback of the last attempt.
    """

    id: str
    group: str
    time: float
    attempts: int
    error: str
    trace: str
    key: str
    value: str | None
    """The event as JSON, or None if it is withheld (see `values.shown`) or cannot be decoded."""
    value_base64: str | None
    """The raw bytes of an event that cannot be decoded, in Base64."""
    undecodable: Undecodable | None = None


class DeadLetterPage(msgspec.Struct, frozen=True):
    """A page of open dead letters, oldest first within each partition."""

    dead_letters: list[DeadLetterSummary]
    more: bool


def _find(runtime: Runtime, name: str) -> Topic[Any]:
    return find_declared("topic", name, runtime.app.declared(Topic))


@query("topics list", json="topics")
async def topics(
    runtime: Runtime,
    name: TopicName = "",
    *,
    interval: Annotated[float, msgspec.Meta(ge=0, le=5), Cli(default=2, most=3600)] = 0,
) -> list[TopicSummary]:
    """Show each group's lag, its rate, and the age of its oldest unhandled event.

    Options:
        --interval SECONDS: Measure rates for this long.

    Examples:
        coterie topics shop:app
        coterie topics shop:app orders                 # each partition, too
        coterie topics shop:app --interval 0 --json    # at once, without rates
    """
    chosen = [_find(runtime, name)] if name else runtime.app.declared(Topic).values()
    return await asyncio.gather(*(_measure(runtime, topic, interval) for topic in chosen))


async def _measure(runtime: Runtime, topic: Topic[Any], interval_s: float) -> TopicSummary:
    dead = 0
    clock = runtime.ports.clock
    async with aclosing(DeadLetters(runtime, topic).open()) as letters:
        while dead < MAX_COUNTED and await anext(letters, None) is not None:
            dead += 1
    facts = await facts_of(runtime, topic)
    began = clock.monotonic()
    if interval_s:
        await asyncio.sleep(interval_s)
        later = await facts_of(runtime, topic)
        facts = with_rates(facts, later, clock.monotonic() - began)
    return TopicSummary(**msgspec.structs.asdict(facts), dead_letters=dead)


async def _selected(letters: DeadLetters, ids: Collection[str], group: str) -> AsyncIterator[DeadLetter]:
    """Yield the open dead letters that a command selects.

    An unknown id raises `NotFound` before anything is yielded.
    """
    named = []
    async for letter in letters.open():
        if group in {"", letter.group}:
            if not ids:
                yield letter
            elif letter.id in ids:
                named.append(letter)
    missing = set(ids) - {letter.id for letter in named}
    if missing:
        hint = "`coterie topics dead-letters show` lists the open ones"
        raise NotFound(f"there is no open dead letter {min(missing)!r}", hint=hint)
    for letter in named:
        yield letter


async def _count(runtime: Runtime, given: SimpleNamespace) -> int:
    """Return how many dead letters an action would close."""
    letters = DeadLetters(runtime, _find(runtime, given.name))
    return sum([1 async for _ in _with_batches(letters, given.ids, given.group, given.until)])


async def _period(runtime: Runtime, given: SimpleNamespace) -> dict[str, float]:
    """Return the argument that keeps an action to the dead letters that are open now."""
    letters = DeadLetters(runtime, _find(runtime, given.name))
    times = [each.stored.time async for each in _with_batches(letters, given.ids, given.group, given.until)]
    return {"until": max(times)} if times else {}


async def _with_batches(
    letters: DeadLetters, ids: Collection[str], group: str, until: float | None
) -> AsyncIterator[DeadLetter]:
    """Yield the selected dead letters, plus the rest of each selected batch that has had an effect."""
    named = None
    if ids or until is not None:
        selected = _selected(letters, ids, group)
        named = {each.execution async for each in selected if until is None or each.stored.time <= until}
    async for letter in _selected(letters, (), group):
        if named is None or letter.execution in named:
            yield letter


def _decoded(found: DeadLetterPage) -> dict[str, object]:
    """Return dead letters for `--json`: times in ISO format, and events as values instead of strings."""
    letters = []
    for each in found.dead_letters:
        facts = msgspec.structs.asdict(each) | {"time": datetime.fromtimestamp(each.time, UTC).isoformat()}
        value = facts.pop("value")
        raw = facts.pop("value_base64")
        if value is None:
            facts["value_base64"] = raw
        else:
            del facts["undecodable"]
            facts["value"] = json.loads(value)
        letters.append(facts)
    return {"dead_letters": letters, "more": found.more}


@query("topics dead-letters show", data=True, json=lambda given: _decoded(given.result))
async def dead_letters(
    runtime: Runtime,
    name: TopicName,
    ids: _Ids = (),
    *,
    group: _Group = "",
    limit: CliLimit = 100,
    skip: _Skip = 0,
) -> DeadLetterPage:
    """List the open dead letters of TOPIC, or show the ones with the given IDs in full.

    Examples:
        coterie topics dead-letters show shop:app orders
        coterie topics dead-letters show shop:app orders 3:17     # the whole event, and the traceback
    """
    topic = _find(runtime, name)
    found = list[DeadLetterSummary]()
    async for letter in _selected(DeadLetters(runtime, topic), ids, group):
        if skip:
            skip -= 1
            continue
        if len(found) == limit:
            return DeadLetterPage(found, more=True)
        record = letter.stored.record
        headers = dict(record.headers)
        value = None
        raw = None
        problem = None
        try:
            if CALL not in headers:
                value = shown(runtime, json_of(topic._codec, await topic._decoded(record)))
            else:
                value = shown(runtime, json.dumps(f"a call of the view {headers[CALL]}"))
        except (InvalidArgument, Unavailable) as error:
            problem = undecodable(runtime, topic._codec, record.value, error)
            raw = shown(runtime, b64encode(record.value).decode())
        decoded = runtime.app._payload_hook.decode_text
        failure = int(headers["attempts"]), decoded(headers["error"]), decoded(headers["trace"])
        facts = letter.id, letter.group, letter.stored.time, *failure
        found.append(DeadLetterSummary(*facts, record.key, value, raw, problem))
    return DeadLetterPage(found, more=False)


@action(
    "topics dead-letters replay",
    title="Replay dead letters of {name}: {ids}?",
    consequence="Only the group that failed to handle an event receives it again. "
    "Unless the cause is fixed, it "
    "becomes a dead letter again.",
    done="Dead letters sent to their groups again: {result}.",
    count=_count,
    period=_period,
    json="replayed",
)
async def replay_dead_letters(
    runtime: Runtime,
    name: TopicName,
    ids: _Ids = (),
    *,
    group: _Group = "",
    all_: _All = False,
    restart: bool = False,
    until: _Until = None,
    expect: Expect = 0,
) -> int:
    """Redeliver dead letters of TOPIC, each only to the group that gave up on it.

    The event keeps its id, and nothing is written to an external topic. Repeating the command is safe. The
    handler does not repeat effects that it has already had. If a batch has had any effect, the whole batch is
    replayed.

    Options:
        --restart: Discard the record of the handler's effects, so that it repeats all of them.

    Examples:
        coterie topics dead-letters replay shop:app orders 3:17 0:4
        coterie topics dead-letters replay shop:app orders --all --group mail
    """
    letters = await _to_resolve(runtime, name, ids, all_=all_)
    markers = set()
    async for each in _with_batches(letters, ids, group, until):  # First, so that a refusal changes nothing.
        await letters.check_replay(each, restart=restart)
        markers.add(each.marker)
    check_expected(expect, len(markers), "dead letter")
    return sum([await letters.replay(each, restart=restart) async for each in _marked(letters, markers)])


@action(
    "topics dead-letters drop",
    title="Drop dead letters of {name}: {ids}?",
    consequence="The group will never handle these events. Their data is kept until its retention ends.",
    done="Dead letters dropped: {result}.",
    count=_count,
    period=_period,
    json="dropped",
)
async def drop_dead_letters(
    runtime: Runtime,
    name: TopicName,
    ids: _Ids = (),
    *,
    group: _Group = "",
    all_: _All = False,
    until: _Until = None,
    expect: Expect = 0,
) -> int:
    """Close dead letters of TOPIC without handling them. Their data is kept until its retention ends.

    If a batch has had any effect, the whole batch is dropped.

    Examples:
        coterie topics dead-letters drop shop:app orders 3:17
    """
    letters = await _to_resolve(runtime, name, ids, all_=all_)
    groups = defaultdict[str, set[str]](set)
    markers = set()
    async for each in _with_batches(letters, ids, group, until):
        groups[each.id].add(each.group)
        markers.add(each.marker)
    for id_ in ids:
        if len(groups[id_]) > 1:
            raise InvalidArgument(
                f"the event {id_} is a dead letter of several groups: {', '.join(sorted(groups[id_]))}",
                hint="name one with --group",
            )
    check_expected(expect, len(markers), "dead letter")
    return sum([await letters.drop(each) async for each in _marked(letters, markers)])


def _marked(letters: DeadLetters, markers: Collection[str]) -> AsyncIterator[DeadLetter]:
    """Yield the letters that were counted, and none that has arrived since."""
    return (letter async for letter in letters.open() if letter.marker in markers)


async def _to_resolve(runtime: Runtime, name: str, ids: tuple[str, ...], *, all_: bool) -> DeadLetters:
    if bool(ids) == all_:
        raise InvalidArgument(
            "dead letters must be selected either by id or with --all",
            hint="give either their ids or --all",
        )
    letters = DeadLetters(runtime, _find(runtime, name))
    await letters.prune()
    return letters
