"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import datetime, timedelta
from types import TracebackType
from typing import Any, Self, Unpack, overload
from zoneinfo import ZoneInfo

from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.locks.coordination import WaitTime
from coterie._core.locks.election import Leader
from coterie._core.locks.lease import Lease
from coterie._core.maps.deadlines import Ttl
from coterie._core.maps.fencing import Fencing
from coterie._core.maps.strong_map import MapChange
from coterie._core.maps.values import Item
from coterie._core.node.status import NodeStatus
from coterie._core.runs.filters import RunFilter
from coterie._core.runs.queues import KeyLimits, Queue
from coterie._core.runs.state import Status
from coterie._core.schedules.policy import SchedulePolicy, TickRecord, Unparking
from coterie._core.tasks.batch import Progress
from coterie._core.tasks.bulk import ChangedRuns
from coterie._core.tasks.handle import Handle
from coterie._core.tasks.outputs import Output, OutputItem
from coterie._core.tasks.queries import Query
from coterie._core.tasks.signals import Signal
from coterie._core.tasks.status import RunStatus
from coterie._core.tasks.updates import Update

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingConnection(_Form):
    def status(self, *, timeout_s: float | timedelta = 1.0) -> list[NodeStatus]:
        """Return every member's status, including members that do not respond within `timeout_s`."""

class BlockingApp(_Form):
    def connect(
        self, engine: str | None = None, *, config: NodeConfig | None = None
    ) -> AbstractContextManager[BlockingConnection]:
        """Connect as a client that runs no work. The app's handles work within the `async with`."""
    def lock(self, name: str, *, wait_s: WaitTime | timedelta = "auto") -> BlockingLock:
        """Return the lock called `name`: `async with app.lock("restock") as lease:`. See `Lock`."""
    def read_write_lock(self, name: str, *, wait_s: WaitTime | timedelta = "auto") -> BlockingReadWriteLock:
        """Return the lock `name`, which many readers or one writer can hold. See `ReadWriteLock`."""
    def semaphore(
        self, name: str, permits: int, *, wait_s: WaitTime | timedelta = "auto"
    ) -> BlockingSemaphore:
        """Return the semaphore `name`, which up to `permits` tasks can hold concurrently. See `Semaphore`."""
    def election(self, name: str, *, wait_s: float | timedelta | None = None) -> BlockingElection:
        """Return the election `name`: `async with election as lease:` waits until this task leads."""
    @overload
    def __call__[**P, R](
        self, function: Callable[P, Awaitable[Handle[R]]], /
    ) -> Callable[P, BlockingHandle[R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, Awaitable[R]], /) -> Callable[P, R]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, AsyncIterator[R]], /) -> Callable[P, Iterator[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[P, AbstractAsyncContextManager[R]], /
    ) -> Callable[P, AbstractContextManager[R]]: ...
    def __enter__(self) -> None: ...
    def __exit__(self, *details: object) -> None: ...

class BlockingWorkflow[**P, R](_Form):
    @property
    def name(self) -> str: ...
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Start a run and wait for its result. When used as a step, the run is a child of the caller."""
    def options(
        self,
        *,
        id: str | None = None,
        after_s: float | timedelta = 0.0,
        at: datetime | None = None,
        queue: Queue | None = None,
        key: str = "",
        priority: int = 0,
        attributes: Mapping[str, str] = ...,
        debounce_s: float | timedelta = 0.0,
        longest_s: float | timedelta = ...,
        timeout_s: float | timedelta | None = None,
        expires: float | timedelta | datetime | None = None,
        unique: bool = False,
    ) -> BlockingStarter[P, R]:
        """Choose how to start a run: `await checkout.options(id=order.id).start(order)`."""
    def run(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Start a run, and wait for its result. `options` gives it an id, a delay or a queue."""
    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> BlockingHandle[R]:
        """Start a run, and return its handle. `options` gives it an id, a delay or a queue."""
    def start_many[*Ts, A](
        self: Callable[[*Ts], A],
        many: Iterable[tuple[*Ts]],
        *,
        id: Callable[[*Ts], str],
        after_s: float | timedelta = 0.0,
        at: datetime | None = None,
        queue: Queue | None = None,
        key: Callable[[*Ts], str] | None = None,
        priority: int = 0,
        attributes: Mapping[str, str] = ...,
    ) -> list[BlockingHandle[A]]:
        """Start a run for each tuple of arguments, and return the handles."""
    def handle(self, id: str) -> BlockingHandle[R]:
        """Return the handle of an existing run."""
    def find(
        self, *statuses: Status | str, limit: int = 100, after: str = "", **conditions: Unpack[RunFilter]
    ) -> list[RunStatus]:
        """Return up to `limit` runs (1 to 10,000) of all versions: `await checkout.find("parked", "failed")`."""

class BlockingTask[**P, R](BlockingWorkflow[P, R]):
    @property
    def function(self) -> Callable[P, Any]:
        """The undecorated function. Calling it involves no node, which suits unit tests."""
    def local(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function once on this node, on the loop, a thread or a worker process. Store nothing."""
    def map[A, B](
        self: Callable[[A], B],
        inputs: Iterable[A],
        *,
        id: str | None = None,
        chunk: int | None = None,
        key: str = "",
    ) -> BlockingBatch[B]:
        """Call the task with each input, on all nodes. Return the batch once the inputs are stored."""
    def batch(self, id: str) -> BlockingBatch[R]:
        """Return the batch that `map` has started with this id, in any process."""

class BlockingTransactional[**P, R](_Form):
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...

class BlockingStrongMap[V](_Form):
    @property
    def name(self) -> str: ...
    @overload
    def get(self, key: str) -> V | None: ...
    @overload
    def get(self, key: str, default: V) -> V: ...
    @overload
    def get[D](self, key: str, default: D) -> V | D: ...
    def get_many(self, keys: Iterable[str], *, atomic: bool = False) -> dict[str, V]:
        """Return the values of the `keys` that exist, in the given order. Each read is linearizable."""
    def get_item(self, key: str) -> Item[V] | None:
        """Return the value of `key` with its version and expiry time, or None when it is absent."""
    def put(
        self,
        key: str,
        value: V,
        *,
        expect: int | None = None,
        fence: Fencing | None = None,
        ttl_s: Ttl | timedelta = None,
    ) -> int:
        """Write `value` under `key` and return its version."""
    def put_many(
        self,
        items: Mapping[str, V],
        *,
        atomic: bool = True,
        fence: Fencing | None = None,
        ttl_s: Ttl | timedelta = None,
    ) -> None:
        """Write all `items` or none. Raises `TooLarge` if they do not fit in one commit. See also `put`."""
    def delete(self, key: str, *, expect: int | None = None, fence: Fencing | None = None) -> None:
        """Remove the entry of `key`, if there is one. `expect` and `fence` work as in `put`."""
    @overload
    def update(
        self,
        key: str,
        fn: Callable[[V | None], V],
        *,
        fence: Fencing | None = None,
        ttl_s: float | timedelta | None = None,
    ) -> V: ...
    @overload
    def update(
        self,
        key: str,
        fn: Callable[[V], V],
        *,
        default: V,
        fence: Fencing | None = None,
        ttl_s: float | timedelta | None = None,
    ) -> V: ...
    def scan(self, prefix: str = "", *, limit: int | None = None) -> Generator[Item[V]]:
        """Iterate over the entries whose keys start with `prefix`, in key order."""
    def watch(self, prefix: str = "", *, initial: bool = True) -> Generator[MapChange[V]]:
        """Yield each change to the keys that start with `prefix`, beginning with the existing entries."""

class BlockingStarter[**P, R](_Form):
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Start a run and wait for its result. When used as a step, the run is a child of the caller."""
    def with_signal[A](self, signal: Signal[A], value: A, *, id: str = "") -> BlockingStarter[P, R]:
        """Also send the run a signal, in the commit that starts it, or on its own if the run exists."""
    @property
    def name(self) -> str:
        """The name of the workflow or task."""
    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> BlockingHandle[R]:
        """Start a run, or find the existing run with this id, and return its handle."""
    def run(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Start a run, or find the existing run with this id, and wait for its result."""

class BlockingSqlStep[**P, R](_Form):
    @property
    def function(self) -> Callable[..., Any]:
        """The undecorated function, which takes the session. Calling it neither commits nor needs a node."""
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the transaction. In a step, a handler or other code that is retried, it commits only once."""

class BlockingSchedules[*Ts](_Form):
    def add(
        self,
        id: str,
        *args: *Ts,
        cron: str | None = None,
        tz: str | ZoneInfo = "UTC",
        every_s: float | timedelta | None = None,
        policy: SchedulePolicy | None = None,
        key: str = "",
        attributes: Mapping[str, str] = ...,
        replace: bool = False,
    ) -> BlockingStoredSchedule:
        """Add a schedule that starts the workflow with `args`."""
    def get(self, id: str) -> BlockingStoredSchedule:
        """Return the schedule with this id, for example to pause it. Raises `NotFound` if there is none."""
    def list(self) -> Sequence[BlockingStoredSchedule]:
        """Return all schedules that the caller may see."""
    def remove(self, id: str) -> None:
        """Remove a schedule, if it exists. Runs that it has already started continue."""

class BlockingSchedule(_Form):
    @property
    def name(self) -> str: ...
    def __call__(self, *args: Any) -> object: ...
    def history(self) -> list[TickRecord]:
        """Return the outcomes of the latest ticks, oldest first. Parked ticks are always included."""
    def pause(self) -> None:
        """Stop starting ticks, on all nodes, until `resume` is called. Runs in progress continue."""
    def resume(self) -> None:
        """Resume the schedule with its next tick."""
    def trigger(self, *, key: str = "") -> None:
        """Start one extra run now, even if the schedule is paused. Does not wait for the run."""
    def unpark(self, tick: float, how: Unparking = "retry") -> None:
        """Resolve a parked tick, identified by its time in seconds since 1970. Does not wait for the run."""
    def backfill(self, since: datetime, until: datetime, *, repeat: bool = False) -> int:
        """Start the workflow for each tick from `since` up to, but excluding, `until` that has no run yet."""

class BlockingStoredSchedule(BlockingSchedule):
    @property
    def id(self) -> str: ...
    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments of the schedule's runs, by name."""

class BlockingRunSet(_Form):
    def find(self, *, limit: int = 100, after: str = "") -> list[RunStatus]:
        """Return up to `limit` runs (1 to 10,000), the latest start first."""
    def count(self) -> int:
        """Return the exact number of runs."""
    def retry(
        self, *, restart: bool = False, accept_changes: bool = False, all: bool = False, after: str = ""
    ) -> ChangedRuns:
        """Call `Handle.retry` for the runs. Without a `status`, these are failed, parked and retrying."""
    def cancel(self, *, all: bool = False, after: str = "") -> ChangedRuns:
        """Call `Handle.cancel` for the open runs."""
    def delete(self, *, all: bool = False, after: str = "") -> ChangedRuns:
        """Delete the finished runs. This frees their ids, so a repeated start with such an id runs again."""

class BlockingReadWriteLock(_Form):
    @property
    def read(self) -> BlockingLockable: ...
    @property
    def write(self) -> BlockingLockable: ...

class BlockingQueue(_Form):
    def limit_key(self, key: str, *, concurrency: int | None = None, per_s: float | None = None) -> None:
        """Give one key its own limits, in place of any earlier ones. They are stored, and need no node."""
    def pause_key(self, key: str) -> None:
        """Give no further run of a key a slot, until `resume_key`. The runs that have a slot continue."""
    def resume_key(self, key: str) -> None:
        """Let the runs of a paused key begin. Its limits stay as they were."""
    def key_limits(self, key: str) -> KeyLimits:
        """Return what `limit_key` and `pause_key` have stored for a key."""

class BlockingQuery[R](_Form):
    def report(self, value: R) -> None:
        """Set the answer from inside a step, and store it now. That costs one commit."""

class BlockingOutput[R](_Form):
    def write(self, value: R) -> None:
        """Append a value of up to 32 KiB to the output of the run, from within a step or a task."""

class BlockingLockable(_Form):
    @property
    def name(self) -> str:
        """The name of the lock."""
    def __enter__(self) -> Lease: ...
    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None: ...
    def acquire(self) -> Lease:
        """Wait for the lock and return the lease. Release it with `release(lease)`."""
    def release(self, lease: Lease) -> None:
        """Release a lease that `acquire` returned. Does nothing if the lease has already ended."""

class BlockingSemaphore(BlockingLockable): ...
class BlockingLock(BlockingLockable): ...

class BlockingElection(BlockingLockable):
    def leader(self) -> Leader | None:
        """Return the current leader, or None."""
    def candidates(self) -> list[str]:
        """Return the node names of all candidates in queue order, starting with the leader."""
    def watch(self) -> Generator[Leader | None]:
        """Yield the current leader, then every change, forever. Raises `Unavailable` if the Store does."""

class BlockingHandle[R](_Form):
    @property
    def id(self) -> str: ...
    def result(self, *, timeout_s: float | timedelta | None = None) -> R:
        """Wait for the run to end, and return its result."""
    def status(self) -> RunStatus:
        """Return the run's current status without waiting. Raises `NotFound` if there is no such run."""
    def cancel(self, *, interrupt: bool = False) -> None:
        """Cancel the run and undo its steps. Does nothing if it has ended or is already being undone."""
    def reschedule(self, *, after_s: float | timedelta = 0.0, at: datetime | None = None) -> None:
        """Change when a run that has not begun is due. By default, it is due now."""
    def terminate(self) -> None:
        """End the run without undoing anything: the last resort if it can neither finish nor be cancelled."""
    def signal[A](self, signal: Signal[A], value: A, *, id: str = "") -> None:
        """Send the run a value of up to 32 KiB, which it receives with `receive`, now or later."""
    def update[A, B](self, update: Update[A, B], value: A, *, id: str = "") -> B:
        """Send the run a value as `signal` does, and wait for the run's answer."""
    def query[A](self, query: Query[A]) -> A | None:
        """Return the run's latest answer to `query`, or None. This also works after the run has ended."""
    def follow[A](self, query: Query[A]) -> Iterator[A]:
        """Yield the run's answer to `query` and each change, until the run ends or is parked."""
    def read[A](self, output: Output[A], *, after: int | str | None = None) -> Iterator[OutputItem[A]]:
        """Yield the items of an output in order, as steps write them, until the run ends or is parked."""
    def retry(self, *, restart: bool = False, accept_changes: bool = False) -> None:
        """Continue a failed, parked or retrying run now, under its id. Does nothing if there is no need."""
    def fork(self, step: str = "", *, id: str = "") -> BlockingHandle[R]:
        """Start a new run that reuses this run's results before `step`, which is a name or a number."""

class BlockingDebouncedHandle[R](BlockingHandle[R]): ...

class BlockingBatch[R](_Form):
    @property
    def id(self) -> str: ...
    def progress(self) -> Progress:
        """Return the batch's progress, without waiting."""
    def results(self) -> Iterator[R | Exception]:
        """Yield the result or the error of each input, in input order, as soon as it is available."""
    def reduce[A](self, function: Callable[[A, R], A], initial: A) -> A:
        """Fold the results in input order, in the calling process. Raises the first error of any input."""
    def cancel(self) -> None:
        """Cancel the chunks that have not ended. All their inputs get `Cancelled`, even if they ran."""
