"""Compares two versions of an app: can their nodes run side by side, as they do in every rolling upgrade?"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlsplit

import msgspec

from coterie.services import MethodSpec, ParameterSpec
from coterie.services.contracts import Export
from coterie.events import Topic
from coterie._core.ports.codec import fields_of, parts
from coterie.replicated.crdt.shapes import mismatch, shape_of
from coterie.replicated.large.maps import LargeMap
from coterie.replicated.merged.maps import MergedMap
from coterie._core.work.schedules import Schedule
from coterie._core.work.workflows import Query, Queue, Workflow
from coterie._core.node.app import App
from .type_changes import unreadable

__all__ = ["Change", "Verdict", "compare"]


class Verdict(enum.StrEnum):
    """What a change means while both versions run."""

    COMPATIBLE = "compatible"
    TWO_STEPS = "two steps"
    """It takes two releases, each of which is compatible."""
    BREAKS = "breaks"
    """The new version cannot read what the old one has written."""


class Change(msgspec.Struct, frozen=True):
    """A difference between the declarations of two versions."""

    verdict: Verdict
    what: str
    """What has changed: `Shop.buy(count)` or `the map 'stock'`."""
    reason: str


def compare(old: App, new: App) -> list[Change]:
    """Return what has changed from `old` to `new`, the worst first."""
    parts = (
        _names,
        _payload_codec,
        _services,
        _exports,
        _maps,
        _merged_maps,
        _functions,
        _workflows,
        _signals_and_queries,
        _queues,
        _topics,
        _groups,
        _views,
        _locks,
        _errors,
    )
    changes = [change for part in parts for change in part(old, new)]
    order = list(Verdict)
    return sorted(changes, key=lambda change: (-order.index(change.verdict), change.what))


def _names(old: App, new: App) -> Iterator[Change]:
    if old.name != new.name:
        reason = f"it was {old.name!r}: the new version finds neither the old nodes nor their data"
        yield Change(Verdict.BREAKS, f"the name of the app, {new.name!r}", reason)


def _payload_codec(old: App, new: App) -> Iterator[Change]:
    if new.payload_hook.is_active and not old.payload_hook.is_active:
        reason = "it is new, and old nodes cannot read what new ones write: stop all old nodes first"
        yield Change(Verdict.BREAKS, "the payload codec", reason)
    elif old.payload_hook.is_active and not new.payload_hook.is_active:
        yield Change(
            Verdict.BREAKS, "the payload codec", "it is gone, so all that it has encoded is unreadable"
        )


def _services(old: App, new: App) -> Iterator[Change]:
    before, after = _methods(old), _methods(new)
    for name in before.keys() - after.keys():
        reason = "old callers still need it: first release a version that does not call it, then remove it"
        yield Change(Verdict.TWO_STEPS, name, reason)
    for name in after.keys() - before.keys():
        yield Change(Verdict.COMPATIBLE, name, "it is new: calls go to the nodes that have it")
    for name in before.keys() & after.keys():
        yield from _method(before[name], after[name])


def _exports(old: App, new: App) -> Iterator[Change]:
    for name, export in old.declared(Export).items():
        for version in export.versions:
            if not new.declared(Export).get(name, Export(name, ())).satisfies(version):
                reason = "other apps may still ask for it: export it until all of them have moved on"
                yield Change(Verdict.TWO_STEPS, f"the export {name} {version}", reason)


def _methods(app: App) -> dict[str, MethodSpec]:
    return {method.target: method for spec in app.services.values() for method in spec.methods.values()}


def _method(old: MethodSpec, new: MethodSpec) -> Iterator[Change]:
    if old.streaming != new.streaming:
        reason = "it returns a stream in one version only: give the new method another name"
        yield Change(Verdict.TWO_STEPS, new.target, reason)
        return
    before, after = ({each.name: each for each in method.parameters} for method in (old, new))
    for name in before.keys() | after.keys():
        yield from _parameter(new, name, before.get(name), after.get(name))
    written = {field.name: field.type for field in fields_of(old.arguments_json.info)}
    for field in fields_of(new.arguments_json.info):
        if field.name in written:
            yield from _type(f"{new.target}({field.name})", written[field.name], field.type)
    yield from _type(f"the result of {new.target}", old.result.info, new.result.info)


def _parameter(
    method: MethodSpec, name: str, old: ParameterSpec | None, new: ParameterSpec | None
) -> Iterator[Change]:
    what = f"{method.target}({name})"
    if new is None:
        reason = "old callers may still give it: first release a version that does not, then remove it"
        yield Change(Verdict.TWO_STEPS, what, reason)
    elif old is None and new.required:
        reason = "old callers do not give it: first release it with a default, then remove the default"
        yield Change(Verdict.TWO_STEPS, what, reason)
    elif old is None:
        reason = "it is new: calls that give it go to the nodes that know it"
        yield Change(Verdict.COMPATIBLE, what, reason)
    elif new.required and not old.required:
        reason = "old callers may leave it out: first release a version that always gives it"
        yield Change(Verdict.TWO_STEPS, what, reason)
    elif old.required != new.required or old.default != new.default:
        reason = "the default has changed: until the end of the upgrade it depends on the node that answers"
        yield Change(Verdict.COMPATIBLE, what, reason)


def _maps(old: App, new: App) -> Iterator[Change]:
    before, after = ({name: each.codec.info for name, each in app.maps.items()} for app in (old, new))
    put = "; an old node removes new fields only if it puts an entry that it has not read"
    yield from _stored("map", before, after, put)


def _merged_maps(old: App, new: App) -> Iterator[Change]:
    before, after = ({**app.declared(MergedMap), **app.declared(LargeMap)} for app in (old, new))
    for name in (before.keys() & new.maps.keys()) | (after.keys() & old.maps.keys()):
        yield Change(Verdict.BREAKS, f"the map {name!r}", "its consistency has changed: use a new name")
    for name in before.keys() & after.keys():
        what, a, b = f"the map {name!r}", before[name], after[name]
        if a.log != b.log or type(a) is not type(b):
            yield Change(Verdict.BREAKS, what, "its consistency has changed: use a new name")
        elif reason := mismatch(shape_of(b.kind), shape_of(a.kind)):
            yield Change(Verdict.BREAKS, what, f"new nodes will not start on its data: {reason}")
        else:
            for path in sorted(a.kind.codecs.keys() & b.kind.codecs.keys()):
                yield from _type(what, a.kind.codecs[path].info, b.kind.codecs[path].info)


def _stored(kind: str, old: Mapping[str, Any], new: Mapping[str, Any], further: str = "") -> Iterator[Change]:
    """Compare things that keep values, given the types of the values by name."""
    for name in old.keys() | new.keys():
        what = f"the {kind} {name!r}"
        if name not in new:
            yield Change(Verdict.COMPATIBLE, what, "it is gone; its data stays in the engine")
        elif name not in old:
            yield Change(Verdict.COMPATIBLE, what, "it is new")
        else:
            yield from _type(what, old[name], new[name], further)


def _functions(old: App, new: App) -> Iterator[Change]:
    """Compare the functions that run on a schedule, or on a leader."""
    before, after = old.declared(Schedule), new.declared(Schedule)
    for had, has in ((before.keys(), after.keys()), (old.leaders.keys(), new.leaders.keys())):
        for name in had ^ has:
            version, state = ("old", "gone") if name in had else ("new", "new")
            reason = f"it is {state}: until the end of the upgrade, the {version} nodes run it"
            yield Change(Verdict.COMPATIBLE, f"the function {name!r}", reason)
    for name in before.keys() & after.keys():
        one, other, what = before[name], after[name], f"the function {name!r}"
        if str(one.timing) != str(other.timing):
            reason = "its schedule has changed: until the end of the upgrade, it runs at the times of both"
            yield Change(Verdict.COMPATIBLE, what, reason)
        if one.policy != other.policy:
            reason = "its policy has changed: until the end of the upgrade, it depends on the node"
            yield Change(Verdict.COMPATIBLE, what, reason)


def _workflows(old: App, new: App) -> Iterator[Change]:
    for name in old.workflows.keys() - new.workflows.keys():
        version = name if "@" in name else f"{name}@1"
        reason = (
            "its runs under way need it: first release a version that starts none, and remove it when the "
            f"last one has ended: `coterie workflows TARGET --workflow {version}` lists them"
        )
        yield Change(Verdict.TWO_STEPS, f"the {old.workflows[name].kind} {name!r}", reason)
    for name in new.workflows.keys() - old.workflows.keys():
        what = f"the {new.workflows[name].kind} {name!r}"
        yield Change(Verdict.COMPATIBLE, what, "it is new: only new nodes run it")
    for name in old.workflows.keys() & new.workflows.keys():
        what = f"the {new.workflows[name].kind} {name!r}"
        yield from _workflow(what, old.workflows[name], new.workflows[name])


def _workflow(what: str, old: Workflow[..., Any], new: Workflow[..., Any]) -> Iterator[Change]:
    for patch in sorted(set(old.patches) - set(new.patches)):
        reason = f"the patch {patch!r} is gone: remove it when the last run has ended that began with it"
        yield Change(Verdict.TWO_STEPS, what, reason)
    if problem := next(unreadable(new.arguments.info, old.arguments.info), ""):
        beside = f"declare the new one beside it: @app.{new.kind}(name={old.base!r}, version=...)"
        reason = f"the new version cannot go on with runs of the old one: {problem}; {beside}"
        yield Change(Verdict.BREAKS, what, reason)
    elif _outline(old.arguments.info) != _outline(new.arguments.info) or set(new.patches) - set(old.patches):
        reason = "its parameters or patches have changed: old nodes leave runs of the new version to new ones"
        yield Change(Verdict.COMPATIBLE, what, reason)
    yield from _type(f"the result of {what}", old.result.info, new.result.info)


def _signals_and_queries(old: App, new: App) -> Iterator[Change]:
    for name in old.signals.keys() - new.signals.keys():
        reason = "runs under way may wait for it: remove it when the last one has ended"
        yield Change(Verdict.TWO_STEPS, f"the signal {name!r}", reason)
    for name in new.signals.keys() - old.signals.keys():
        yield Change(Verdict.COMPATIBLE, f"the signal {name!r}", "it is new")
    for name in old.signals.keys() & new.signals.keys():
        before, after = old.signals[name].codec.info, new.signals[name].codec.info
        yield from _type(f"the signal {name!r}", before, after)
    shown, shows = (
        {name: query.codec.info for name, query in app.declared(Query).items()} for app in (old, new)
    )
    yield from _stored("query", shown, shows)


def _queues(old: App, new: App) -> Iterator[Change]:
    before, after = (app.declared(Queue) for app in (old, new))
    for name in before.keys() - after.keys():
        reason = "runs may wait in it: first release a version that starts none in it, then remove it"
        yield Change(Verdict.TWO_STEPS, f"the queue {name!r}", reason)
    for name in after.keys() - before.keys():
        yield Change(Verdict.COMPATIBLE, f"the queue {name!r}", "it is new: only new nodes take runs from it")
    for name in before.keys() & after.keys():
        if vars(before[name]) != vars(after[name]):
            reason = "its limits have changed: until the end of the upgrade, each version goes by its own"
            yield Change(Verdict.COMPATIBLE, f"the queue {name!r}", reason)


def _topics(old: App, new: App) -> Iterator[Change]:
    for name in old.topics.keys() - new.topics.keys():
        reason = "old nodes may still publish to it: first release a version that does not, then remove it"
        yield Change(Verdict.TWO_STEPS, f"the topic {name!r}", reason)
    for name in new.topics.keys() - old.topics.keys():
        yield Change(Verdict.COMPATIBLE, f"the topic {name!r}", "it is new: only new nodes handle its events")
    for name in old.topics.keys() & new.topics.keys():
        yield from _topic(f"the topic {name!r}", old.topics[name], new.topics[name])


def _topic(what: str, old: Topic[Any], new: Topic[Any]) -> Iterator[Change]:
    yield from _type(what, old.codec.info, new.codec.info, "; old handlers do not see new fields")
    before, after = urlsplit(old.at), urlsplit(new.at)
    if before.path != after.path or before.scheme.rstrip("s") != after.scheme.rstrip("s"):  # s: with TLS
        reason = "it has moved, and the offsets of its groups belong to the old place: declare a new topic"
        yield Change(Verdict.BREAKS, what, reason)
    elif old.declared_partitions != new.declared_partitions and not new.at:
        most = max(old.declared_partitions, new.declared_partitions)
        yield Change(Verdict.COMPATIBLE, what, f"it will have {most} partitions: their number can only grow")
    elif old.at != new.at:
        yield Change(Verdict.COMPATIBLE, what, "its URL has changed: it must lead to the same brokers")
    if (was := type(old.format).__name__) != type(new.format).__name__:
        yield Change(Verdict.BREAKS, what, f"its stored events have the format {was}: declare a new topic")
    if old.has_keys != new.has_keys:
        reason = "only one version gives its events keys: those of the other are handled in any order"
        yield Change(Verdict.COMPATIBLE, what, reason)
    if old.retention_s != new.retention_s:
        shorter_s = min(old.retention_s, new.retention_s)
        reason = f"its retention has changed: events older than {shorter_s:g} s may be deleted at once"
        yield Change(Verdict.COMPATIBLE, what, reason)


def _groups(old: App, new: App) -> Iterator[Change]:
    of_views = {each.name for app in (old, new) for view in app.views.values() for each in view.subscriptions}
    for name in (old.subscriptions.keys() | new.subscriptions.keys()) - of_views:
        before, after = old.subscriptions.get(name), new.subscriptions.get(name)
        if after is None:
            reason = "it is gone: once the last old node has stopped, nobody handles its events"
        elif before is None:
            reason = f"it is new and starts at {after.start}: if you renamed a group, its progress is lost"
        elif (before.ordered, before.transaction is None) != (after.ordered, after.transaction is None):
            reason = "it is ordered, or has a transaction, in one version only: expect the weaker promise"
        elif before.start != after.start:
            reason = "another start does not move a group that has run: use `coterie topics replay`"
        else:
            continue
        yield Change(Verdict.COMPATIBLE, f"the group {name!r}", reason)


def _views(old: App, new: App) -> Iterator[Change]:
    for name in old.views.keys() & new.views.keys():
        before, after, what = old.views[name], new.views[name], f"the view {name!r}"
        read, reads = ([each.topic.name for each in view.subscriptions] for view in (before, after))
        was, now = (each.operator.window and each.operator.window.shape for each in (before, after))
        if read != reads:
            yield Change(Verdict.BREAKS, what, "it reads other topics: declare a new view next to it")
        elif before.operator.kind != after.operator.kind:
            yield Change(Verdict.BREAKS, what, f"it was {before.operator.kind}: give it another name")
        elif before.version != after.version:
            reason = f"version {after.version} is rebuilt, and refuses to start if it lacks events for that"
            yield Change(Verdict.COMPATIBLE, what, reason)
        elif was != now:
            yield Change(Verdict.BREAKS, what, "its state is for another window: raise its version")


def _locks(old: App, new: App) -> Iterator[Change]:
    """Compare the locks that both versions name when they are imported."""
    for name in old.locks.keys() - new.locks.keys():
        reason = (
            "new nodes do not wait for it while old ones hold it: first release a version that takes both"
        )
        yield Change(Verdict.TWO_STEPS, f"the {name}", reason)
    for name in new.locks.keys() - old.locks.keys():
        yield Change(Verdict.COMPATIBLE, f"the {name}", "it is new: old nodes do not wait for it")
    for name in old.locks.keys() & new.locks.keys():
        before, after = (getattr(app.locks[name], "places", None) for app in (old, new))
        if before != after:
            reason = f"each version goes by its own number of places, {before} and {after}"
            yield Change(Verdict.COMPATIBLE, f"the {name}", reason)


def _errors(old: App, new: App) -> Iterator[Change]:
    before, after = ({name for name, _, _ in app.errors.declared()} for app in (old, new))
    for name in before ^ after:
        reason = "callers of the other version get it as a `RemoteError`"
        yield Change(Verdict.COMPATIBLE, f"the error {name}", reason)


def _type(what: str, old: Any, new: Any, further: str = "") -> Iterator[Change]:
    for problem in unreadable(new, old):
        hint = "declare something new beside it, and copy what is there"
        yield Change(
            Verdict.BREAKS, what, f"the new version cannot read what the old one writes: {problem}; {hint}"
        )
        return
    for problem in unreadable(old, new):
        hint = "first release a version that can read it and does not write it yet"
        yield Change(
            Verdict.TWO_STEPS,
            what,
            f"the old version cannot read what the new one may write: {problem}; {hint}",
        )
        return
    if _outline(old) != _outline(new):
        reason = f"its type has changed, and each version reads what the other writes{further}"
        yield Change(Verdict.COMPATIBLE, what, reason)


def _outline(info: Any) -> list[tuple[str, str]]:
    """Return the kinds and names of all that a type consists of."""
    return [(type(part).__name__, getattr(part, "encode_name", "")) for part in parts(info, in_models=True)]
