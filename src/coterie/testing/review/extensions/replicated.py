"""The design review's support for eventual, causal and large maps."""

from collections.abc import Iterator, Mapping

from coterie._core.maps import StrongMap
from coterie._core.node import App
from coterie.replicated import LargeMap, MergedMap
from coterie.replicated.crdt.shapes import mismatch, shape_of

from ..changes import Compatibility, DeclarationChange, changes_of_type
from ..program import Support


class _Replicated(Support):
    def maps(self, app: App) -> Mapping[str, str]:
        merged = {name: each.consistency for name, each in app.declared(MergedMap).items()}
        return merged | dict.fromkeys(app.declared(LargeMap), "large")

    def changes(self, old: App, new: App) -> Iterator[DeclarationChange]:
        before = {**old.declared(MergedMap), **old.declared(LargeMap)}
        after = {**new.declared(MergedMap), **new.declared(LargeMap)}
        for name in (before.keys() & new.declared(StrongMap).keys()) | (
            after.keys() & old.declared(StrongMap).keys()
        ):
            yield DeclarationChange(
                Compatibility.BREAKS, f"the map {name!r}", "its consistency has changed: use a new name"
            )
        for name in before.keys() & after.keys():
            what = f"the map {name!r}"
            a = before[name]
            b = after[name]
            if a._log != b._log or type(a) is not type(b):
                yield DeclarationChange(
                    Compatibility.BREAKS, what, "its consistency has changed: use a new name"
                )
                continue
            reason = mismatch(shape_of(b._kind), shape_of(a._kind))
            if reason:
                yield DeclarationChange(
                    Compatibility.BREAKS, what, f"new nodes will not start on its data: {reason}"
                )
            else:
                for path in sorted(a._kind.codecs.keys() & b._kind.codecs.keys()):
                    yield from changes_of_type(what, a._kind.codecs[path].info, b._kind.codecs[path].info)


SUPPORT = _Replicated()
