"""The recent errors of all nodes, and their log levels."""

from collections import Counter, defaultdict
from typing import Annotated

import msgspec

from coterie._core.cluster.members import members_of
from coterie._core.errors import InvalidArgument, InvalidConfiguration, NotFound, Outcome, Unavailable
from coterie._core.kernel.runtime import Runtime
from coterie._core.telemetry.logs import MAX_EXAMPLES, MAX_GROUPS, ErrorGroup, parse_levels

from ..reports.logs import ERRORS, LEVELS, SET_LEVELS, LevelChange, NodeLevels
from .registry import Cli, action, query

LevelDuration = Annotated[
    float,
    msgspec.Meta(ge=1, le=86400),
    Cli("--for", time=("1s", "24h"), help="How long the new levels apply."),
]


class Errors(msgspec.Struct, frozen=True):
    """The error groups of all nodes that answered, the most recent first."""

    groups: list[ErrorGroup]
    dropped: int
    """How many error groups were dropped to make room for newer groups."""
    silent: list[str]


class Levels(msgspec.Struct, frozen=True):
    """The log levels of all nodes that answered."""

    nodes: list[NodeLevels]
    silent: list[str]


@query("logs errors")
async def errors(runtime: Runtime, *, since_s: Annotated[float, msgspec.Meta(gt=0)] = 3600.0) -> Errors:
    """Return the error groups seen in the last `since_s` seconds.

    A group's count covers all occurrences since its `first`, which may be earlier than that.
    """
    answers = await ERRORS.ask_all(runtime, since_s)
    found = (group for answer in answers.answered.values() for group in answer.groups)
    by_id = defaultdict[str, list[ErrorGroup]](list)
    for group in sorted(found, key=lambda each: -each.last):
        by_id[group.id].append(group)
    groups = list(map(_merged, by_id.values()))
    dropped = sum(answer.dropped for answer in answers.answered.values()) + len(groups[MAX_GROUPS:])
    return Errors(groups[:MAX_GROUPS], dropped, answers.silent)


def _merged(parts: list[ErrorGroup]) -> ErrorGroup:
    nodes = sum((Counter(each.nodes) for each in parts), Counter[str]())
    return msgspec.structs.replace(
        parts[0],
        count=nodes.total(),
        nodes=dict(sorted(nodes.items())),
        first=min(each.first for each in parts),
        traces=tuple(dict.fromkeys(id_ for each in parts for id_ in each.traces))[:MAX_EXAMPLES],
        requests=tuple(dict.fromkeys(id_ for each in parts for id_ in each.requests)),
        runs=tuple(dict.fromkeys(path for each in parts for path in each.runs))[:MAX_EXAMPLES],
    )


@query("logs level")
async def log_levels(runtime: Runtime) -> Levels:
    """Return the current log levels of each node."""
    answers = await LEVELS.ask_all(runtime, None)
    return Levels(list(answers.answered.values()), answers.silent)


@action(
    "logs level",
    title="Set the log level to {levels}?",
    consequence="The configured level returns after {for_s:g} s, or when a node restarts.",
    done="The log level is {levels}.",
)
async def set_log_level(
    runtime: Runtime,
    levels: Annotated[str, msgspec.Meta(max_length=1000)],
    *,
    for_s: LevelDuration = 900.0,
    node: str = "",
) -> Levels:
    """Change the log levels of all nodes, or of `node`, for `for_s` seconds.

    Pass `reset` as `levels` to restore the configured levels. Raises `Unavailable` if a node does not confirm
    the change; the other nodes have still changed their levels.
    """
    change = LevelChange("" if levels == "reset" else levels, for_s)
    try:
        loggers = parse_levels(change.levels)
    except InvalidConfiguration as error:
        raise InvalidArgument(f"these are not log levels: {levels[:120]!r}", hint=error.hint) from None
    if "coterie.audit" in loggers:
        raise InvalidArgument("the level of coterie.audit cannot change while a node runs")
    members = members_of(runtime)
    if not (chosen := [each for each in members if node in {"", each.name}]):
        names = ", ".join(each.name for each in members) or "none"
        raise NotFound(
            f"no node{f' called {node!r}' if node else ''} is running", hint=f"running nodes: {names}"
        )
    answers = await SET_LEVELS.ask_all(runtime, change, members=chosen)
    if answers.silent:
        message = f"{', '.join(answers.silent)} did not confirm the level; {len(answers.answered)} nodes did"
        raise Unavailable(message, outcome=Outcome.UNKNOWN)
    return Levels(list(answers.answered.values()), [])
