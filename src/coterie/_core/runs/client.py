"""`Runs`: a process's access to the stored runs of its app. The other modules here take it as an argument."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from ..cluster.clock import ClusterClock
from ..cluster.membership import Member, MembershipBlock
from ..codec import PayloadHook
from ..effects import OUTAGES, PLAIN, Owner, Step
from ..effects.error_registry import ErrorRegistry
from ..errors import Conflict, CorruptData, Fenced, LeaseLost, NotFound, TimedOut
from ..kernel.operations import Operations
from ..kernel.runtime import Runtime
from ..kernel.settings.config import NodeConfig
from ..maps.draft import Draft
from ..ports import Entropy, Store
from ..ports.context import CURRENT, Principal, principal_in
from ..ports.store import ABSENT, Check, Commit, Put
from ..ranges import DAY_S
from ..storage.contention import Attempts
from ..storage.retention import Retention
from .causes import Cause
from .controls import QueueControls
from .encoding import decode_run
from .hints import RunHints
from .keys import RunKeys
from .local_worker import LocalWorker
from .payloads import Payloads
from .pollers import Pollers
from .queues import MIN_PER_S, TICKS, Queue, run_queues_of
from .state import RunRecord, StoredRun
from .storage import RunStorage
from .table_storage import TableStorage, open_storage


class StartOutbox(Protocol):
    """A SQL table of starts that have committed in the database, but that no node has applied yet."""

    async def has_pending(self, path: str) -> bool:
        """Return whether the outbox has a row for the run with this path."""
        ...

    async def apply_start(self, path: str) -> None:
        """Create the run with this path in the Store now, if the outbox has a row that starts it."""
        ...


class StillEnding(Conflict):
    """A run cannot be started again yet, because its last owner is still stopping it or cleaning up."""


def kept_s(config: NodeConfig) -> float:
    """Return how long finished runs are kept. `expiry.py` has the exceptions."""
    return config.keep_runs_s or 7 * DAY_S


class Runs:
    """Reads and stores the records of an app's runs, and holds what the operations on them share."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime: Runtime = runtime
        self.store: Store = runtime.ports.store
        self.clock: ClusterClock = runtime.bindings[ClusterClock]
        self.entropy: Entropy = runtime.ports.entropy
        self.operations: Operations = runtime.operations
        self.errors: ErrorRegistry = runtime.app._errors
        self.payload_hook: PayloadHook = runtime.app._payload_hook
        self.queues: Mapping[str, Queue] = run_queues_of(runtime.app)
        self.controls: QueueControls = QueueControls(self.store, self.entropy, runtime.app.name)
        self.keys: RunKeys = RunKeys(runtime.app.name)
        self.storage: RunStorage = open_storage(
            runtime.ports.store_engine, self.store, runtime.app.name, self.payload_hook
        )
        self.hints: RunHints = RunHints(runtime, self.storage)
        self.worker: LocalWorker | None = None
        self.outboxes: list[StartOutbox] = []
        """One outbox for each of the application's SQL databases."""
        self.retention: Retention = Retention(self.store, kept_s(runtime.config))
        self.starts_retention: Retention = Retention(self.store, 1 / MIN_PER_S)
        """The leases for the entries that say how much of its rate a key has used."""
        self.other_retentions: dict[float, Retention] = {}
        """The leases for finished runs that have their own `keep_s`, by that value."""
        self.watches: int = 0
        """How many callers are using a Store watch to wait for a run to end."""
        self.pollers: Pollers = Pollers()
        self.waiters: int = 0
        """How many callers are waiting for a run that is not on this node."""
        self.has_warned_of_no_node: bool = False
        self._membership = runtime.block(MembershipBlock)

    def attach(self, worker: LocalWorker) -> None:
        """Let operations on runs take shortcuts through the worker in this process."""
        self.worker = worker
        self.hints.worker = worker

    @property
    def nodes(self) -> list[Member]:
        """The nodes of the cluster."""
        return list(self._membership.members)

    def queue_in_force(self, name: str) -> Queue:
        """On a node, return a queue with the limits that an operator may have changed."""
        if name == TICKS.name:
            return TICKS
        return self.controls.current.applied_to(self.queues.get(name) or Queue(name))

    def payloads(self, path: str, owner: Owner | None = None) -> Payloads:
        """Return the object that stores and reads the values of the run `path`."""
        return Payloads(self.store, self.keys, path, self.payload_hook, owner)

    def error_of(self, cause: Cause) -> Exception:
        """Return the exception for the `cause` that a run ended with."""
        error = self.errors.from_failure(cause.failure)
        # Only a timeout ends a run with one of these errors.
        if isinstance(error, OUTAGES) and self.errors.find(error) is None:
            return self.errors.from_failure(replace(cause, code=TimedOut.code).failure)
        return error

    # Reading.

    async def get(self, path: str) -> StoredRun | None:
        """Return the record of a run with its version, or None if there is no such run."""
        entry = await self.store.get(self.keys.record(path))
        if entry is None:
            return None
        return StoredRun(decode_run(entry.value, self.payload_hook), entry.version)

    async def find(self, path: str) -> StoredRun:
        """Like `get`, but raise `NotFound` if there is no such run."""
        stored = await self.get(path)
        if stored is None:
            raise run_not_found(path)
        return stored

    async def read(self, path: str) -> RunRecord:
        """Return the record of a run. Raises `NotFound` if there is none."""
        stored = await self.find(path)
        return stored.run

    # Storing a transition in a commit of its own.

    async def replace(self, before: StoredRun, after: RunRecord) -> int:
        """Store a run's next record, and return its version. Raises `Conflict` if the run has changed."""
        return await self.store.commit(self.storage.change(before.run, before.version, after))

    async def find_or_park(self, path: str) -> StoredRun:
        """Like `find`, but keep a corrupt row from holding a slot or a timer. Still raises `CorruptData`."""
        entry = await self.store.get(self.keys.record(path))
        if entry is None:
            raise run_not_found(path)
        try:
            return StoredRun(decode_run(entry.value, self.payload_hook), entry.version)
        except CorruptData:
            if isinstance(self.storage, TableStorage):  # A write resets the columns: see `describe_run`.
                put = Put(entry.key, entry.value, entry.lease)
                await self.store.commit(Commit((put,), checks=(Check(entry.key, entry.version),)))
            raise

    async def update(
        self, path: str, change: Callable[[RunRecord], RunRecord | None], step: Step = PLAIN
    ) -> bool:
        """Apply `change` to a run's current record, unless it returns None. Return whether the run changed.

        The same commit records `step`. The owner and the nodes that could claim the run are notified.
        """
        async for _ in Attempts(self.entropy):
            run, version = await self.find(path)
            changed = change(run)
            if changed is None:
                await step.record_read(b"")
                return False
            check_cleaned_up(run)
            commit = self.storage.change(run, version, changed)
            with suppress(Conflict):
                await step.commit(commit, self.store.commit)
                self.hints.notify_owner(changed)
                self.hints.announce(changed)
                return True
        raise Conflict(f"cannot change the state of the run {path}: too many concurrent changes")

    # Storing a transition as a part of a transaction.

    async def read_in(self, draft: Draft, path: str) -> RunRecord | None:
        """Return a run's record as it will be once `draft` commits, or None if there is no such run."""
        value = await draft.read(self.keys.record(path))
        if value is None:
            return None
        return decode_run(value, self.payload_hook)

    def write_in(
        self, draft: Draft, before: RunRecord | None, after: RunRecord, *, is_urgent: bool = False
    ) -> None:
        """Create a record, or replace one that `draft` has read. `is_urgent` applies to its hint."""
        if before is None:
            draft.reads.setdefault(self.keys.record(after.path), None)
        change = self.storage.change(before, ABSENT, after)
        for put in change.puts:
            draft.put(put.key, put.value)
        for index in change.deletes:
            draft.delete(index)
        if self.worker is not None and (before is None or before.has_ended):
            draft.callbacks.append(partial(self.worker.count_start, after))
        draft.callbacks.append(partial(self.hints.announce, after, is_urgent=is_urgent))

    async def commit(self, draft: Draft, step: Step, result: bytes = b"") -> int | None:
        """Commit a draft and return the revision, or None if the draft must be rebuilt and retried."""
        try:
            version = await draft.commit(step, result, always=step.keeps_answers)
        except Fenced:
            raise
        except Conflict, LeaseLost:
            return None
        draft.notify()
        return version

    # Permissions.

    async def check_access(self, workflow: str, path: str, id_: str, draft: Draft | None = None) -> None:
        """Raise `NotFound`, as if the run did not exist, unless the caller may access the run."""
        if caller() is None:
            return
        if draft is not None:
            run = await self.read_in(draft, path)
        else:
            run = await self.read(path)
        if run is None or not self.may_access(workflow, id_, principal_in(run.request.context)):
            raise run_not_found(path)

    def may_access(self, workflow: str, id_: str, starter: Principal | None) -> bool:
        """Return whether the caller has started a run, or may manage it."""
        principal = caller()
        if principal is None or is_caller(starter):
            return True
        reason = self.runtime.app.authorizer.check(principal, "manage", workflow, id_, dict)
        if reason and self.operations.is_restricted:
            self.runtime.audit.denial(str(principal), "manage", workflow, reason)
        return not reason


def check_cleaned_up(run: RunRecord) -> None:
    """Raise `StillEnding` if a run has ended, but its last owner is still deleting its pages."""
    if run.has_ended and run.ownership.owner:
        raise StillEnding(f"the journal of {run.path} is still being deleted", hint="try again in a moment")


def caller() -> Principal | None:
    """Return the principal of the calling code, or None if it acts as the application itself."""
    call = CURRENT.get(None)
    if call is None:
        return None
    return call.principal


def is_caller(principal: Principal | None) -> bool:
    """Return whether the calling code acts as `principal`."""
    current = caller()
    if current is None or principal is None:
        return current is principal
    return current.identity == principal.identity


def run_not_found(path: str) -> NotFound:
    """Return the error for a run that does not exist, or that the caller may not see."""
    return NotFound(
        f"there is no run {path}",
        hint="a run exists from the commit that starts it until its retention ends, by default a week "
        "after it finishes",
    )
