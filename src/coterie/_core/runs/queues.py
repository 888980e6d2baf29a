"""Queues, declared with `app.queue`, put cluster-wide limits on how many runs are active."""

from collections.abc import Iterator, Mapping
from typing import Any, Literal

from ..errors import InvalidConfiguration
from ..kernel.declarations import Declarations, checked_name
from ..kernel.rate import Rate
from ..ranges import Range

DEFAULT = "default"
"""The name that selects runs without a queue in the setting `queues`."""
HIGHEST = 9
"""The highest priority. The lowest is -9."""
_MAX_SLOTS = 10_000
_MAX_IMPLICIT = 1000


class Queue:
    """Limits runs: `concurrency` in total, `per_key` for each key, `per_node`, and `per_s` starts a second.

    A run holds its slot until it ends or is parked, even while it sleeps or if its node dies. A task frees
    its slot during the backoff before a retry, but with `per_key=1` no later run of its key overtakes it. A
    run that waits for another run in the same queue lends that run its slot. See `app.queue`.
    """

    def __init__(
        self,
        name: str,
        concurrency: int | None = None,
        per_key: int | None = None,
        per_s: float | None = None,
        per_node: int | None = None,
    ) -> None:
        self.name: str = checked_name("a queue", name)
        """The name under which it is declared."""
        slots = Range(1, _MAX_SLOTS, unit="runs at once")
        of = f"of the queue {name!r}"
        if concurrency is not None:
            slots.whole(f"concurrency {of}", concurrency)
        if per_key is not None:
            slots.whole(f"per_key {of}", per_key)
        if per_node is not None:
            slots.whole(f"per_node {of}", per_node)
        if per_s is not None:
            Range(1e-5, 1e5, unit="starts per second").number(f"per_s {of}", per_s)
        self.concurrency: int | None = concurrency
        """The declared limit on active runs in the cluster."""
        self.per_key: int | None = per_key
        """The declared limit on active runs with the same key."""
        self.per_node: int | None = per_node
        """The declared limit on active runs on one node."""
        self.rate: Rate | None = None
        """The declared limit on starts, from `per_s`."""
        if per_s is not None:
            self.rate = Rate(rate=per_s, burst=max(1, round(per_s)))

    @property
    def _has_limits(self) -> bool:
        """Whether the queue has a limit that spans nodes, so that their claims have to take turns."""
        return self.concurrency is not None or self.per_key is not None or self.rate is not None

    @property
    def _kept_in_backoff(self) -> Literal["nothing", "key", "slot"]:
        """What a task keeps until its retry. Only a limit across keys gives it a reason to free its slot."""
        if self.per_key != 1:
            return "nothing"
        return "slot" if self.concurrency is None and self.rate is None else "key"

    def __repr__(self) -> str:
        return f"<queue {self.name}>"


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


def served_as(queue: str) -> str:
    """Return the name by which the setting `queues` selects the runs of `queue`, which may be empty."""
    if queue in {"", TICKS.name}:
        return DEFAULT
    return queue
