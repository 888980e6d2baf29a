"""The port for runs: how their records are written and found. It has two implementations.

`store_storage.py` keeps index entries beside each record, on any Store. `table_storage.py` uses the table of
the PostgreSQL engine. In both, a record is read and fenced as an entry of the Store, and a finished run
expires with its lease. Claims depend on a node's room, so each has its own fetcher in the package `worker`.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Mapping
from typing import NamedTuple, Protocol

from ..cluster.clock import ClusterClock
from ..ports.run_table import ErrorGroup, KeyBacklog, Tally
from ..ports.store import Commit
from .filters import Filter
from .queues import Queue
from .ready_queues import ReadyQueue
from .state import RunRecord, Status

PAGE = 500
"""The most runs that are read or handled in one batch."""
FIRST_PAGE = 64
"""The size of the first read of timers. Most polls find only a few due timers ahead of many later ones."""


type Counts = Counter[tuple[str, Status]]
"""Numbers of runs by status, and by the name of their task or queue."""


class Successes(NamedTuple):
    """The stored runs of one task that have succeeded."""

    total: int
    is_estimate: bool
    latest: list[RunRecord]


class TimedRun(NamedTuple):
    """A run's path, and when the run is due or since when it is queued."""

    path: str
    time: float


class Front(NamedTuple):
    """The runs of one workflow at the front of a ready queue."""

    ready: ReadyQueue
    runs: int
    oldest: TimedRun


class Assignment(NamedTuple):
    """A run that the engine assigns to a node."""

    path: str
    may_be_cancelled: bool
    note: bytes = b""
    """The `claim_note`, if the table has made the claim, and the run has not been written since."""


class Slot(NamedTuple):
    """A slot that a run holds in a queue."""

    key: str
    """The run's key in the queue, quoted."""
    lender: str
    """The path of the run that the slot is borrowed from, if any."""


class Occupancy(Protocol):
    """How the slots of a queue count against its limits. `admission.py` has the rules. Keys are quoted."""

    async def shares(self) -> int:
        """Return how much of `concurrency` is taken."""
        ...

    async def of_key(self, key: str) -> int:
        """Return how much of a key's limit is taken."""
        ...

    async def key_to_lend(self, lender: str) -> str | None:
        """Return the key of the run with this path, if it has a slot that it has not lent."""
        ...


class RunStorage(Protocol):
    """The runs of one app."""

    def change(self, before: RunRecord | None, version: int, after: RunRecord, *, lease: int = 0) -> Commit:
        """Return the commit that inserts a record, or replaces it if it is still at `version`.

        The record is its first write. The caller may join the commit with others.
        """
        ...

    def indexes(self, run: RunRecord | None) -> list[str]:
        """Return the keys of the entries that have to be deleted together with a record."""
        ...

    def timers(self, clock: ClusterClock) -> AsyncGenerator[list[TimedRun]]:
        """Yield pages of the times at which runs wake or time out: at least all due ones and the next."""
        ...

    async def owners(self) -> list[str]:
        """Return the ids of the nodes that own runs."""
        ...

    async def owned_by(self, owner: str) -> list[Assignment]:
        """Return the runs of one node."""
        ...

    async def fronts(self, limit: int) -> list[Front]:
        """Sum up the queued runs by ready queue and workflow.

        This covers at least the first `limit` runs of each ready queue, and at most `limit` of each workflow.
        """
        ...

    async def count_arrivals(self, run: RunRecord, since: float, limit: int) -> int:
        """Return a lower bound on how many runs were queued behind `run` after `since`, and still are."""
        ...

    async def slots(self, queue: str, limit: int = PAGE) -> Mapping[str, Slot]:
        """Return up to `limit` occupied slots of a queue, by the path of their run."""
        ...

    async def occupancy(self, queue: Queue, now: float, *, of_keys: bool = False) -> Occupancy:
        """Return how the slots of a queue count. Read it before the queued runs. `of_key` needs `of_keys`."""
        ...

    async def key_backlogs(self, queue: str, limit: int) -> list[KeyBacklog]:
        """Return the quoted keys with the most runs that are queued for a slot, in that order."""
        ...

    def find(self, wanted: Filter, page_size: int = PAGE) -> AsyncGenerator[list[RunRecord]]:
        """Yield pages of the matching runs, in the order of their `Cursor`. A page may be empty."""
        ...

    async def count(self, wanted: Filter) -> Counts:
        """Count the matching runs exactly, by task."""
        ...

    async def count_by_queue(self) -> Counts:
        """Count the queued and the running runs exactly, by queue."""
        ...

    async def count_by_time(self, wanted: Filter, step_s: int) -> Counter[tuple[int, Status]]:
        """Count the matching runs, which must have ended, by `ended // step_s` and status."""
        ...

    async def errors(self, wanted: Filter) -> list[ErrorGroup]:
        """Group the matching runs that have an error, in no particular order."""
        ...

    async def successes(self, latest: int) -> dict[str, Successes]:
        """Return the successes by task. They are most of all runs, so a large number may be an estimate."""
        ...

    async def tally(self, batch: str) -> Tally:
        """Add up the finished chunks of a batch."""
        ...
