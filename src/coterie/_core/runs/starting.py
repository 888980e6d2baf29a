"""Starts runs, and deduplicates starts by their id.

A start is written into a `Draft`, so it can share a commit with everything else that a transaction does.
"""

import asyncio
import hashlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Protocol

import msgspec

from ..concurrency.background import backoff_s
from ..concurrency.synchronous import Presence
from ..effects import PLAIN, Step
from ..errors import Conflict, KeyReused
from ..maps.draft import Draft
from ..ports.context import context_of, principal_in
from ..ports.store import Put
from ..storage.contention import Attempts
from ..telemetry.logs import request_id
from . import transitions
from .client import Runs, StillEnding, caller, check_cleaned_up, is_caller
from .mailbox import SignalMessage, draft_signal
from .options import RunOptions
from .payloads import INLINE_BYTES
from .ready_queues import pool_for
from .state import GIVEN_KEY, PENDING, Chunk, Parent, Routing, RunRecord, RunRequest, Status, path_of
from .tracing import trace_start

_ENDING_POLLS = 15
"""How many times a start checks whether an earlier run has released its id: about five seconds in all."""
_MIN_AWAITED_KEEP_S = 60.0
"""The minimum retention of a run whose starter waits for it, so that the starter can read the result."""


class _Definition(Protocol):
    """What a start needs to know about a task or a workflow. See `WorkflowDefinition`."""

    name: str
    patches: tuple[str, ...]
    pool: str
    keep_s: float | None
    has_body: bool

    @property
    def presence(self) -> Presence: ...


class Start(msgspec.Struct, frozen=True):
    """A request to start a run."""

    workflow: _Definition
    id: str
    arguments: bytes
    lazy_digest: bytes | Callable[[], bytes]
    """The digest of the arguments. For a generated id, which rarely needs one, a function that returns it."""
    options: RunOptions
    message: SignalMessage | None = None
    """A signal to send to the run, whether the run is new or already exists."""
    awaited: bool = False
    """Whether the caller will wait for the run's result."""
    is_unique: bool = False
    """Whether no earlier run can have had this id."""
    parent: Parent | None = None
    chunk: Chunk | None = None
    has_remote_parent: bool = False
    given_key: str = ""
    """See `RunRequest.given_key`."""
    supersedes: Parent | None = None
    """A run with this id and this parent is replaced, if it has ended."""
    given_options: RunOptions | None = None
    """`options` before hooks added attributes, which may differ between attempts."""
    has_generated_id: bool = False
    """Whether nobody will send the id again, although the same outbox row may be applied twice."""
    receipt: str = ""
    """Identifies a start in an outbox that its sender may send again. See `sql/resends.py`."""
    expires_s: float | None = None
    """The seconds from which an outbox has computed the time in `options.expires`."""

    @property
    def digest(self) -> bytes:
        """The digest of the arguments, which is the same in all versions of the application."""
        return self.lazy_digest if isinstance(self.lazy_digest, bytes) else self.lazy_digest()

    @property
    def stored_digest(self) -> bytes:
        """The digest in the run's record. For a generated id, it is merely that of the encoded arguments."""
        return self.lazy_digest if isinstance(self.lazy_digest, bytes) else _checksum(self.arguments)

    @property
    def identity(self) -> tuple[object, ...]:
        """The values by which a retry of the starter recognizes a start that it has already made."""
        options, message = self.given_options or self.options, self.message
        signal = message and (message.name, message.digest, message.id)
        chosen = msgspec.structs.asdict(options) | {"queue": options.queue and options.queue.name}
        return chosen, self.digest, signal

    @property
    def path(self) -> str:
        """The path of the run, unless the start is debounced."""
        return path_of(self.workflow.name, self.id)

    @property
    def is_simple(self) -> bool:
        """Whether the start stores nothing but the run's record."""
        return len(self.arguments) <= INLINE_BYTES and self.message is None and not self.options.debounce_s


def _checksum(arguments: bytes) -> bytes:
    return hashlib.blake2b(arguments, digest_size=8).digest()


async def start_run(runs: Runs, start: Start, step: Step = PLAIN) -> str:
    """Start a run unless its id already exists, and return the id. The same commit records `step`."""
    if runs.worker is not None and step is PLAIN and start.is_simple and start.options.queue is None:
        run = await _new_run(runs, start)
        if await runs.worker.start_in_memory(run, is_awaited=start.awaited):
            return run.id
    async for conflicts in Attempts(runs.entropy):
        draft = Draft(runs.store)
        if not conflicts and (start.is_simple or start.is_unique):
            # Most ids are new, so skip the read. If the id exists, the commit fails and is retried.
            draft.reads[runs.keys.record(start.path)] = None
        run = await _draft_start_when_free(runs, draft, start)
        if await _commit(runs, draft, step, run):
            return run.id
    raise Conflict(f"cannot start the run {start.path}: too many concurrent changes")


async def _draft_start_when_free(runs: Runs, draft: Draft, start: Start) -> RunRecord:
    """Call `draft_start`, allowing a few seconds for an earlier run to release a unique id."""
    for polls in range(_ENDING_POLLS):
        with suppress(StillEnding):
            return await draft_start(runs, draft, start, may_claim=True)
        draft.reads.clear()
        await asyncio.sleep(backoff_s(polls, first_s=0.01, longest_s=0.5))
    return await draft_start(runs, draft, start, may_claim=True)


async def _commit(runs: Runs, draft: Draft, step: Step, run: RunRecord) -> bool:
    committing = runs.commit(draft, step, run.id.encode())
    is_claimed = run.status is Status.RUNNING and runs.keys.record(run.path) in draft.puts
    if runs.worker is not None and is_claimed:
        return await runs.worker.commit_claim(committing, run)
    return await committing is not None


async def draft_start(runs: Runs, draft: Draft, start: Start, *, may_claim: bool = False) -> RunRecord:
    """Add a start to `draft`. Return the record of the new run, or of the existing run with this id.

    With `may_claim`, this node may name itself as the owner. Raises `KeyReused` if the id belongs to a run
    with other arguments, or to a run of another principal.
    """
    if start.options.debounce_s:
        run = await _draft_debounced(runs, draft, start)
    else:
        run = await _draft_deduplicated(runs, draft, start, may_claim=may_claim)
    if start.message is not None:
        await draft_signal(runs, draft, run.path, start.message)
    return run


async def _draft_deduplicated(runs: Runs, draft: Draft, start: Start, *, may_claim: bool) -> RunRecord:
    existing = await runs.read_in(draft, start.path)
    if existing is not None:
        _check_same_principal(existing)
        replaces_it = start.options.unique and (existing.has_ended or existing.is_being_undone)
        if start.supersedes is not None:
            replaces_it = existing.has_ended and existing.request.parent == start.supersedes
        if not replaces_it:
            _check_same_arguments(existing, start)
            _check_same_parent(existing, start)
            return existing
        _draft_removal(runs, draft, existing)
    parts: list[Put] = []
    # Only a start that may claim has a commit of its own, which has room for a large part.
    run = await _new_run(runs, start, parts if may_claim else None)
    if may_claim and runs.worker is not None:
        run = runs.worker.claim_new(run)
    runs.write_in(draft, existing, run, is_urgent=start.awaited and may_claim and not runs.waiters)
    for part in parts:
        draft.put(part.key, part.value)
    return run


def _check_same_principal(existing: RunRecord) -> None:
    if caller() is not None and not is_caller(principal_in(existing.request.context)):
        raise KeyReused(
            f"the id of the run {existing.path} is already in use", hint="include the user's name in the id"
        )


def _check_same_arguments(existing: RunRecord, start: Start) -> None:
    if existing.request.digest not in {start.stored_digest, _checksum(start.arguments)}:
        raise KeyReused(
            f"the run {existing.path} was started with other arguments",
            hint="use a new id for each piece of work",
        )


def _check_same_parent(existing: RunRecord, start: Start) -> None:
    """Refuse to make an existing run a child. Its parent may have undone its work, as before a fork."""
    if start.parent is not None and existing.request.parent != start.parent:
        raise KeyReused(
            f"the run {existing.path} already exists, so it cannot be a child of {start.parent.path}",
            hint="leave out the child's id, or put current_run().id into it",
        )


def _draft_removal(runs: Runs, draft: Draft, run: RunRecord) -> None:
    """Make way for another run with this id. Raises `StillEnding` while there is work to stop or undo."""
    has_not_begun = run.status in PENDING and not run.progress.began
    if not run.has_ended and not has_not_begun:
        raise StillEnding(
            f"the run {run.path} is being cancelled, so its id cannot be reused yet",
            hint="wait for its result(), and then start the next run",
        )
    check_cleaned_up(run)
    for key in runs.keys.beside_record(run.path):
        draft.delete(key)


async def _draft_debounced(runs: Runs, draft: Draft, start: Start) -> RunRecord:
    """Postpone the latest run for the id of `start` and replace its arguments, or start a new one."""
    now = await runs.clock.after(0)
    begins_at = now + start.options.debounce_s
    latest = await _postponable_run(runs, draft, start)
    if latest is None:
        id_ = f"{start.id}/{runs.entropy.identifier()}"
        await draft.retain(runs.keys.latest(start.path), id_.encode(), runs.retention)
        run = await _create(runs, start, id_, now, begins_at)
    else:
        begins_at = min(begins_at, latest.request.created + start.options.longest_s)
        newer = await _create(runs, start, latest.id, now, begins_at)
        run = transitions.debounce(latest, newer)
        if begins_at <= now:
            run = transitions.wake(run, at=now)
    runs.write_in(draft, latest, run)
    return run


async def _postponable_run(runs: Runs, draft: Draft, start: Start) -> RunRecord | None:
    """Return the caller's latest run for a debounced id, unless it has begun or was cancelled."""
    latest_id = await draft.read(runs.keys.latest(start.path))
    if latest_id is None:
        return None
    run = await runs.read_in(draft, path_of(start.workflow.name, latest_id.decode()))
    if run is None or run.status not in {Status.SCHEDULED, Status.QUEUED}:
        return None
    if run.progress.began or run.is_being_undone or not is_caller(principal_in(run.request.context)):
        return None
    return run


async def _new_run(runs: Runs, start: Start, shared: list[Put] | None = None) -> RunRecord:
    """Return the record of a run that is started now, and is not debounced."""
    now = await runs.clock.now()
    delay_from = now
    if start.options.after_s:
        delay_from = await runs.clock.after(0)  # The latest time that it can be, so no delay is cut short.
    return await _create(runs, start, start.id, now, start.options.begins_at(delay_from), shared=shared)


async def _create(
    runs: Runs, start: Start, id_: str, now: float, begins_at: float, *, shared: list[Put] | None = None
) -> RunRecord:
    options = start.options
    arguments = start.arguments
    if runs.payload_hook.is_active or len(arguments) > INLINE_BYTES:
        arguments = await runs.payloads(path_of(start.workflow.name, id_)).keep(arguments, shared=shared)
    lenders: Mapping[str, str] = {}
    if start.awaited and runs.worker is not None:
        lenders = runs.worker.lenders()
    delay_s = max(0.0, begins_at - now)
    deadline = await _time_limit(runs, options.timeout_s, delay_s)
    expires = await _time_limit(runs, options.expires, delay_s)
    run = new_record(
        start,
        id_,
        arguments,
        now=now,
        begins_at=begins_at,
        deadline=deadline,
        expires=expires,
        lenders=lenders,
    )
    if runs.worker is not None:
        return runs.worker.with_origin(run)
    return run


def new_record(
    start: Start,
    id_: str,
    arguments: bytes,
    *,
    now: float,
    begins_at: float,
    deadline: float = 0,
    expires: float = 0,
    lenders: Mapping[str, str] = {},
) -> RunRecord:
    """Return the record for a start by the calling code. `arguments` is their stored form."""
    workflow = start.workflow
    options = start.options
    keep_s = workflow.keep_s
    keeps_id = keep_s == 0 and not (
        start.is_unique or options.unique or options.debounce_s or start.has_generated_id
    )
    if keep_s is not None and start.awaited:
        keep_s = max(keep_s, _MIN_AWAITED_KEEP_S)
    salt = now
    if start.is_unique:
        salt = 0
    patches = workflow.patches
    if start.given_key:
        patches = (*patches, GIVEN_KEY + start.given_key)
    request = RunRequest(
        arguments=arguments,
        digest=start.stored_digest,
        created=now,
        salt=salt,
        context=context_of(trace_start(workflow.name, id_), caller(), request_id()),
        attributes=options.attributes,
        patches=patches,
        parent=start.parent,
        chunk=start.chunk,
        unique=options.unique,
        keep_s=keep_s,
        timeout_s=options.timeout_s or 0,
        deadline=deadline,
        expires=expires,
        has_remote_parent=start.has_remote_parent,
        keeps_id=keeps_id,
        expires_s=options.expires if isinstance(options.expires, (int, float)) else start.expires_s,
        has_history_limit=workflow.has_body and start.chunk is None,
    )
    queue = ""
    if options.queue is not None:
        queue = options.queue.name
    pool = pool_for(workflow.pool, queue)
    routing = Routing(pool=pool, queue=queue, key=options.key, priority=options.priority, lenders=lenders)
    return transitions.create(workflow.name, id_, request, routing, begins_at=begins_at)


async def _time_limit(runs: Runs, limit: float | datetime | None, delay_s: float) -> float:
    """Return the time at which a limit runs out, or 0. A number of seconds counts from after the delay."""
    if limit is None:
        return 0
    if isinstance(limit, datetime):
        return max(1.0, limit.timestamp())
    return await runs.clock.after(delay_s + limit)
