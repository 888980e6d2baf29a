"""Admin queries and actions on the queues of runs: their backlog, pauses and limits."""

from collections import Counter
from collections.abc import Collection
from typing import Annotated

import msgspec
from msgspec.structs import replace

from coterie._core.errors import Conflict, InvalidArgument, InvalidConfiguration
from coterie._core.kernel.runtime import Runtime
from coterie._core.locks.leaders import LeaderFunction
from coterie._core.runs.client import Runs
from coterie._core.runs.controls import Controls, Limits
from coterie._core.runs.filters import Filter
from coterie._core.runs.key_limits import check_enforceable, list_key_limits, read_key_limits
from coterie._core.runs.queues import DEFAULT, KeyLimits, KeysOfQueues, Queue, check_limits, served_as
from coterie._core.runs.search import find_runs
from coterie._core.runs.state import Status
from coterie._core.tasks.block import definitions_of

from .queue_keys import QueueKeys, describe_key_limits, keys_of
from .registry import Cli, action, find_declared, query
from .runs import runs_of
from .values import CliLimit, InvalidField

_All = Annotated[bool, Cli(help="All queues, and the schedules too.", audited=True)]
_Slots = Annotated[int | None, Cli(metavar="N", audited=True)]
_PerSecond = Annotated[float | None, Cli(metavar="N", audited=True)]
_Key = Annotated[str | None, Cli(metavar="KEY", help="Only this key of the queue, such as one customer.")]
_Shown = Annotated[int, msgspec.Meta(ge=0, le=500), Cli(metavar="N", default=5)]

_FRONT = 1000
"""How many runs at the front of a queue are read to find the longest wait."""
_COUNTED_KEYS = 1000


class QueueSummary(msgspec.Struct, frozen=True):
    """A queue, with the exact numbers of its queued and running runs."""

    queue: str
    paused: bool
    paused_keys: int
    """How many are paused among its first 1,000 keys with limits of their own."""
    waiting: int
    running: int
    oldest_s: float | None
    """The longest wait among the next 1,000 runs."""
    in_code: Limits
    changed: Limits
    """The limits that an operator has set. They replace those in the code."""
    release_while_waiting: bool
    shares_taken: int | None
    """How much of `concurrency` is taken, also by runs that wait. None without that limit."""
    keys: QueueKeys | None


class QueueList(msgspec.Struct, frozen=True):
    """The queues of an app."""

    all_paused: bool
    queues: list[QueueSummary]


@query("queues list")
async def list_queues(runtime: Runtime, *, keys: _Shown = 0) -> QueueList:
    """Show the queues: their backlog, whether they are paused, and their limits beside those in the code.

    `default` stands for the runs without a queue. Below the queues are their keys with the longest backlogs,
    the runs that hold their slots, and their keys with limits of their own.

    Options:
        --keys: How many of each to show for a queue.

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
        declared = runs.queues.get(name)
        limited = await list_key_limits(runs, name, limit=_COUNTED_KEYS) if declared else {}
        summary = QueueSummary(
            queue=name,
            paused=controls.is_paused(name),
            paused_keys=sum(each.paused for each in limited.values()),
            waiting=counts[name, Status.QUEUED],
            running=counts[name, Status.RUNNING],
            oldest_s=oldest_s.get(name),
            in_code=Limits.of(declared or Queue(name)),
            changed=controls.limits.get(name, Limits()),
            release_while_waiting=declared is not None and declared.release_while_waiting,
            shares_taken=await _shares_taken(runs, controls.applied_to(declared)) if declared else None,
            keys=await keys_of(runs, name, limit=keys) if declared and keys else None,
        )
        queues.append(summary)
    return QueueList(controls.all_paused, queues)


async def _shares_taken(runs: Runs, queue: Queue) -> int | None:
    if queue.concurrency is None or queue.name == DEFAULT:
        return None
    occupancy = await runs.storage.occupancy(queue, runs.clock.time())
    return await occupancy.shares()


@query("queues keys")
async def queue_keys(runtime: Runtime, name: str, *, after: str = "", limit: CliLimit = 50) -> QueueKeys:
    """Show a queue's keys with the longest backlogs or with limits of their own, and who holds its slots.

    Options:
        --after KEY: List the keys with limits of their own that follow this one.

    Examples:
        coterie queues keys shop:app syncs
    """
    runs = runs_of(runtime)
    return await keys_of(runs, (await _with_keys(runs, name)).name, after=after, limit=limit)


async def _with_keys(runs: Runs, name: str) -> Queue:
    """Return the queue of this name, whose runs may have keys."""
    await _check_name(runs, name)
    if name not in runs.queues:
        raise InvalidArgument(
            f"the runs of {name!r} have no keys, because no such queue is declared", hint="see `app.queue`"
        )
    return runs.queues[name]


async def _change_key(runs: Runs, name: str, key: str, **changes: float | None) -> KeyLimits:
    await runs.runtime.bindings[KeysOfQueues].change(await _with_keys(runs, name), key, **changes)
    return await read_key_limits(runs, name, key)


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


def _check_one_of(name: str, key: str | None, *, all_: bool) -> None:
    if all_ and key is not None:
        raise InvalidArgument("--key needs the name of a queue, and not --all")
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
async def pause_queue(runtime: Runtime, name: str = "", *, key: _Key = None, all_: _All = False) -> str:
    """Pause a queue: no further task or step begins. Those in progress finish, and new runs wait.

    The pause is stored, and needs no node. So use --all on a restored backup before you start one.
    With --key, no further run of that key gets a slot, and those that have one continue.

    Examples:
        coterie queues pause shop:app mail
        coterie queues pause shop:app syncs --key acme
        coterie queues pause shop:app --all
    """
    _check_one_of(name, key, all_=all_)
    runs = runs_of(runtime)
    if key is not None:
        await _change_key(runs, name, key, paused=True)
        return f"Paused the key {key!r} of the queue {name!r}. Its runs that have a slot continue."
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
async def resume_queue(runtime: Runtime, name: str = "", *, key: _Key = None, all_: _All = False) -> str:
    """Resume a queue. --all undoes `pause --all`, and missed ticks then follow their schedule's policy.

    Examples:
        coterie queues resume shop:app mail
        coterie queues resume shop:app syncs --key acme
        coterie queues resume shop:app --all
    """
    _check_one_of(name, key, all_=all_)
    runs = runs_of(runtime)
    if key is not None:
        if not (await read_key_limits(runs, (await _with_keys(runs, name)).name, key)).paused:
            return f"The key {key!r} of the queue {name!r} is not paused. `queues keys` lists those that are."
        await _change_key(runs, name, key, paused=False)
        if (await runs.controls.read()).is_paused(name):
            return f"Resumed the key {key!r}, but the whole queue {name!r} is paused."
        return f"Resumed the key {key!r} of the queue {name!r}."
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
    per_s: _PerSecond = None,
    per_key_per_s: _PerSecond = None,
    key: _Key = None,
    unset: Annotated[tuple[str, ...], Cli(metavar="LIMIT", audited=True)] = (),
    reset: Annotated[bool, Cli(audited=True)] = False,
) -> str:
    """Replace the limits of a queue until they are reset. Runs in progress are not interrupted.

    For the runs without a queue, only --concurrency and --per-node apply, and only to tasks. The nodes divide
    that concurrency among them, so it can be exceeded briefly when one joins or leaves.

    With --key, --concurrency and --per-s limit that key, in place of the queue's limits for each key.

    Options:
        --concurrency: How many runs may be active in the whole cluster.
        --per-key: How many runs of one key may be active.
        --per-node: How many runs one node may work on.
        --per-s: How many runs may start each second.
        --per-key-per-s: How many runs of one key may start each second.
        --unset: Go back to the code for this limit, such as per_node; can be repeated.
        --reset: Go back to the limits in the code.

    Examples:
        coterie queues set shop:app mail --concurrency 2
        coterie queues set shop:app syncs --key acme --concurrency 4 --per-s 10
        coterie queues set shop:app mail --reset
    """
    runs = runs_of(runtime)
    changes = Limits(concurrency, per_key, per_node, per_s, per_key_per_s)
    if reset == (changes != Limits() or bool(unset)):  # Both or neither.
        raise InvalidArgument("give either limits, such as --concurrency 2, or --reset")
    known = Limits.__struct_fields__ if key is None else ("concurrency", "per_s")
    removed = dict.fromkeys(known if reset else (_limit_called(each, known) for each in unset))
    if key is not None:
        return await _set_key(runs, name, key, changes, removed)
    await _check_name(runs, name)
    _check_limits(runtime, name, changes)
    if per_key_per_s is not None:
        await check_enforceable(runs, "--per-key-per-s")

    def change(controls: Controls) -> Controls:
        limits = dict(controls.limits)
        changed = replace(limits.pop(name, Limits()), **removed).updated(changes)
        if changed != Limits():
            limits[name] = changed
        return replace(controls, limits=limits)

    controls = await runs.controls.update(change)
    if name not in controls.limits:
        return f"The queue {name!r} has the limits in the code again."
    in_code = Limits.of(runs.queues.get(name) or Queue(name))
    described = describe_limits(in_code, controls.limits[name])
    return f"The queue {name!r} now has {', '.join(described)}."


def _limit_called(name: str, known: Collection[str]) -> str:
    if name.replace("-", "_") not in known:
        raise InvalidArgument(f"there is no limit {name!r:.60}", hint=f"choose from {', '.join(known)}")
    return name.replace("-", "_")


async def _set_key(runs: Runs, name: str, key: str, changes: Limits, removed: dict[str, None]) -> str:
    if changes != Limits(concurrency=changes.concurrency, per_s=changes.per_s):
        raise InvalidArgument("one key takes only --concurrency and --per-s")
    _check_ranges(changes, f"of the key {key!r:.60}", hint="to stop a key, pause it")
    given = removed | msgspec.to_builtins(changes)
    described = describe_key_limits(await _change_key(runs, name, key, **given))
    return (
        f"The key {key!r} of the queue {name!r} now has: {', '.join(described) or 'the limits of the queue'}."
    )


def _check_ranges(limits: Limits, of: str, *, hint: str) -> None:
    for name, value in msgspec.to_builtins(limits).items():
        slots, rates = ({}, {name: value}) if name.endswith("per_s") else ({name: value}, {})
        try:
            check_limits(of, slots, rates)
        except InvalidConfiguration as error:
            reason = f"it{error.message.removeprefix(f'{name} {of}')}; {hint}"
            raise InvalidField(error.message, hint=hint, field=name, reason=reason) from None


def _check_limits(runtime: Runtime, name: str, limits: Limits) -> None:
    _check_ranges(limits, f"of the queue {name!r}", hint="to stop a queue, pause it")
    needs_queue = limits.per_key or limits.per_s or limits.per_key_per_s
    if needs_queue and name == DEFAULT and name not in runtime.app.declared(Queue):
        raise InvalidArgument(
            "--per-key, --per-s and --per-key-per-s do not apply to runs without a queue",
            hint="declare a queue for them",
        )
