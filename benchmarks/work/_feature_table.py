"""The rows of `features.py`: each feature, the size of its input, and the ways in which it is called.

A way's caller has a `Case` under the name of each feature that lists that way.
"""

from dataclasses import dataclass
from typing import Literal

SCALE = 100
"""How many times as large the large input is."""
QUICK_SCALE = 10
"""The same for a first look."""


@dataclass(frozen=True)
class Way:
    """An interface of Coterie, a peer or a floor. Ways share a server or a worker of the same name."""

    name: str
    caller: str
    """The module that performs the operations, without its prefix `_feature_`."""
    worker: str | None = None
    """The module that runs the work, likewise."""
    postgres: str | None = None
    """The name of its PostgreSQL server."""
    has_redis: bool = False
    package: str | None = None
    """What it needs that only `make bench` installs."""


ASYNC = Way("async", "async", "app", "coterie")
SYNC = Way(".sync", "sync", "app", "coterie")
HTTP = Way("HTTP", "http", "app", "coterie")
COMMAND = Way("command line", "commands", "app", "coterie")
DJANGO = Way("Django", "django", "django", "django")
CELERY = Way("Celery on Coterie", "broker", "broker", "broker", has_redis=True)

ON_REDIS = Way("Celery on Redis", "celery", "celery", has_redis=True)
DBOS = Way("DBOS", "dbos", postgres="dbos", package="dbos")
PGQUEUER = Way("PgQueuer", "pgqueuer", "pgqueuer", "bare", package="pgqueuer")
FASTAPI = Way("httpx, FastAPI", "fastapi", "fastapi")
SQL = Way("bare SQL", "sql", postgres="bare")
PYTHON = Way("empty Python", "python")


@dataclass(frozen=True)
class Feature:
    """An operation whose small input has `small` of `unit`."""

    name: str
    small: int
    unit: str
    beside: Way
    """The peer or the floor."""
    interfaces: tuple[Way, ...]
    jobs: Literal["none", "one", "each"] = "none"
    """What still has to finish when the operation returns: nothing, one job, or one for each unit."""

    @property
    def ways(self) -> tuple[Way, ...]:
        """The peer or the floor, and then the interfaces."""
        return self.beside, *self.interfaces

    def title(self, size: int) -> str:
        """Return the title of the rows for one size."""
        return f"{self.name} ({self.unit}: {size:,})"

    def jobs_of(self, size: int) -> int:
        """Return how many jobs one operation leaves behind."""
        return {"none": 0, "one": 1, "each": size}[self.jobs]


FEATURES = (
    Feature("await results", 1, "callers", ON_REDIS, (ASYNC, SYNC, CELERY, HTTP)),
    Feature("pass dicts", 5, "orders", ON_REDIS, (ASYNC, SYNC, CELERY, HTTP)),
    Feature("pass dataclasses", 5, "orders", DBOS, (ASYNC, SYNC, HTTP)),
    Feature("pass pydantic models", 5, "orders", ON_REDIS, (ASYNC, SYNC, CELERY, HTTP)),
    Feature("start", 5, "orders", ON_REDIS, (ASYNC, SYNC, DJANGO, CELERY, HTTP), jobs="one"),
    Feature("start_many", 3, "runs", PGQUEUER, (ASYNC, SYNC, DJANGO), jobs="each"),
    Feature("start in a transaction", 5, "orders", PGQUEUER, (ASYNC, SYNC, DJANGO, CELERY), jobs="one"),
    Feature("map an async task", 5, "inputs", PGQUEUER, (ASYNC, SYNC), jobs="each"),
    Feature("map a plain task", 5, "inputs", PGQUEUER, (ASYNC, SYNC), jobs="each"),
    Feature("workflow steps", 2, "steps", DBOS, (ASYNC, SYNC)),
    Feature("workflow children", 1, "children", DBOS, (ASYNC, SYNC)),
    Feature("signal a run", 1, "signals", DBOS, (ASYNC, SYNC, DJANGO, HTTP)),
    Feature("update a run", 1, "orders", DBOS, (ASYNC, SYNC, HTTP)),
    Feature("query a run", 1, "orders", DBOS, (ASYNC, SYNC, HTTP)),
    Feature("write and read an output", 2, "items", DBOS, (ASYNC, SYNC)),
    Feature("SQL transactions as steps", 1, "steps", DBOS, (ASYNC, SYNC, DJANGO)),
    Feature("add and remove schedules", 1, "schedules", DBOS, (ASYNC, SYNC)),
    Feature("strong map, get", 5, "orders", SQL, (ASYNC, SYNC)),
    Feature("strong map, put", 5, "orders", SQL, (ASYNC, SYNC)),
    Feature("strong map, update", 5, "orders", SQL, (ASYNC, SYNC)),
    Feature("strong map, scan", 10, "entries", SQL, (ASYNC, SYNC)),
    Feature("strong map, transaction", 1, "entries", SQL, (ASYNC, SYNC)),
    Feature("take a lock", 1, "contenders", SQL, (ASYNC, SYNC)),
    Feature("topic, publish", 5, "orders", SQL, (ASYNC, SYNC)),
    Feature("topic, publish and consume", 5, "events", PGQUEUER, (ASYNC, SYNC, DJANGO), jobs="each"),
    Feature("fold into a view", 5, "events", SQL, (ASYNC, SYNC), jobs="each"),
    Feature("call a service", 5, "orders", FASTAPI, (ASYNC, SYNC, HTTP)),
    Feature("change an actor", 5, "orders", SQL, (ASYNC, SYNC, HTTP)),
    Feature("eventual map, update", 10, "elements", SQL, (ASYNC, SYNC)),
    Feature("eventual map, get", 10, "elements", SQL, (ASYNC, SYNC)),
    Feature("find runs", 10, "runs", SQL, (ASYNC, SYNC)),
    Feature("count runs", 10, "runs", SQL, (ASYNC, SYNC)),
    Feature("coterie runs", 10, "runs", PYTHON, (COMMAND,)),
    Feature("coterie runs show", 2, "steps", PYTHON, (COMMAND,)),
    Feature("coterie runs start", 5, "orders", PYTHON, (COMMAND,), jobs="one"),
    Feature("coterie runs cancel", 5, "runs", PYTHON, (COMMAND,)),
    Feature("coterie doctor", 10, "scheduled runs", PYTHON, (COMMAND,)),
)
