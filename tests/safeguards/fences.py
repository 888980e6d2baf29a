"""Fences and checks of versions, which refuse the writes of a former owner or of a stale reader."""

from typing import Any

import pytest
from msgspec.structs import replace

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.locks import Lease, queueing
from coterie._core.locks.lock_machine import Granted, Removed, Waiting
from coterie._core.maps.draft import Draft
from coterie._core.ports.store import Check, Commit
from coterie._core.schedules import runner

from .switches import safeguard
from .wrapping import around


@safeguard("workflows: fence")
def write_without_a_fence(patch: pytest.MonkeyPatch) -> None:
    """A node that was replaced, or whose run was cancelled, may still write."""

    @around(patch, MemoryStore, "commit")
    def _(commit: Any, store: MemoryStore, sent: Commit) -> Any:
        if not any(put.key.split("/")[1:3] == ["runs", "own"] for put in sent.puts):  # Claims stay exclusive.
            sent = replace(sent, checks=tuple(each for each in sent.checks if "/run/" not in each.key))
        return commit(store, sent)


@safeguard("events: fence")
def consume_without_a_fence(patch: pytest.MonkeyPatch) -> None:
    """A node that has lost its partition can write anything."""
    patch.setattr("coterie.events.partitions.groups.Ownership.checks", ())


@safeguard("locks: fencing")
def no_fence(patch: pytest.MonkeyPatch) -> None:
    """Writes demand nothing."""
    patch.setattr(Lease, "_checks", property(lambda self: ()))
    patch.setattr(Lease, "fences", property(lambda self: ()))


@safeguard("locks: a write checks its lease")
def fence_alone(patch: pytest.MonkeyPatch) -> None:
    """A write demands that no later token was seen, but not that its own lease is still there."""
    patch.setattr(Lease, "_checks", property(lambda self: ()))
    patch.setattr(queueing, "QUEUE_FENCE", "")


@safeguard("locks: rising tokens")
def tokens_stand_still(patch: pytest.MonkeyPatch) -> None:
    """Each acquisition has the same token."""
    fence_alone(patch)
    before = Lease.__init__

    def begin(self: Lease, name: str, node_lease: Any, key: str, token: int, **others: Any) -> None:
        before(self, name, node_lease, key, 1, **others)

    patch.setattr(Lease, "__init__", begin)


@safeguard("locks: one holder")
def two_at_once(patch: pytest.MonkeyPatch) -> None:
    """The second in the queue holds as well."""
    correct = queueing.decide

    def decide(queue: Any, id_: str) -> Granted | Waiting | Removed:
        ordered = sorted(queue, key=lambda each: each.version)
        return Granted(0) if id_ in {each.id for each in ordered[:2]} else correct(ordered, id_)

    patch.setattr(queueing, "decide", decide)


@safeguard("actors: saving on the version that was read")
def overwrite_the_state(patch: pytest.MonkeyPatch) -> None:
    """An actor saves its state over a version that it has never read."""
    from coterie.actors.saving import Saver

    commit = Saver._commit

    async def overwrite(saver: Saver, batch: Any) -> None:
        actor = saver._actor
        actor.version = await actor.resources.spec._states.put(actor.key, 1)
        await commit(saver, batch)

    patch.setattr(Saver, "_commit", overwrite)


@safeguard("fence of a two-phase commit")
def decide_too_late(patch: pytest.MonkeyPatch) -> None:
    """The commit does not demand that the record is unchanged."""

    @around(patch, Draft, "checks")
    def _(checks: Any, draft: Draft) -> tuple[Check, ...]:
        return tuple(each for each in checks(draft) if "/two-phase/" not in each.key)


@safeguard("checks of entries")
def ignore_versions(patch: pytest.MonkeyPatch) -> None:
    """A commit succeeds although an entry that it has read has changed."""

    @around(patch, MemoryStore, "commit")
    def _(commit: Any, store: MemoryStore, sent: Commit) -> Any:
        return commit(store, replace(sent, checks=tuple(c for c in sent.checks if "/map/" not in c.key)))


@safeguard("ticks: one node decides")
def decide_ticks_unchecked(patch: pytest.MonkeyPatch) -> None:
    """A node writes the record of a schedule whatever it has become, so several nodes run one tick."""
    patch.setattr(runner, "Draft", type("Unchecked", (Draft,), {"checks": lambda _: ()}))
