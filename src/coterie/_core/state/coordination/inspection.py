"""All locks of an app: who holds them, who waits for whom, and which tasks wait for each other forever.

Deadlocks are found by reducing the graph of who waits for whom (Holt, "Some Deadlock Properties of Computer
Systems", 1972): a task that waits for nobody will end some day, and so will those that wait only for such
tasks. The tasks that are left wait forever. The owner in each entry tells which requests are of one task.
What a task waits for on behalf of another one (a call, a child task) is not seen.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from ...errors import Conflict, CorruptData, InvalidArgument, NotFound
from ...kernel import read_all
from ...kernel.commits import fitting
from ...kernel.names import quoted, unquoted
from ...ports.store import Check, Commit, Entry, Store
from .lock_machine import Mode, Queued, holders, read_request

__all__ = ["KINDS", "LockCycle", "LockQueueState", "deadlocks", "force_release", "read_queues", "scan_queues"]

KINDS: tuple[str, ...] = ("lock", "election", "rwlock", "semaphore")


class LockQueueState(msgspec.Struct, frozen=True):
    """The queue of one lock as it was found."""

    kind: str
    name: str
    requests: tuple[Queued, ...]
    """In their order."""

    @property
    def holders(self) -> list[Queued]:
        """The requests that hold the lock."""
        return holders(self.requests)

    def ahead(self, queued: Queued) -> list[Queued]:
        """Return the requests that `queued` waits for; none if it holds the lock."""
        if queued in self.holders:
            return []
        before = [other for other in self.requests if other.version < queued.version]
        if queued.request.mode is Mode.SHARED:
            before = [other for other in before if other.request.mode is Mode.EXCLUSIVE]
        return before

    def __str__(self) -> str:
        return f"{self.kind} {self.name!r}"


class LockCycle(msgspec.Struct, frozen=True):
    """Tasks that wait for each other forever: each holds what the one before it waits for."""

    cycle: tuple[tuple[Queued, LockQueueState], ...]
    """The request of each task that waits, and the queue that it waits in."""

    def __str__(self) -> str:
        first, *rest = self.cycle
        text = f"{first[0]} waits for the {first[1]}"
        for queued, queue in rest:
            text += f", held by {queued}, which waits for the {queue}"
        return f"{text}, held by {first[0]}"


def read_queues(entries: Iterable[Entry], prefix: str) -> list[LockQueueState]:
    """Return the queues among `entries`, by kind and name, without entries that cannot be read."""
    found: dict[tuple[str, str], list[Queued]] = {}
    for entry in entries:
        parts = entry.key[len(prefix) :].split("/")
        if len(parts) != 4 or parts[2] != "q":  # The tail of a queue, for instance.
            continue
        try:
            request = read_request(parts[3], entry.version, entry.value)
        except CorruptData:
            continue
        found.setdefault((parts[0], unquoted(parts[1])), []).append(request)
    return [
        LockQueueState(kind, name, tuple(sorted(requests, key=lambda each: each.version)))
        for (kind, name), requests in sorted(found.items())
    ]


def deadlocks(queues: Sequence[LockQueueState]) -> list[LockCycle]:
    """Return the cycles of tasks that wait for each other forever."""
    waits: dict[str, list[tuple[Queued, LockQueueState]]] = {}
    for queue in queues:
        for queued in queue.requests:
            if queue.ahead(queued) and queued.request.owner:
                waits.setdefault(queued.request.owner, []).append((queued, queue))
    stuck = set(waits)
    while freed := {owner for owner in stuck if all(_will_be_granted(*wait, stuck) for wait in waits[owner])}:
        stuck -= freed
    return _cycles(stuck, waits)


def _will_be_granted(queued: Queued, queue: LockQueueState, stuck: set[str]) -> bool:
    in_the_way = [other for other in queue.ahead(queued) if other.request.owner in stuck]
    return len(in_the_way) < queued.request.places


def _cycles(stuck: set[str], waits: Mapping[str, list[tuple[Queued, LockQueueState]]]) -> list[LockCycle]:
    found: list[LockCycle] = []
    seen: set[str] = set()
    for start in sorted(stuck):
        path: dict[str, tuple[Queued, LockQueueState]] = {}
        owner = start
        while owner not in seen and owner not in path:
            queued, queue = next(wait for wait in waits[owner] if not _will_be_granted(*wait, stuck))
            path[owner] = (queued, queue)
            # Of those ahead, name one that holds the lock if there is one: people look for the holder.
            held = {other.id for other in queue.holders}
            ahead = [other for other in queue.ahead(queued) if other.request.owner in stuck]
            owner = min(ahead, key=lambda other: (other.id not in held, other.version)).request.owner
        if owner in path:
            members = list(path)
            found.append(LockCycle(tuple(path[member] for member in members[members.index(owner) :])))
        seen.update(path)
    return found


async def scan_queues(store: Store, app: str) -> list[LockQueueState]:
    """Read all queues of an app. Those of many locks need not be of one moment."""
    prefix = f"{app}/lock/"
    return read_queues(await read_all(store, prefix), prefix)


async def force_release(
    store: Store, app: str, kind: str, name: str, token: int | None = None
) -> list[Queued]:
    """Take a lock from its holders, or remove the request with this `token`; return what was removed.

    Raises `NotFound` when nobody holds the lock, `Conflict` when it has just changed hands.
    """
    if kind not in KINDS:
        raise InvalidArgument(f"a kind is one of {', '.join(KINDS)}, not {kind!r}")
    queues = await scan_queues(store, app)
    queue = next((each for each in queues if (each.kind, each.name) == (kind, name)), None)
    if queue is None:
        others = ", ".join(f"{each.kind} {each.name}" for each in queues[:5])
        raise NotFound(f"nobody holds the {kind} {name!r}", hint=f"there are: {others}" if others else None)
    chosen = queue.holders if token is None else [each for each in queue.requests if each.version == token]
    if not chosen:
        raise NotFound(f"the queue of the {queue} has no request with the token {token}")
    keys = [f"{app}/lock/{kind}/{quoted(name)}/q/{each.id}" for each in chosen]
    checks = tuple(Check(key, each.version) for key, each in zip(keys, chosen, strict=True))
    size = fitting(store, each=2)
    try:
        for first in range(0, len(keys), size):
            await store.commit(Commit((), tuple(keys[first : first + size]), checks[first : first + size]))
    except Conflict as error:
        raise Conflict(f"the {queue} has changed hands just now", hint="look again: coterie locks") from error
    return chosen
