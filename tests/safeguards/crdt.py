"""The safeguards of the mergeable types: their stamps, tombstones and garbage collection."""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Any

import pytest

from coterie.state import crdt
from coterie.state.crdt import Dot, Entries, Kind, VersionVector, paths, untyped
from coterie.state.crdt.entries import Draft

from .switches import safeguard
from .wrapping import around


def _everything_in(entries: Entries) -> VersionVector:
    return VersionVector(sorted(entry[1:3] for entry in entries))


@safeguard("register stamps")
def stamp_all_writes_alike(patch: pytest.MonkeyPatch) -> None:
    """Of concurrent writes to a register, the greatest value wins, and not the latest."""

    @around(patch, Kind, "update")
    def _(update: Any, kind: Kind[Any], entries: Entries, fn: Any, dot: Dot, _now_s: float) -> Any:
        return update(kind, entries, fn, dot, 0)


@safeguard("a delete keeps tombstones")
def delete_tombstones(patch: pytest.MonkeyPatch) -> None:
    """Deleting a key lets additions win against removals that they have not seen."""

    def clear(draft: Draft, prefix: bytes, where: Callable[[Any], bool] = bool) -> None:
        draft.drop(filter(where, draft.entries.under(prefix)))

    patch.setattr(Draft, "clear", clear)


@safeguard("tombstones of resets")
def reset_without_tombstones(patch: pytest.MonkeyPatch) -> None:
    """A total that its writer continues concurrently with a reset counts in full."""

    @around(patch, Draft, "put")
    def _(put: Any, draft: Draft, path: bytes, *more: Any) -> None:
        if not path.startswith(paths.head(path) + paths.RESET):
            put(draft, path, *more)


@safeguard("tombstones stay while their totals do")
def collect_needed_tombstones(patch: pytest.MonkeyPatch) -> None:
    """The tombstone of a reset is collected although the total that it reduces is still there."""
    patch.setattr(untyped, "spent_resets", lambda entries, path: entries.under(path + paths.RESET))


@safeguard("only stable tombstones are collected")
def collect_unstable_tombstones(patch: pytest.MonkeyPatch) -> None:
    """A tombstone is collected before every replica has seen it."""

    @around(patch, crdt, "collect")
    def _(
        collect: Any, entries: Entries, dot: Dot, _stable: VersionVector, *rest: Any, **options: Any
    ) -> Any:
        return collect(entries, dot, _everything_in(entries), *rest, **options)


@safeguard("only stable claims are folded")
def fold_unstable_claims(patch: pytest.MonkeyPatch) -> None:
    """Totals are folded while a concurrent reset or claim may still arrive."""

    @around(patch, untyped, "fold")
    def _(fold: Any, draft: Draft, path: bytes, _stable: VersionVector, ended: Container[int]) -> None:
        fold(draft, path, _everything_in(draft.entries), ended)


@safeguard("only ended writers are folded")
def fold_running_writers(patch: pytest.MonkeyPatch) -> None:
    """A total is folded although its writer still adds to it."""

    @around(patch, untyped, "fold")
    def _(fold: Any, draft: Draft, path: bytes, stable: VersionVector, _ended: Container[int]) -> None:
        fold(draft, path, stable, {entry[1] for entry in draft.entries.at(path)} - {draft.dot[0]})


@safeguard("claims of ended writers are dropped")
def keep_abandoned_claims(patch: pytest.MonkeyPatch) -> None:
    """A fold that a crash has interrupted blocks all later ones."""

    @around(patch, untyped, "fold")
    def _(fold: Any, draft: Draft, path: bytes, stable: VersionVector, ended: set[int]) -> None:
        fold(draft, path, stable, ended - {claim[1] for claim in draft.entries.at(path + paths.CLAIM)})
