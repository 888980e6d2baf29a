"""Compares two versions of an app: can their nodes run side by side, as they do in every rolling upgrade?"""

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import inspect

from coterie._core.locks.declarations import NamedLocks
from coterie._core.locks.leaders import LeaderFunction
from coterie._core.maps import StrongMap
from coterie._core.node.app import App
from coterie._core.runs.controls import Limits
from coterie._core.runs.queues import Queue
from coterie._core.schedules import Schedule
from coterie._core.tasks.outputs import Output
from coterie._core.tasks.queries import Query
from coterie._core.tasks.signals import Signal
from coterie._core.tasks.workflow import DeclaredWorkflow, declared_workflows

from .changes import Compatibility, DeclarationChange, changes_of_type, outline
from .program import supports_for
from .type_changes import removed_fields, unreadable

__all__ = ["Compatibility", "DeclarationChange", "compare"]


def compare(old: App, new: App) -> list[DeclarationChange]:
    """Return what has changed from `old` to `new`, the worst first."""
    parts = (
        _names,
        _payload_codec,
        _maps,
        _functions,
        _workflows,
        _signals_and_queries,
        _queues,
        _locks,
        _errors,
        *(support.changes for support in supports_for(old, new)),
    )
    changes = [change for part in parts for change in part(old, new)]
    order = list(Compatibility)
    return sorted(changes, key=lambda change: (-order.index(change.verdict), change.what))


def _names(old: App, new: App) -> Iterator[DeclarationChange]:
    if old.name != new.name:
        reason = f"it was {old.name!r}: the new version finds neither the old nodes nor their data"
        yield DeclarationChange(Compatibility.BREAKS, f"the name of the app, {new.name!r}", reason)


def _payload_codec(old: App, new: App) -> Iterator[DeclarationChange]:
    if new._payload_hook.is_active and not old._payload_hook.is_active:
        reason = "it is new, and old nodes cannot read what new ones write: stop all old nodes first"
        yield DeclarationChange(Compatibility.BREAKS, "the payload codec", reason)
    elif old._payload_hook.is_active and not new._payload_hook.is_active:
        yield DeclarationChange(
            Compatibility.BREAKS,
            "the payload codec",
            "it was removed, so all data that it encoded is unreadable",
        )


def _maps(old: App, new: App) -> Iterator[DeclarationChange]:
    before = {name: each._codec.info for name, each in old.declared(StrongMap).items()}
    after = {name: each._codec.info for name, each in new.declared(StrongMap).items()}
    put = "; an old node removes new fields only if it puts an entry that it has not read"
    yield from _stored("map", before, after, put)


def _stored(
    kind: str, old: Mapping[str, inspect.Type], new: Mapping[str, inspect.Type], further: str = ""
) -> Iterator[DeclarationChange]:
    """Compare the maps, queries or outputs of two versions, given their value types by name."""
    for name in old.keys() | new.keys():
        what = f"the {kind} {name!r}"
        if name not in new:
            yield DeclarationChange(
                Compatibility.COMPATIBLE, what, "it was removed; its data stays in the engine"
            )
        elif name not in old:
            yield DeclarationChange(Compatibility.COMPATIBLE, what, "it is new")
        else:
            yield from changes_of_type(what, old[name], new[name], further)


def _functions(old: App, new: App) -> Iterator[DeclarationChange]:
    """Compare the functions that run on a schedule, or on a leader."""
    before = old.declared(Schedule)
    after = new.declared(Schedule)
    for had, has in (
        (before.keys(), after.keys()),
        (old.declared(LeaderFunction).keys(), new.declared(LeaderFunction).keys()),
    ):
        for name in had ^ has:
            version, state = ("old", "gone") if name in had else ("new", "new")
            reason = f"it is {state}: until the end of the upgrade, the {version} nodes run it"
            yield DeclarationChange(Compatibility.COMPATIBLE, f"the function {name!r}", reason)
    for name in before.keys() & after.keys():
        one = before[name]
        other = after[name]
        what = f"the function {name!r}"
        if str(one._timing) != str(other._timing):
            reason = "its schedule has changed: until the end of the upgrade, it runs at the times of both"
            yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)
        if one.policy != other.policy:
            reason = "its policy has changed: until the end of the upgrade, it depends on the node"
            yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)


def _workflows(old: App, new: App) -> Iterator[DeclarationChange]:
    before = declared_workflows(old)
    after = declared_workflows(new)
    for name in before.keys() - after.keys():
        version = name if "@" in name else f"{name}@1"
        reason = (
            "its unfinished runs need it: first release a version that starts none, and remove it when the "
            f"last one has ended: `coterie runs count TARGET --task {version}` counts them"
        )
        yield DeclarationChange(Compatibility.TWO_STEPS, f"the {before[name].kind} {name!r}", reason)
    for name in after.keys() - before.keys():
        what = f"the {after[name].kind} {name!r}"
        yield DeclarationChange(Compatibility.COMPATIBLE, what, "it is new: only new nodes run it")
    for name in before.keys() & after.keys():
        what = f"the {after[name].kind} {name!r}"
        yield from _workflow(what, before[name], after[name])


def _workflow(
    what: str, old: DeclaredWorkflow[..., Any], new: DeclaredWorkflow[..., Any]
) -> Iterator[DeclarationChange]:
    for patch in sorted(set(old.patches) - set(new.patches)):
        reason = f"the patch {patch!r} was removed: remove it when the last run has ended that began with it"
        yield DeclarationChange(Compatibility.TWO_STEPS, what, reason)
    beside = f"declare the new one beside it: @app.{new.kind}(name={old.base!r}, version=...)"
    removed = next(removed_fields(new.arguments.info, old.arguments.info), "")
    problem = next(unreadable(new.arguments.info, old.arguments.info), "")
    if removed:
        reason = (
            f"the new version cannot continue runs of the old one: the field `{removed}` was removed from "
            f"its arguments; {beside}. If nothing else has changed, you can instead drop the field after "
            f"the upgrade: `coterie runs retry TARGET --task {old.base} --accept-changes`"
        )
        yield DeclarationChange(Compatibility.BREAKS, what, reason)
    elif problem:
        reason = f"the new version cannot continue runs of the old one: {problem}; {beside}"
        yield DeclarationChange(Compatibility.BREAKS, what, reason)
    elif outline(old.arguments.info) != outline(new.arguments.info) or set(new.patches) - set(old.patches):
        reason = "its parameters or patches have changed: old nodes leave runs of the new version to new ones"
        yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)
    yield from changes_of_type(f"the result of {what}", old.result.info, new.result.info)


def _signals_and_queries(old: App, new: App) -> Iterator[DeclarationChange]:
    for name in old.declared(Signal).keys() - new.declared(Signal).keys():
        reason = "unfinished runs may wait for it: remove it when the last one has ended"
        yield DeclarationChange(Compatibility.TWO_STEPS, f"the signal {name!r}", reason)
    for name in new.declared(Signal).keys() - old.declared(Signal).keys():
        yield DeclarationChange(Compatibility.COMPATIBLE, f"the signal {name!r}", "it is new")
    for name in old.declared(Signal).keys() & new.declared(Signal).keys():
        before = old.declared(Signal)[name]._codec.info
        after = new.declared(Signal)[name]._codec.info
        yield from changes_of_type(f"the signal {name!r}", before, after)
    old_queries = {name: each._codec.info for name, each in old.declared(Query).items()}
    new_queries = {name: each._codec.info for name, each in new.declared(Query).items()}
    yield from _stored("query", old_queries, new_queries)
    old_outputs = {name: each._codec.info for name, each in old.declared(Output).items()}
    new_outputs = {name: each._codec.info for name, each in new.declared(Output).items()}
    yield from _stored("output", old_outputs, new_outputs)


def _queues(old: App, new: App) -> Iterator[DeclarationChange]:
    before = old.declared(Queue)
    after = new.declared(Queue)
    for name in before.keys() - after.keys():
        reason = "runs may wait in it: first release a version that starts none in it, then remove it"
        yield DeclarationChange(Compatibility.TWO_STEPS, f"the queue {name!r}", reason)
    for name in after.keys() - before.keys():
        yield DeclarationChange(
            Compatibility.COMPATIBLE, f"the queue {name!r}", "it is new: only new nodes take runs from it"
        )
    for name in before.keys() & after.keys():
        if _settings_of(before[name]) != _settings_of(after[name]):
            reason = "its limits have changed: until the end of the upgrade, each version enforces its own"
            yield DeclarationChange(Compatibility.COMPATIBLE, f"the queue {name!r}", reason)


def _settings_of(queue: Queue) -> tuple[Limits, bool]:
    return Limits.of(queue), queue.release_while_waiting


def _locks(old: App, new: App) -> Iterator[DeclarationChange]:
    """Compare the locks and semaphores that each version creates at import time."""
    for name in old.state(NamedLocks).keys() - new.state(NamedLocks).keys():
        reason = (
            "new nodes do not wait for it while old ones hold it: first release a version that takes both"
        )
        yield DeclarationChange(Compatibility.TWO_STEPS, f"the {name}", reason)
    for name in new.state(NamedLocks).keys() - old.state(NamedLocks).keys():
        yield DeclarationChange(
            Compatibility.COMPATIBLE, f"the {name}", "it is new: old nodes do not wait for it"
        )
    for name in old.state(NamedLocks).keys() & new.state(NamedLocks).keys():
        before = getattr(old.state(NamedLocks)[name], "permits", None)
        after = getattr(new.state(NamedLocks)[name], "permits", None)
        if before != after:
            reason = f"each version enforces its own number of permits, {before} and {after}"
            yield DeclarationChange(Compatibility.COMPATIBLE, f"the {name}", reason)


def _errors(old: App, new: App) -> Iterator[DeclarationChange]:
    before = {name for name, _, _ in old._errors.declared()}
    after = {name for name, _, _ in new._errors.declared()}
    for name in before ^ after:
        reason = "callers of the other version get it as a `RemoteError`"
        yield DeclarationChange(Compatibility.COMPATIBLE, f"the error {name}", reason)
