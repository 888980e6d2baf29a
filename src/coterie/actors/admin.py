"""The queries and actions with which operators inspect actors, and cancel or resume their reminders."""

from typing import Annotated

import msgspec

from coterie._core.cluster.members import members_of
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Entry, version_of
from coterie._core.storage.reading import read_all
from coterie._ops.admin.registry import Cli, action, find_declared, query
from coterie._ops.admin.values import Limit, Undecodable, json_of, shown, undecodable_entry
from coterie.errors import Conflict, CorruptData, NotFound

from .doctor import ReminderSummary, find_reminders
from .node_requests import ACTIVATIONS, ACTORS, EDITED, ActiveActor, NodeActors
from .parked import end, resume
from .records import PARTITIONS, group_keys, partition_of, read_reminder
from .spec import ActorSpec

_Listed = Annotated[Limit, Cli(default=50, most=10_000, help="Show at most this many.")]


class ActorType(msgspec.Struct, frozen=True):
    """How the actors of one type are spread over the nodes.

    Calls to an `unowned` partition wait for an owner.
    """

    name: str
    partitions: int
    unowned: int
    nodes: list[NodeActors]


class Actors(msgspec.Struct, frozen=True):
    """All actor types, and the nodes that did not answer."""

    types: list[ActorType]
    silent: list[str]


class ActorDetail(msgspec.Struct, frozen=True):
    """One actor. `node` is empty while its partition has no owner. At version 0, no state is saved."""

    type: str
    key: str
    partition: int
    node: str
    active: bool
    state: str | None
    """The actor's saved state as JSON, or None if it is `undecodable` or too large to show."""
    version: int
    reminders: list[ReminderSummary]
    """The actor's first 100 reminders."""
    undecodable: Undecodable | None = None


@query("actors list")
async def actors(runtime: Runtime) -> Actors:
    """Return the partitions, the activations and the load of each actor type on each node."""
    specs = runtime.app.declared(ActorSpec)
    answers = await ACTORS.ask_all(runtime, None)
    types = []
    for name, spec in sorted(specs.items()):
        owned = len(await read_all(runtime.ports.store, spec._keys.owners))
        nodes = [each[name] for each in answers.answered.values() if name in each]
        types.append(ActorType(name, PARTITIONS, PARTITIONS - owned, nodes))
    return Actors(types, answers.silent)


@query("actors active", data=True)
async def activations(runtime: Runtime, name: str = "", *, limit: _Listed = 20) -> list[ActiveActor]:
    """List the actors in memory, the busiest first: all, or those of the type NAME.

    Examples:
        coterie actors active examples/auction.py Auction
    """
    if name:
        name = _spec(runtime, name).name
    return await _active(runtime, name, "", limit)


@query("actors show", data=True)
async def actor(runtime: Runtime, name: str, key: str) -> ActorDetail:
    """Show the node, the saved state and the reminders of the actor KEY of the type NAME.

    This does not activate the actor.

    Examples:
        coterie actors show examples/auction.py Auction vase
    """
    spec = _spec(runtime, name)
    store = runtime.ports.store
    spec._checked_key(key)
    partition = partition_of(key)
    owner = await store.get(group_keys(runtime.app.name).owner(spec._keys.unit, partition))
    node = next((each.name for each in members_of(runtime) if owner and each.id.encode() == owner.value), "")
    entry = await store.get(spec._keys.states + key)
    state, undecodable = _state_of(runtime, spec, entry)
    active = bool(await _active(runtime, name, key, 1))
    found = await find_reminders(runtime, spec, spec._keys.reminder(key), 100, failing=False)
    return ActorDetail(name, key, partition, node, active, state, version_of(entry), found, undecodable)


def _state_of(
    runtime: Runtime, spec: ActorSpec, entry: Entry | None
) -> tuple[str | None, Undecodable | None]:
    states = spec._states
    if entry is None:
        return shown(runtime, json_of(states._codec, states.type())), None
    try:
        state = states._decode(entry)
    except CorruptData as error:
        return None, undecodable_entry(runtime, states._codec, entry, error)
    return shown(runtime, json_of(states._codec, state)), None


@query("actors reminders", data=True)
async def reminders(
    runtime: Runtime, name: str = "", *, failing: bool = False, search: str = "", limit: _Listed = 100
) -> list[ReminderSummary]:
    """List the first reminders that a scan finds: of all actors, or of those of the type NAME.

    Options:
        --failing: Only reminders that are parked, or whose last attempt failed.
        --search: Only reminders with this text in the key of their actor, or in the class of their error.

    Examples:
        coterie actors reminders examples/auction.py --failing
    """
    found: list[ReminderSummary] = []
    specs = list(runtime.app.declared(ActorSpec).values())
    if name:
        specs = [_spec(runtime, name)]
    for spec in specs:
        found += await find_reminders(
            runtime, spec, spec._keys.reminders, limit - len(found), failing=failing, search=search
        )
    return sorted(found, key=lambda each: each.due)


@action(
    "actors cancel-reminder",
    title="Cancel the reminder {reminder} of {name}[{key!r}]?",
    consequence="It does not run again unless the actor sets it again. "
    "An unfinished message keeps the effects that it has had, and its state is not saved.",
    done="The reminder was cancelled.",
    json=lambda given: {"cancelled": given.reminder},
)
async def cancel_reminder(
    runtime: Runtime, name: str, key: str, reminder: Annotated[str, Cli(audited=True)], *, expect: str = ""
) -> None:
    """Cancel REMINDER of the actor KEY of the type NAME, or end its `unfinished-message`.

    Options:
        --expect: Cancel it only if it still has this `id`, which changes when the actor sets it again.

    Examples:
        coterie actors cancel-reminder examples/auction.py Auction vase _close
    """
    spec = _spec(runtime, name)
    entry = await _reminder_entry(runtime, spec, key, reminder)
    if expect not in {"", read_reminder(entry.value).id}:
        raise Conflict(f"{reminder!r} of {name}[{key!r}] was set again", hint="look at it, and confirm again")
    await end(runtime, spec, entry)
    await EDITED.ask_all(runtime, entry.key)


@action(
    "actors resume-reminder",
    title="Resume {reminder} of {name}[{key!r}]?",
    consequence="Unless the cause is fixed, it is parked again. With a restart, it repeats its effects.",
    done="The reminder will run again.",
    json=lambda given: {"resumed": given.reminder},
)
async def resume_reminder(
    runtime: Runtime,
    name: str,
    key: str,
    reminder: Annotated[str, Cli(audited=True)],
    *,
    restart: bool = False,
) -> None:
    """Let the parked REMINDER of the actor KEY of the type NAME continue, or its `unfinished-message`.

    Options:
        --restart: Delete the message's journal, so that all of its side effects are repeated.

    Examples:
        coterie actors resume-reminder examples/auction.py Auction vase _close
    """
    spec = _spec(runtime, name)
    entry = await _reminder_entry(runtime, spec, key, reminder)
    if not read_reminder(entry.value).parked:
        raise Conflict(
            f"{reminder!r} of {name}[{key!r}] is not parked", hint="the reminder is retried automatically"
        )
    await resume(runtime.ports.store, spec, entry, restart=restart)
    await EDITED.ask_all(runtime, entry.key)


async def _reminder_entry(runtime: Runtime, spec: ActorSpec, key: str, reminder: str) -> Entry:
    entry = await runtime.ports.store.get(spec._keys.reminder(spec._checked_key(key), reminder))
    if entry is None:
        raise NotFound(
            f"{spec.name}[{key!r}] has no reminder {reminder!r}", hint="`coterie actors show` lists them"
        )
    return entry


def _spec(runtime: Runtime, name: str) -> ActorSpec:
    return find_declared("actor", name, runtime.app.declared(ActorSpec))


async def _active(runtime: Runtime, name: str, key: str, limit: int) -> list[ActiveActor]:
    answers = await ACTIVATIONS.ask_all(runtime, (name, key, limit))
    found: list[ActiveActor] = []
    for on_node in answers.answered.values():
        found += on_node
    return sorted(found, key=lambda each: (not each.hot, -each.messages_per_s, each.type, each.key))[:limit]
