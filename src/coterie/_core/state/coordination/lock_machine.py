"""Who holds a lock: the decision, without I/O.

Each lock has a queue in the Store: one entry for each request, of a holder or a waiter, written once under
the lease of its node. The version of an entry is its place in the queue and, once the request is granted, its
fencing token, so tokens rise in the order in which the lock is held. When a node dies its entries vanish.

    exclusive   granted if no request is ahead             else it waits for the one before it
    shared      granted if no exclusive request is ahead   else it waits for the last exclusive one ahead
    semaphore   granted if fewer than `places` are ahead   else it waits until any of them is gone

The first two rows are the lock recipes of Hunt et al., "ZooKeeper: Wait-free coordination for Internet-scale
systems" (2010): each waiter watches one entry, so a release wakes only those that can continue.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable

import msgspec

from ...errors import CorruptData
from ...ports.store import ChangeBatch

__all__ = [
    "Granted",
    "LockRequest",
    "Mode",
    "Queued",
    "Removed",
    "Waiting",
    "apply_batch",
    "decide",
    "holders",
    "read_request",
]


class Mode(enum.StrEnum):
    """Whether others may hold the lock at the same time."""

    EXCLUSIVE = "exclusive"
    SHARED = "shared"


class LockRequest(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """What an entry of a queue says: how many may hold the lock together, and which task wants it."""

    mode: Mode = Mode.EXCLUSIVE
    places: int = 1
    """How many may hold at once; more than one for a semaphore."""
    node: str = ""
    owner: str = ""
    """The same for all requests of one task."""
    task: str = ""
    since: float = 0.0
    """Seconds since 1970, by the clock of the node."""
    work: bytes = b""
    """The same for all attempts at the execution that asks."""


class Queued(msgspec.Struct, frozen=True):
    """A request in the queue of a lock."""

    id: str
    version: int
    request: LockRequest

    def __str__(self) -> str:
        return f"{self.request.task or 'a task'} on {self.request.node or 'a node'}"


class Granted(msgspec.Struct, frozen=True):
    """The request holds the lock. `behind` is how many come after it."""

    behind: int


class Waiting(msgspec.Struct, frozen=True):
    """The request waits until the request `ahead` is gone, or any of those ahead of it if that is None."""

    ahead: str | None


class Removed(msgspec.Struct, frozen=True):
    """The request is not in the queue any more."""


def decide(queue: Iterable[Queued], id_: str) -> Granted | Waiting | Removed:
    """Return whether the request `id_` holds the lock, and if not, what it waits for."""
    ordered = _ordered(queue)
    index = next((n for n, each in enumerate(ordered) if each.id == id_), None)
    if index is None:
        return Removed()
    request, before = ordered[index].request, ordered[:index]
    behind = len(ordered) - index - 1
    if request.places > 1:
        return Granted(behind) if index < request.places else Waiting(None)
    if request.mode is Mode.SHARED:
        before = [each for each in before if each.request.mode is Mode.EXCLUSIVE]
    return Waiting(before[-1].id) if before else Granted(behind)


def holders(queue: Iterable[Queued]) -> list[Queued]:
    """Return the requests that hold the lock, in their order."""
    ordered = _ordered(queue)
    return [each for each in ordered if isinstance(decide(ordered, each.id), Granted)]


def _ordered(queue: Iterable[Queued]) -> list[Queued]:
    return sorted(queue, key=lambda each: each.version)


_decode = msgspec.msgpack.Decoder(LockRequest).decode


def read_request(id_: str, version: int, value: bytes) -> Queued:
    """Return the request in an entry of the Store; raise `CorruptData` if there is none."""
    try:
        return Queued(id_, version, _decode(value))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptData(f"the queue entry {id_!r} was not written by this version: {error}") from error


def apply_batch(queue: dict[str, Queued], batch: ChangeBatch, prefix: str) -> None:
    """Bring `queue`, requests by id, up to date with a batch from a watch of `prefix`."""
    if batch.snapshot:
        queue.clear()
    for change in batch.changes:
        id_ = change.key[len(prefix) :]
        if change.value is None:
            queue.pop(id_, None)
        else:
            queue[id_] = read_request(id_, change.version, change.value)
