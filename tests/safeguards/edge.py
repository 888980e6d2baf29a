"""The safeguards of edge nodes, and those of the centre against them."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import pytest
from msgspec.structs import replace

from coterie.edge import block, copy, registry, relay, session
from coterie.edge.connection import CentreConnection
from coterie.edge.copy import Copy
from coterie.edge.disk import Disk
from coterie.edge.protocol import FIRST_WRITER, Changes, Hello
from coterie.edge.quotas import Throttle
from coterie.edge.registry import Registry
from coterie.edge.session import EdgeSession
from coterie.state.crdt import Kind
from coterie.state.merged.logged import Logged, Uploaded
from coterie.state.merged.patches import Patch

from .switches import safeguard
from .wrapping import Altered, around, await_nothing, nothing


def _authorize_all(method: Any, edge: EdgeSession, *args: Any) -> Any:
    runtime = Altered(edge._runtime, operations=Altered(None, authorize=nothing))
    return method(Altered(edge, _runtime=runtime), *args)


@safeguard("edges upload")
def upload_nothing(patch: pytest.MonkeyPatch) -> None:
    """An edge reports its updates as sent, but leaves out their entries."""
    patch.setattr(copy, "_with_removals", lambda _pending, _added: ([], False))


@safeguard("edges download")
def download_nothing(patch: pytest.MonkeyPatch) -> None:
    """An edge ignores the changes of the centre."""

    @around(patch, CentreConnection, "ask")
    async def _(ask: Any, *args: Any) -> Any:
        answer = await ask(*args)
        return replace(answer, patches=[]) if isinstance(answer, Changes) else answer


@safeguard("edges have unique writers")
def share_one_writer(patch: pytest.MonkeyPatch) -> None:
    """All edges use the same dots, at every start."""

    @around(patch, Disk, "__init__")
    def _(init: Any, disk: Disk, runtime: Any) -> None:
        init(disk, runtime)
        disk.writer = FIRST_WRITER + 1


@safeguard("one disk continues a writer")
def accept_any_token(patch: pytest.MonkeyPatch) -> None:
    """A restored disk continues a writer, and so uses its dots again."""
    patch.setattr(registry, "hmac", Altered(None, compare_digest=lambda *_tokens: True))


@safeguard("edges keep unsent writes")
def forget_unsent_writes(patch: pytest.MonkeyPatch) -> None:
    """A download removes the writes that the centre has not received."""
    around(patch, Copy, "rebase")(
        lambda rebase, own, mirrors: rebase(Altered(own, _arrived=lambda _: True), mirrors)
    )


@safeguard("edges keep unsent removals")
def forget_unsent_removals(patch: pytest.MonkeyPatch) -> None:
    """A download brings back what the edge has removed meanwhile."""

    @around(patch, Copy, "rebase")
    def _(rebase: Any, own: Copy, mirrors: Any) -> Any:
        async def restore(patches: list[Patch], author: int) -> None:
            await own._patch(patches, author)
            await own._patch(
                [Patch(own._value + key, list(mirror), []) for key, mirror in mirrors.items()], author
            )

        return rebase(Altered(own, _patch=restore), mirrors)


@safeguard("edges hold removals for a stale node")
def hold_no_removals(patch: pytest.MonkeyPatch) -> None:
    """A removal is forgotten if the centre node has not received what it removes."""

    @around(patch, Patch, "between")
    def _(between: Any, key: str, old: Any, new: Any) -> Any:
        return between(key, old, () if key.startswith(copy._HELD) else new)


@safeguard("edges make up for missed resets")
def miss_resets(patch: pytest.MonkeyPatch) -> None:
    """A total that the centre has reset counts again once its edge continues it."""
    patch.setattr(copy, "missed_resets", lambda *_args: ())


@safeguard("a narrower edge gives up its writers")
def keep_writers_when_narrowing(patch: pytest.MonkeyPatch) -> None:
    """Entries that an edge has evicted count as removed."""

    @around(patch, Copy, "narrow")
    def _(narrow: Any, own: Copy) -> None:
        writers = own.scope.writers
        narrow(own)
        own.scope.writers = writers


@safeguard("an edge uploads before it narrows")
def narrow_at_once(patch: pytest.MonkeyPatch) -> None:
    """Unsent changes outside the new subscription are lost."""
    around(patch, Copy, "narrow")(lambda narrow, own: narrow(Altered(own, pending=dict)))


@safeguard("ticks of edges run at most once")
def repeat_ticks(patch: pytest.MonkeyPatch) -> None:
    """A tick that fails offline runs again, although no journal covers its writes."""
    patch.setattr(block, "_at_most_once", lambda schedule: schedule)


@safeguard("stale centre nodes refuse edges")
def ignore_horizons(patch: pytest.MonkeyPatch) -> None:
    """A centre node takes an edge back in time."""

    @around(patch, EdgeSession, "_greet")
    def _(greet: Any, edge: EdgeSession, hello: Hello) -> Any:
        maps = {name: replace(wanted, horizon=(0, 0)) for name, wanted in hello.maps.items()}
        return greet(edge, replace(hello, maps=maps))


@safeguard("an upload follows the last one")
def take_overlapping_uploads(patch: pytest.MonkeyPatch) -> None:
    """An upload that comes twice brings back an entry that was removed in between."""

    @around(patch, Logged, "take")
    def _(take: Any, logged: Logged, stored: Any, record: Any) -> Any:
        if isinstance(record, Uploaded):
            spans = {writer: (logged.seen.get(writer, 0), last) for writer, (_, last) in record.spans.items()}
            record = replace(record, spans=spans)
        return take(logged, stored, record)


@safeguard("edges send again what a restore has lost")
def drop_what_the_centre_lacks(patch: pytest.MonkeyPatch) -> None:
    """An edge takes the entries of its earlier starts for deleted."""
    patch.setattr(Copy, "begin_generation", await_nothing)
    patch.setattr(Copy, "centre_has_gone_back", False)


@safeguard("edges need a rule")
def admit_without_a_rule(patch: pytest.MonkeyPatch) -> None:
    """An edge uses every map and method that has no rule."""
    for module in (relay, session):
        patch.setattr(module, "admit", nothing)


@safeguard("edges need the right to read")
def let_edges_read(patch: pytest.MonkeyPatch) -> None:
    """An edge subscribes to any prefix."""
    around(patch, EdgeSession, "_greet")(_authorize_all)


@safeguard("edges need the right to write")
def let_edges_write(patch: pytest.MonkeyPatch) -> None:
    """An edge changes any key that it may read."""
    around(patch, EdgeSession, "_checked")(_authorize_all)


@safeguard("edges call for their own tenant")
def ignore_the_tenant_of_calls(patch: pytest.MonkeyPatch) -> None:
    """A call for another tenant is not refused."""
    patch.setattr(relay, "for_tenant", nullcontext)


@safeguard("writers belong to one principal")
def share_writers(patch: pytest.MonkeyPatch) -> None:
    """An edge raises the numbers of another, whose uploads then count as seen."""
    patch.setattr(Registry, "claim", await_nothing)


@safeguard("uploads have only their own dots")
def accept_forged_dots(patch: pytest.MonkeyPatch) -> None:
    """An edge writes entries in the name of another."""

    @around(patch, session, "check_upload")
    def _(check: Any, patches: list[Patch], *more: Any) -> None:
        check([replace(each, added=[]) for each in patches], *more)


@safeguard("uploads are readable")
def accept_garbage(patch: pytest.MonkeyPatch) -> None:
    """An edge stores values that no node can decode."""
    patch.setattr(Kind, "check", nothing)


@safeguard("quotas of edges span nodes")
def count_only_known_writers(patch: pytest.MonkeyPatch) -> None:
    """An edge gets a new quota on each node, and after each restart."""
    around(patch, Registry, "writers_of")(
        lambda writers_of, known, who, _writers: writers_of(known, who, set())
    )


@safeguard("busy edges are throttled")
def never_throttle(patch: pytest.MonkeyPatch) -> None:
    """One edge can take all the time of a centre node."""
    patch.setattr(Throttle, "charge", lambda _throttle, _work_s: None)
