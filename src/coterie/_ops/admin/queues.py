"""Admin queries and actions on the queues of runs: their backlog, pauses and limits."""

from collections import Counter
from typing import Annotated

import msgspec
from msgspec.structs import replace

from coterie._core.errors import Conflict, InvalidArgument, InvalidConfiguration
from coterie._core.kernel.runtime import Runtime
from coterie._core.locks.leaders import LeaderFunction
from coterie._core.runs.client import Runs
from coterie._core.runs.controls import Controls, Limits
from coterie._core.runs.filters import Filter
from coterie._core.runs.queues import DEFAULT, Queue, served_as
from coterie._core.runs.search import find_runs
from coterie._core.runs.state import Status
from coterie._core.tasks.block import definitions_of

from .registry import Cli, action, find_declared, query
from .runs import runs_of

_All = Annotated[bool, Cli(help="All queues, and the schedules too.", audited=True)]
_Slots = Annotated[int | None, Cli(metavar="N", audited=True)]

_FRONT = 1000
"""How many runs at the front of a queue are read to find the longest wait."""


class QueueSummary(msgspec.Struct, frozen=True):
    """A queue, with the exact numbers of its queued and running runs."""

    queue: str
    paused: bool
    waiting: int
    running: int
    oldest_s: float | None
    """The longest wait among the next 1,000 runs."""
    in_code: Limits
    changed: Limits
    """The limits that an operator has set. They replace those in the code."""


class QueueList(msgspec.Struct, frozen=True):
    """The queues of an app."""

    all_paused: bool
    queues: list[QueueSummary]


@query("queues list")
async def list_queues(runtime: Runtime) -> QueueList:
    """Show the queues: their backlog, whether they are paused, and their limits beside those in the code.

    `default` stands for the runs without a queue.

    Examples:
        coterie queues shop:app
    """
    if not definitions_of(runtime.app):
        return QueueList(all_paused=False, queues=[])
    runs = runs_of(runtime)
    controls = await runs.controls.read()
    counts: Counter[tuple[str, Status]] = Counter()
    for (queue, status), count in (await runs.storage.count_by_queue()).items():
        counts[served_as(queue), status] += count
    oldest_s: dict[str, float] = {}
    for front in await runs.storage.fronts(_FRONT):
        name = served_as(front.ready.queue)
        oldest_s[name] = max(oldest_s.get(name, 0.0), runs.clock.time() - front.oldest.time)
    queues = []
    for name in sorted(_known_names(runs, controls) | {name for name, _ in counts}):
        summary = QueueSummary(
            queue=name,
            paused=controls.is_paused(name),
            waiting=counts[name, Status.QUEUED],
            running=counts[name, Status.RUNNING],
            oldest_s=oldest_s.get(name),
            in_code=Limits.of(runs.queues.get(name) or Queue(name)),
            changed=controls.limits.get(name, Limits()),
        )
        queues.append(summary)
    return QueueList(controls.all_paused, queues)


def describe_limits(in_code: Limits, changed: Limits) -> list[str]:
    """Return a phrase for each limit in force, such as `concurrency 2 (in the code: 8)`."""
    phrases = []
    for name, declared in msgspec.structs.asdict(in_code).items():
        current = getattr(changed, name)
        if current is not None:
            phrases.append(f"{name} {current:g} (in the code: {declared or 'none'})")
        elif declared is not None:
            phrases.append(f"{name} {declared:g}")
    return phrases


def _known_names(runs: Runs, controls: Controls) -> set[str]:
    return {DEFAULT, *runs.runtime.app.declared(Queue), *controls.paused, *controls.limits}


async def _check_name(runs: Runs, name: str) -> None:
    """Refuse a misspelt name. A queue of Celery need not be declared, if it has had runs."""
    known = _known_names(runs, await runs.controls.read())
    if name in known or (name in runs.queues and await find_runs(runs, Filter(queue=name), limit=1)):
        return
    find_declared("queue", name, dict.fromkeys(known))


def _check_one_of(name: str, *, all_: bool) -> None:
    if bool(name) == all_:
        raise InvalidArgument(
            "name one queue, or give --all", hint="`default` stands for the runs without a queue"
        )


@action(
    "queues pause",
    title="Pause {name}?",
    consequence="No further task or step begins. Those in progress finish, and new runs wait.",
    json="message",
)
async def pause_queue(runtime: Runtime, name: str = "", *, all_: _All = False) -> str:
    """Pause a queue: no further task or step begins. Those in progress finish, and new runs wait.

    The pause is stored, and needs no node. So use --all on a restored backup before you start one.

    Examples:
        coterie queues pause shop:app mail
        coterie queues pause shop:app --all
    """
    _check_one_of(name, all_=all_)
    runs = runs_of(runtime)
    if all_:
        await runs.controls.update(lambda controls: replace(controls, all_paused=True))
        return f"Paused all runs and schedules. This does not stop: {'; '.join(_not_paused(runtime))}."
    await _check_name(runs, name)
    await runs.controls.update(
        lambda controls: replace(controls, paused=tuple(sorted({*controls.paused, name})))
    )
    return f"Paused the queue {name!r}."


def _not_paused(runtime: Runtime) -> list[str]:
    leaders = ", ".join(sorted(runtime.app.declared(LeaderFunction))) or "none declared"
    return [
        "tasks and steps in progress",
        "the timeouts of runs",
        "handlers of events and queues",
        "services, actors and their reminders",
        f"leaders ({leaders})",
        "lifespans",
        "the schedules of edge nodes",
        "senders such as `celery beat`, whose tasks wait",
    ]


@action(
    "queues resume", title="Resume {name}?", consequence="The runs that have waited begin.", json="message"
)
async def resume_queue(runtime: Runtime, name: str = "", *, all_: _All = False) -> str:
    """Resume a queue. --all undoes `pause --all`, and missed ticks then follow their schedule's policy.

    Examples:
        coterie queues resume shop:app mail
        coterie queues resume shop:app --all
    """
    _check_one_of(name, all_=all_)
    runs = runs_of(runtime)
    if all_:
        controls = await runs.controls.update(lambda controls: replace(controls, all_paused=False))
        if controls.paused:
            return f"Resumed, except for the queues that were paused by name: {', '.join(controls.paused)}."
        return "Resumed all runs and schedules."

    def resume(controls: Controls) -> Controls:
        if controls.all_paused:
            raise Conflict(
                f"cannot resume the queue {name!r} while all queues are paused",
                hint="pause the others by name, and then resume --all",
            )
        return replace(controls, paused=tuple(each for each in controls.paused if each != name))

    await _check_name(runs, name)
    await runs.controls.update(resume)
    return f"Resumed the queue {name!r}."


@action(
    "queues set",
    title="Change the limits of {name}?",
    consequence="They replace the limits in the code until they are reset, also after a deployment.",
    json="message",
)
async def set_queue(
    runtime: Runtime,
    name: str,
    *,
    concurrency: _Slots = None,
    per_key: _Slots = None,
    per_node: _Slots = None,
    per_s: Annotated[float | None, Cli(metavar="N", audited=True)] = None,
    reset: Annotated[bool, Cli(audited=True)] = False,
) -> str:
    """Replace the limits of a queue until they are reset. Runs in progress are not interrupted.

    For the runs without a queue, only --concurrency and --per-node apply, and only to tasks. The nodes divide
    that concurrency among them, so it can be exceeded briefly when one joins or leaves.

    Options:
        --concurrency: How many runs may be active in the whole cluster.
        --per-key: How many of them may have the same key.
        --per-node: How many runs one node may work on.
        --per-s: How many runs may start each second.
        --reset: Go back to the limits in the code.

    Examples:
        coterie queues set shop:app mail --concurrency 2
        coterie queues set shop:app mail --reset
    """
    runs = runs_of(runtime)
    changes = Limits(concurrency, per_key, per_node, per_s)
    has_limits = changes != Limits()
    if reset == has_limits:  # Both or neither.
        raise InvalidArgument("give either limits, such as --concurrency 2, or --reset")
    await _check_name(runs, name)
    _check_limits(runtime, name, changes)

    def change(controls: Controls) -> Controls:
        limits = dict(controls.limits)
        earlier = limits.pop(name, Limits())
        if not reset:
            limits[name] = earlier.updated(changes)
        return replace(controls, limits=limits)

    controls = await runs.controls.update(change)
    if reset:
        return f"The queue {name!r} has the limits in the code again."
    in_code = Limits.of(runs.queues.get(name) or Queue(name))
    described = describe_limits(in_code, controls.limits[name])
    return f"The queue {name!r} now has {', '.join(described)}."


def _check_limits(runtime: Runtime, name: str, limits: Limits) -> None:
    try:
        limits.as_queue(name)
    except InvalidConfiguration as error:
        raise InvalidArgument(error.message, hint="to stop a queue, pause it") from None
    if name == DEFAULT and name not in runtime.app.declared(Queue) and (limits.per_key or limits.per_s):
        raise InvalidArgument(
            "--per-key and --per-s do not apply to runs without a queue", hint="declare a queue for them"
        )
