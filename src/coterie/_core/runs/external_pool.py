"""The room for tasks that another program executes for a node, as Celery's worker does."""

from collections.abc import Callable, Collection


class ExternalPool:
    """The limits of the pool `EXTERNAL`. A node without this binding claims no such task."""

    def __init__(self, size: int = 0, queues: Collection[str] | None = ()) -> None:
        self.size: int = size
        self.queues: Collection[str] | None = queues
        """The queues from which the pool takes tasks. None stands for all that the node serves."""
        self.on_change: Callable[[], None] = lambda: None
        self.silent_s: Callable[[], float] = lambda: 0.0
        """Returns the seconds since the other program last showed a sign of life."""
        self.keep_s: Callable[[str], float | None] = lambda _path: None
        """Returns how long a successful run of this pool is retained, or None for the node's default."""

    def update(self, size: int, queues: Collection[str]) -> None:
        """Change the limits. Runs that the node has already claimed are not affected."""
        self.size = size
        self.queues = queues
        self.on_change()
