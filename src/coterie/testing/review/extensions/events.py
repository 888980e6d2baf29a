"""The design review's support for topics, consumer groups and views."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any
from urllib.parse import urlsplit

from coterie._core.maps import Transaction
from coterie._core.node import App
from coterie.events import Subscription, Topic, View
from coterie.events.formats.base import TypedFormat

from ..changes import Compatibility, DeclarationChange, changes_of_type
from ..program import DeclaredPart, Part, ReviewedProgram, Support


class _Events(Support):
    batches: Sequence[tuple[type, str, str]] = ((Topic, "publish", "publish_many"),)

    def parts(self, program: ReviewedProgram) -> Iterator[DeclaredPart]:
        for name, group in program.app.declared(Subscription).items():
            given = (None, Transaction) if group._transaction else ()
            yield Part("handler", name, group.timeout_s, group.repeatable), group.handler, given

    def has_topics(self, app: App) -> bool:
        return bool(app.declared(Topic))

    def changes(self, old: App, new: App) -> Iterable[DeclarationChange]:
        return [*_topics(old, new), *_groups(old, new), *_views(old, new)]


def _topics(old: App, new: App) -> Iterator[DeclarationChange]:
    for name in old.declared(Topic).keys() - new.declared(Topic).keys():
        reason = "old nodes may still publish to it: first release a version that does not, then remove it"
        yield DeclarationChange(Compatibility.TWO_STEPS, f"the topic {name!r}", reason)
    for name in new.declared(Topic).keys() - old.declared(Topic).keys():
        yield DeclarationChange(
            Compatibility.COMPATIBLE, f"the topic {name!r}", "it is new: only new nodes handle its events"
        )
    for name in old.declared(Topic).keys() & new.declared(Topic).keys():
        yield from _topic(f"the topic {name!r}", old.declared(Topic)[name], new.declared(Topic)[name])


def _topic(what: str, old: Topic[Any], new: Topic[Any]) -> Iterator[DeclarationChange]:
    yield from _event_types(what, old, new)
    before = urlsplit(old.at)
    after = urlsplit(new.at)
    if before.path != after.path or before.scheme.rstrip("s") != after.scheme.rstrip("s"):  # s: with TLS
        reason = "it has moved, and the offsets of its groups belong to the old place: declare a new topic"
        yield DeclarationChange(Compatibility.BREAKS, what, reason)
    elif old._declared_partitions != new._declared_partitions and not new.at:
        most = max(old._declared_partitions, new._declared_partitions)
        yield DeclarationChange(
            Compatibility.COMPATIBLE, what, f"it will have {most} partitions: their number can only grow"
        )
    elif old.at != new.at:
        yield DeclarationChange(
            Compatibility.COMPATIBLE, what, "its URL has changed: it must lead to the same brokers"
        )
    was = type(old.format).__name__
    if was != type(new.format).__name__:
        yield DeclarationChange(
            Compatibility.BREAKS, what, f"its stored events have the format {was}: declare a new topic"
        )
    if old._has_keys != new._has_keys:
        reason = "only one version gives its events keys: those of the other are handled in any order"
        yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)
    if old.retention_s != new.retention_s:
        shorter_s = min(old.retention_s, new.retention_s)
        reason = f"its retention has changed: events older than {shorter_s:g} s may be deleted at once"
        yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)


def _event_types(what: str, old: Topic[Any], new: Topic[Any]) -> Iterator[DeclarationChange]:
    further = "; old handlers do not see new fields"
    before = old.format._types.codecs if isinstance(old.format, TypedFormat) else {"": old._codec}
    after = new.format._types.codecs if isinstance(new.format, TypedFormat) else {"": new._codec}
    if "" in before or "" in after:  # One version does not name its types.
        yield from changes_of_type(what, old._codec.info, new._codec.info, further)
        return
    for name in sorted(before.keys() & after.keys()):
        yield from changes_of_type(what, before[name].info, after[name].info, further)
    for name in sorted(after.keys() - before.keys()):
        if old._skips_types:
            reason = f"old nodes skip the added type {name!r}: groups get those events late, from new nodes"
            yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)
        else:
            advice = "finish this release before anybody publishes it"
            reason = f"old nodes cannot decode the added type {name!r}: {advice}"
            yield DeclarationChange(Compatibility.TWO_STEPS, what, reason)
    for name in sorted(before.keys() - after.keys()):
        if new._skips_types:
            yield DeclarationChange(Compatibility.COMPATIBLE, what, f"new nodes skip the type {name!r}")
        else:
            yield DeclarationChange(Compatibility.BREAKS, what, f"new nodes cannot decode the type {name!r}")


def _groups(old: App, new: App) -> Iterator[DeclarationChange]:
    of_views: set[str] = set()
    for view in (*old.declared(View).values(), *new.declared(View).values()):
        of_views.update(each.name for each in view._subscriptions)
    for name in (old.declared(Subscription).keys() | new.declared(Subscription).keys()) - of_views:
        before = old.declared(Subscription).get(name)
        after = new.declared(Subscription).get(name)
        if after is None:
            reason = "it was removed: once the last old node has stopped, its events are no longer handled"
        elif before is None:
            reason = f"it is new and starts at {after.start}: if you renamed a group, its progress is lost"
        elif (before.ordered, before._transaction is None) != (after.ordered, after._transaction is None):
            reason = "it is ordered, or has a transaction, in one version only: expect the weaker promise"
        elif before.start != after.start:
            reason = "changing start= does not move a group that has run: use `coterie topics replay`"
        else:
            continue
        yield DeclarationChange(Compatibility.COMPATIBLE, f"the group {name!r}", reason)


def _views(old: App, new: App) -> Iterator[DeclarationChange]:
    for name in old.declared(View).keys() & new.declared(View).keys():
        before = old.declared(View)[name]
        after = new.declared(View)[name]
        what = f"the view {name!r}"
        read = [each.topic.name for each in before._subscriptions]
        reads = [each.topic.name for each in after._subscriptions]
        was = before._operator.window and before._operator.window._shape
        now = after._operator.window and after._operator.window._shape
        if read != reads:
            yield DeclarationChange(
                Compatibility.BREAKS, what, "it reads other topics: declare a new view next to it"
            )
        elif before._operator.kind != after._operator.kind:
            yield DeclarationChange(
                Compatibility.BREAKS, what, f"it was {before._operator.kind}: give it another name"
            )
        elif before.version != after.version:
            reason = f"version {after.version} is rebuilt, and refuses to start if it lacks events for that"
            yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)
        elif was != now:
            yield DeclarationChange(
                Compatibility.BREAKS, what, "its state is for another window: raise its version"
            )


SUPPORT = _Events()
