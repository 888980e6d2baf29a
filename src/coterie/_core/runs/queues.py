"""Queues, declared with `app.queue`, put cluster-wide limits on how many runs are active."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from ..concurrency.synchronous import Synchronous, sync_types
from ..errors import InvalidArgument, InvalidConfiguration
from ..kernel.declarations import Declarations, checked_name
from ..kernel.rate import Rate
from ..ports.context import current
from ..ranges import Range

DEFAULT = "default"
"""The name that selects runs without a queue in the setting `queues`."""
HIGHEST = 9
"""The highest priority. The lowest is -9."""
MIN_PER_S = 1e-5
_SLOTS = Range(1, 10_000, unit="runs at once")
_STARTS = Range(MIN_PER_S, 1e5, unit="starts per second")
_MAX_IMPLICIT = 1000


class KeyLimits(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one key of a queue has been given while the app runs. For None, the queue's limit applies."""

    concurrency: int | None = None
    """Replaces the queue's `per_key`."""
    per_s: float | None = None
    """Replaces the queue's `per_key_per_s`."""
    paused: bool = False
    """Whether no further run of the key gets a slot."""


def rate_of(per_s: float | None) -> Rate | None:
    """Return the rate for so many starts per second, whose burst is the starts of one second."""
    return None if per_s is None else Rate(rate=per_s, burst=max(1, round(per_s)))


def check_limits(of: str, slots: Mapping[str, int | None], rates: Mapping[str, float | None]) -> None:
    """Raise `InvalidConfiguration` if a limit is out of range. In the message, `of` follows its name."""
    for name, count in slots.items():
        if count is not None:
            _SLOTS.whole(f"{name} {of}", count)
    for name, per_s in rates.items():
        if per_s is not None:
            _STARTS.number(f"{name} {of}", per_s)


def check_key_limits(key: str, concurrency: int | None, per_s: float | None) -> None:
    """Raise `InvalidArgument` if a limit for one key is out of range."""
    try:
        check_limits(f"of the key {key!r:.60}", {"concurrency": concurrency}, {"per_s": per_s})
    except InvalidConfiguration as error:
        raise InvalidArgument(error.message, hint="to stop a key, pause it") from None


class Queue(Synchronous):
    """Limits the runs of tasks and workflows, in all and for each key. See `app.queue`.

    A run holds its slot until it ends or is parked, even while it sleeps or if its node dies. A task frees
    its slot during the backoff before a retry, but if its key has only one slot, no later run overtakes it. A
    run that waits for another run in the same queue lends that run its slot.
    """

    def __init__(
        self,
        name: str,
        concurrency: int | None = None,
        per_key: int | None = None,
        per_s: float | None = None,
        per_node: int | None = None,
        *,
        per_key_per_s: float | None = None,
        release_while_waiting: bool = False,
    ) -> None:
        self.name: str = checked_name("a queue", name)
        """The name under which it is declared."""
        slots = {"concurrency": concurrency, "per_key": per_key, "per_node": per_node}
        check_limits(f"of the queue {name!r}", slots, {"per_s": per_s, "per_key_per_s": per_key_per_s})
        if type(release_while_waiting) is not bool:
            raise InvalidConfiguration(
                f"release_while_waiting must be True or False, got {release_while_waiting!r:.60}"
            )
        self.concurrency: int | None = concurrency
        """The declared limit on active runs in the cluster."""
        self.per_key: int | None = per_key
        """The declared limit on active runs with the same key."""
        self.per_node: int | None = per_node
        """The declared limit on active runs on one node."""
        self.rate: Rate | None = rate_of(per_s)
        """The declared limit on starts, from `per_s`."""
        self.per_key_per_s: float | None = per_key_per_s
        """The declared limit on the starts of each key."""
        self.release_while_waiting: bool = release_while_waiting
        """Whether a workflow gives back its share of `concurrency` while it waits."""

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingQueue:
            """The same object for code that is not `async`. Its methods block."""
            ...

    async def limit_key(
        self, key: str, *, concurrency: int | None = None, per_s: float | None = None
    ) -> None:
        """Give one key its own limits, in place of any earlier ones. They are stored, and need no node.

            await syncs.limit_key("acme", concurrency=4, per_s=10)
            await syncs.limit_key("acme")  # The limits of the queue apply again.

        Args:
            key: The key, as in `options(key=...)`.
            concurrency: The most active runs of the key, in place of `per_key`.
            per_s: The most runs of the key that start per second, in place of `per_key_per_s`.

        Raises:
            InvalidArgument: The key or a limit is invalid.
            Conflict: The engine's tables need `coterie migrate`.
        """
        check_key_limits(key, concurrency, per_s)
        await _keys(self).change(self, key, concurrency=concurrency, per_s=per_s)

    async def pause_key(self, key: str) -> None:
        """Give no further run of a key a slot, until `resume_key`. The runs that have a slot continue.

        Raises the same errors as `limit_key`.
        """
        await _keys(self).change(self, key, paused=True)

    async def resume_key(self, key: str) -> None:
        """Let the runs of a paused key begin. Its limits stay as they were."""
        await _keys(self).change(self, key, paused=False)

    async def key_limits(self, key: str) -> KeyLimits:
        """Return what `limit_key` and `pause_key` have stored for a key."""
        return await _keys(self).read(self, key)

    @property
    def _has_limits(self) -> bool:
        """Whether the queue has a limit that spans nodes, so that their claims have to take turns."""
        return self.concurrency is not None or self.rate is not None or self._needs_keys

    @property
    def _needs_keys(self) -> bool:
        """Whether each run must have a key."""
        return self.per_key is not None or self.per_key_per_s is not None

    @property
    def _limits_work(self) -> bool:
        """Whether a run that has a slot needs a share of `concurrency` each time that a node claims it."""
        return self.release_while_waiting and self.concurrency is not None

    def __repr__(self) -> str:
        return f"<queue {self.name}>"


class KeysOfQueues(ABC):
    """Where `Queue` finds the limits of its keys."""

    @abstractmethod
    async def read(self, queue: Queue, key: str) -> KeyLimits:
        """Return the limits of a key."""

    @abstractmethod
    async def change(self, queue: Queue, key: str, **changes: float | None) -> None:
        """Replace fields of a key's limits."""


def _keys(queue: Queue) -> KeysOfQueues:
    bindings = current().bindings
    bindings.get((KeysOfQueues, queue))  # In a workflow's body, this raises an error that names the queue.
    return bindings[KeysOfQueues]


TICKS = Queue("schedules", per_key=1)
"""The queue for scheduled functions whose ticks must not overlap. A run's key is its schedule."""
TICKS.name = ".schedules"  # No app can declare this name.


class OwnDeclarations(dict[str, Any]):
    """The tasks that Coterie has declared for an app, by name: one for each scheduled function."""


class ImplicitQueues(dict[str, Queue]):
    """The queues that an app has used without declaring them. They have no limits.

    An app accepts undeclared queues only if `are_allowed` is set. Celery needs this, because a sender can
    name any queue.
    """

    are_allowed: bool = False


class _AnyQueues(Mapping[str, Queue]):
    """A mapping that creates a queue for any valid name on demand, but iterates only over `declared`."""

    def __init__(self, declared: Mapping[str, Queue], implicit: ImplicitQueues) -> None:
        self._declared = declared
        self._implicit = implicit

    def __getitem__(self, name: str) -> Queue:
        queue = self._declared.get(name) or self._implicit.get(name)
        if queue is not None:
            return queue
        if not name[:1].isalpha() or len(self._implicit) >= _MAX_IMPLICIT:
            raise KeyError(name)
        try:
            return self._implicit.setdefault(name, Queue(name))
        except InvalidConfiguration:
            raise KeyError(name) from None

    def __iter__(self) -> Iterator[str]:
        return iter(self._declared)

    def __len__(self) -> int:
        return len(self._declared)


def run_queues_of(app: Declarations) -> Mapping[str, Queue]:
    """Return an app's queues: the declared queues, `TICKS` if it is needed, and any implicit queues."""
    own = {task.queue.name: task.queue for task in app.state(OwnDeclarations).values() if task.queue}
    declared = {**app.declared(Queue), **own}
    implicit = app.state(ImplicitQueues)
    if implicit.are_allowed:
        return _AnyQueues(declared, implicit)
    return declared


def needs_keys(queue: Queue | None) -> bool:
    """Return whether the runs in a queue must have keys."""
    return queue is not None and queue._needs_keys


def served_as(queue: str) -> str:
    """Return the name by which the setting `queues` selects the runs of `queue`, which may be empty."""
    if queue in {"", TICKS.name}:
        return DEFAULT
    return queue
