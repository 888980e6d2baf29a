"""Inspection of an app's locks: their holders, their waiters, and deadlocks.

Deadlocks are found by reducing the wait-for graph (Holt, "Some Deadlock Properties of Computer Systems",
1972). A task that waits for no lock will eventually finish, and so will the tasks that wait only for such
tasks. The remaining tasks are deadlocked. The `owner` of each queue entry shows which requests belong to the
same task. Indirect waits, through a call or a child task, are not detected.
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from ..errors import Conflict, CorruptData, InvalidArgument, NotFound
from ..ports.store import Check, Commit, Entry, Store
from ..storage.commits import items_per_commit
from ..storage.names import quoted, unquoted
from ..storage.reading import read_all
from .lock_machine import Mode, Queued, holders, read_request

KINDS: tuple[str, ...] = ("lock", "election", "rwlock", "semaphore")


class LockQueueState(msgspec.Struct, frozen=True):
    """A snapshot of one lock's queue."""

    kind: str
    name: str
    requests: tuple[Queued, ...]
    """The requests, in queue order."""

    @property
    def holders(self) -> list[Queued]:
        """The requests that hold the lock."""
        return holders(self.requests)

    def ahead(self, queued: Queued) -> list[Queued]:
        """Return the requests that `queued` waits for, or an empty list if it holds the lock."""
        if queued in self.holders:
            return []
        before = [other for other in self.requests if other.version < queued.version]
        if queued.request.mode is Mode.SHARED:
            before = [other for other in before if other.request.mode is Mode.EXCLUSIVE]
        return before

    def __str__(self) -> str:
        return f"{self.kind} {self.name!r}"


class LockCycle(msgspec.Struct, frozen=True):
    """A deadlock: a cycle of tasks in which each task holds the lock that the previous task waits for."""

    cycle: tuple[tuple[Queued, LockQueueState], ...]
    """For each task, its waiting request and the queue that the request is in."""

    def __str__(self) -> str:
        first, *rest = self.cycle
        text = f"{first[0]} waits for the {first[1]}"
        for queued, queue in rest:
            text += f", held by {queued}, which waits for the {queue}"
        return f"{text}, held by {first[0]}"


def read_queues(entries: Iterable[Entry], prefix: str) -> list[LockQueueState]:
    """Group Store entries into queues, sorted by kind and name. Unreadable entries are skipped."""
    found: dict[tuple[str, str], list[Queued]] = {}
    for entry in entries:
        parts = entry.key[len(prefix) :].split("/")
        if len(parts) != 4 or parts[2] != "q":  # Not a request: for example, the tail of a queue.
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
    """Return the cycles of deadlocked tasks."""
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
    blockers = [other for other in queue.ahead(queued) if other.request.owner in stuck]
    return len(blockers) < queued.request.permits


def _cycles(stuck: set[str], waits: Mapping[str, list[tuple[Queued, LockQueueState]]]) -> list[LockCycle]:
    found: list[LockCycle] = []
    seen: set[str] = set()
    for start in sorted(stuck):
        path: dict[str, tuple[Queued, LockQueueState]] = {}
        owner = start
        while owner not in seen and owner not in path:
            queued, queue = next(wait for wait in waits[owner] if not _will_be_granted(*wait, stuck))
            path[owner] = (queued, queue)
            # Prefer a request that holds the lock, because operators look for the holder.
            held = {other.id for other in queue.holders}
            ahead = [other for other in queue.ahead(queued) if other.request.owner in stuck]
            owner = min(ahead, key=lambda other: (other.id not in held, other.version)).request.owner
        if owner in path:
            members = list(path)
            found.append(LockCycle(tuple(path[member] for member in members[members.index(owner) :])))
        seen.update(path)
    return found


async def scan_queues(store: Store, app: str) -> list[LockQueueState]:
    """Read all lock queues of an app. With many locks, the result may not be a single snapshot."""
    prefix = f"{app}/lock/"
    return read_queues(await read_all(store, prefix), prefix)


async def force_release(
    store: Store, app: str, kind: str, name: str, token: int | None = None
) -> list[Queued]:
    """Take a lock away from its holders, or remove the request with `token`. Return the removed requests.

    Raises `NotFound` if nobody holds the lock, and `Conflict` if the lock has just changed hands.
    """
    if kind not in KINDS:
        raise InvalidArgument(f"the kind must be one of {', '.join(KINDS)}, got {kind!r}")
    queues = await scan_queues(store, app)
    queue = next((each for each in queues if (each.kind, each.name) == (kind, name)), None)
    if queue is None:
        others = ", ".join(f"{each.kind} {each.name}" for each in queues[:5])
        raise NotFound(
            f"the {kind} {name!r} is not held", hint=f"currently held: {others}" if others else None
        )
    chosen = queue.holders if token is None else [each for each in queue.requests if each.version == token]
    if not chosen:
        raise NotFound(f"the queue of the {queue} has no request with the token {token}")
    keys = [f"{app}/lock/{kind}/{quoted(name)}/q/{each.id}" for each in chosen]
    checks = tuple(Check(key, each.version) for key, each in zip(keys, chosen, strict=True))
    size = items_per_commit(store, each=2)
    try:
        for first in range(0, len(keys), size):
            await store.commit(Commit((), tuple(keys[first : first + size]), checks[first : first + size]))
    except Conflict as error:
        raise Conflict(
            f"the {queue} has just been acquired by another holder",
            hint="run `coterie locks` to see the new holder",
        ) from error
    return chosen
