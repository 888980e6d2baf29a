"""The logic that decides who holds a lock, without I/O.

Each lock has a queue in the Store, with one entry for each request, whether it holds the lock or waits. An
entry is written once, under the lease of its node, so the entries of a node vanish when the node dies. The
version of an entry is its position in the queue. Once the request is granted, the version is also its fencing
token, so tokens increase in the order in which the lock is held.

    exclusive   granted if no request is ahead             else it waits for the request before it
    shared      granted if no exclusive request is ahead   else it waits for the last exclusive one ahead
    semaphore   granted if fewer than `permits` are ahead   else it waits until any request ahead is gone

The first two rows are the lock recipes of Hunt et al., "ZooKeeper: Wait-free coordination for Internet-scale
systems" (2010): each waiter watches one entry, so a release wakes only the waiters that can continue.
"""

import enum
from collections.abc import Iterable

import msgspec

from ..errors import CorruptData
from ..ports.store import ChangeBatch


class Mode(enum.StrEnum):
    """Whether a request excludes all other holders, or can share the lock."""

    EXCLUSIVE = "exclusive"
    SHARED = "shared"


class LockRequest(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """The value of an entry in a lock's queue: which task wants the lock, and in which mode."""

    mode: Mode = Mode.EXCLUSIVE
    permits: int = 1
    """How many requests may hold the lock concurrently. Greater than 1 for a semaphore."""
    node: str = ""
    owner: str = ""
    """Identifies the requesting asyncio task. All requests of one task have the same owner."""
    task: str = ""
    since: float = 0.0
    """When the request was made, in seconds since 1970 by the node's clock."""
    work: bytes = b""
    """Identifies the requesting execution. All attempts of one execution have the same value."""


class Queued(msgspec.Struct, frozen=True):
    """A request in the queue of a lock."""

    id: str
    version: int
    request: LockRequest

    def __str__(self) -> str:
        return f"{self.request.task or 'a task'} on {self.request.node or 'a node'}"


class Granted(msgspec.Struct, frozen=True):
    """The request holds the lock. `behind` is the number of requests after it in the queue."""

    behind: int


class Waiting(msgspec.Struct, frozen=True):
    """The request must wait until the request `ahead` is gone or, if that is None, any request ahead."""

    ahead: str | None


class Removed(msgspec.Struct, frozen=True):
    """The request is no longer in the queue."""


def decide(queue: Iterable[Queued], id_: str) -> Granted | Waiting | Removed:
    """Return whether the request `id_` holds the lock, and if not, what it waits for."""
    ordered = in_order(queue)
    index = next((n for n, each in enumerate(ordered) if each.id == id_), None)
    if index is None:
        return Removed()
    request = ordered[index].request
    before = ordered[:index]
    behind = len(ordered) - index - 1
    if request.permits > 1:
        return Granted(behind) if index < request.permits else Waiting(None)
    if request.mode is Mode.SHARED:
        before = [each for each in before if each.request.mode is Mode.EXCLUSIVE]
    return Waiting(before[-1].id) if before else Granted(behind)


def holders(queue: Iterable[Queued]) -> list[Queued]:
    """Return the requests that hold the lock, in queue order."""
    ordered = in_order(queue)
    return [each for each in ordered if isinstance(decide(ordered, each.id), Granted)]


def in_order(queue: Iterable[Queued]) -> list[Queued]:
    """Return the requests in the order in which they have joined the queue."""
    return sorted(queue, key=lambda each: each.version)


_decode = msgspec.msgpack.Decoder(LockRequest).decode


def read_request(id_: str, version: int, value: bytes) -> Queued:
    """Decode a queue entry from the Store. Raises `CorruptData` if it is not a valid request."""
    try:
        return Queued(id_, version, _decode(value))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptData(
            f"the lock's queue entry {id_!r} cannot be read by this version of Coterie: {error}"
        ) from error


def apply_batch(queue: dict[str, Queued], batch: ChangeBatch, prefix: str) -> None:
    """Update `queue`, which maps ids to requests, with a batch of changes from a watch of `prefix`."""
    if batch.snapshot:
        queue.clear()
    for change in batch.changes:
        id_ = change.key[len(prefix) :]
        if change.value is None:
            queue.pop(id_, None)
        else:
            queue[id_] = read_request(id_, change.version, change.value)
