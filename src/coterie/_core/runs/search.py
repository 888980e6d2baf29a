"""Find runs, read their history, fork them, and terminate them."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import aclosing, suppress

import msgspec

from ..cluster.claims import Lost
from ..concurrency.stepping import within
from ..effects import StepRecord
from ..errors import Cancelled, Conflict, DeadlineExceeded, InvalidArgument
from ..ports.context import context_of, principal_in
from ..ports.store import ABSENT, Check, Entry
from ..ports.wire import to_failure
from ..storage.commits import erase
from ..storage.contention import Attempts
from ..storage.reading import pages
from .client import Runs
from .keys import path_in_index, waits_since
from .state import (
    ASIDE,
    CANCEL,
    CANCELLED,
    CHILD,
    FOREVER_S,
    START_SUFFIX,
    TASK_STEP,
    UNDO,
    Cause,
    RunHead,
    Status,
    StepDetail,
    encode,
    ordered_records,
    path_of,
    read_answers,
    read_detail,
    read_head,
    step_numbers,
)
from .writer import OwnedRun, read_records

__all__ = [
    "Filter",
    "count_runs",
    "find_runs",
    "fork",
    "last_step_at",
    "queries_of",
    "read_run",
    "restart",
    "runs_in_pages",
    "terminate",
    "waiting_since",
]

_PAGE = 500
_TERMINATE_S = 60.0


class Filter(msgspec.Struct, frozen=True, kw_only=True):
    """The criteria for selecting runs."""

    statuses: tuple[Status, ...] = (Status.PARKED, Status.RUNNING, Status.DUE)
    workflow: str = ""
    """A workflow, or one version of it: `checkout@1`."""
    attributes: Mapping[str, str] = {}
    """Attributes that a run must have been started with."""
    search: str = ""
    """A string that the run's path must contain."""
    queue: str = ""

    def takes(self, head: RunHead) -> bool:
        """Return whether a run matches the filter."""
        name, _, version = self.workflow.partition("@")
        return (
            head.status in self.statuses
            and (not name or head.workflow.partition("@")[0] == name)
            and (not version or str(head.version) == version)
            and self.search in head.path
            and self.queue in {"", head.queue}
            and self.attributes.items() <= head.attributes.items()
        )


async def find_runs(
    runs: Runs, wanted: Filter, *, limit: int = 100, may: Callable[[RunHead], bool] = lambda _head: True
) -> list[RunHead]:
    """Return up to `limit` matching runs that `may` accepts. Finished runs come most recent first."""
    found: list[RunHead] = []
    async with aclosing(runs_in_pages(runs, wanted)) as parts:
        async for page in parts:
            found += filter(may, page)
            if len(found) >= limit:
                break
    return found[:limit]


async def runs_in_pages(runs: Runs, wanted: Filter) -> AsyncGenerator[list[RunHead], None]:
    """Yield the matching runs in pages of up to 500. No run appears twice, even if its status changes.

    The runs are found through the index for a status or an attribute, so other runs are not scanned.
    """
    keys = runs.keys
    indexes = [prefix for status in wanted.statuses for prefix in _indexes(runs, status, wanted.queue)]
    if wanted.attributes:  # One index is enough, because the filter checks the other attributes.
        indexes = [keys.attribute(*next(iter(wanted.attributes.items())))]
    beginning = f"{name}/" if (name := wanted.workflow.partition("@")[0]) else ""
    seen: set[str] = set()
    for prefix in indexes:
        async for entries in _index_pages(runs, prefix):
            paths = [path for entry in entries if wanted.search in (path := path_in_index(entry.key))]
            new = [path for path in paths if path.startswith(beginning) and path not in seen]
            heads = await asyncio.gather(*(runs.store.get(keys.head(path)) for path in new))
            found = [read_head(entry.value) for entry in heads if entry is not None]
            if page := [head for head in found if wanted.takes(head)]:
                seen.update(head.path for head in page)
                yield page


async def count_runs(runs: Runs, status: Status, *, limit: int) -> Counter[str]:
    """Count the runs that have a status, by workflow, up to `limit` in total. Reads only the index."""
    counts: Counter[str] = Counter()
    for prefix in _indexes(runs, status):
        async for entries in _index_pages(runs, prefix):
            wanted = entries[: limit - counts.total()]
            counts.update(path_in_index(entry.key).partition("/")[0] for entry in wanted)
            if counts.total() == limit:
                return counts
    return counts


def _indexes(runs: Runs, status: Status, queue: str = "") -> tuple[str, ...]:
    keys = runs.keys
    if status is Status.DUE:
        others = (f"{keys.ready}{queue}~", keys.ready + ASIDE, keys.ready_queue(CANCELLED))
        return (keys.timers, keys.ready_queue(queue), *others) if queue else (keys.timers, keys.ready)
    return ({Status.PARKED: keys.parked, Status.RUNNING: keys.owned}.get(status, keys.ended(status)),)


async def _index_pages(runs: Runs, prefix: str) -> AsyncIterator[list[Entry]]:
    """Yield the index entries under a prefix, one for each run."""
    async for entries in pages(runs.store, prefix, size=_PAGE):
        yield [entry for entry in entries if not runs.keys.is_timeout(entry.key)]
        await asyncio.sleep(0)  # An embedded engine never yields, and the node has calls to serve.


async def read_run(runs: Runs, path: str) -> tuple[RunHead, dict[str, StepRecord]]:
    """Return a run's head, with its arguments and result loaded, and its latest turn's records."""
    payloads = runs.payloads(path)
    async for _ in Attempts(runs.entropy):
        head = await runs.read(path)
        records = dict(await _past_of(runs, head))
        after = await runs.read(path)
        if (after.turn, after.has_ended) == (head.turn, head.has_ended):
            arguments, result = await payloads.read(after.arguments), await payloads.read(after.result)
            return msgspec.structs.replace(after, arguments=arguments, result=result), records
    raise Conflict(f"the run {path} changed during each attempt to read it", hint="try again")


async def _past_of(runs: Runs, head: RunHead) -> list[tuple[str, StepRecord]]:
    """Return the records of a run's latest turn with their positions, ordered by `ordered_records`."""
    records, _ = await read_records(runs, head)
    # A finished task has no journal, so build the record of its only step from the head.
    if head.has_ended and not head.journal:
        detail = StepDetail(
            head.ended, cause=head.cause, attempts=head.attempts, took_s=head.ended - head.began, number=1
        )
        result = await runs.payloads(head.path).read(head.result)
        records[TASK_STEP] = StepRecord(head.workflow.partition("@")[0], result, encode(detail))
    return ordered_records(records)


async def queries_of(runs: Runs, path: str) -> dict[str, bytes]:
    """Return a run's answers to queries, by name."""
    entry = await runs.store.get(runs.keys.answers(path))
    answers = {} if entry is None else read_answers(entry.value)
    return {name: await runs.payloads(path).read(value) for name, value in answers.items()}


async def last_step_at(runs: Runs, head: RunHead) -> float:
    """Return the time of the latest record of a run in progress, or when the run began."""
    records, _ = await read_records(runs, head)
    # A fork inherits `began` from the original run, so that time is earlier than its creation.
    return max(head.began, head.created, *(read_detail(record.detail).at for record in records.values()))


async def fork(runs: Runs, path: str, step: str, id_: str = "") -> str:
    """Start a run that reuses the records of the run `path` from before `step`; return its path.

    `step` is the step's name, or its number if the run has several steps of that name. The new run never
    undoes the work of the original run. Raises `InvalidArgument` if there is no such step, and `Conflict` if
    an earlier step was undone.
    """
    head, records = await read_run(runs, path)
    if head.chunk is not None:
        raise InvalidArgument(f"the run {path} is a chunk of a batch", hint="map its inputs with a new id")
    details = {position: read_detail(record.detail) for position, record in records.items()}
    numbers = step_numbers(at for at in records if not details[at].is_start)
    found = [at for at, number in numbers.items() if step in {records[at].name, str(number)}]
    if len(found) != 1:
        there = ", ".join(f"{number} {records[at].name}" for at, number in numbers.items())
        raise InvalidArgument(
            f"the run {path} has {len(found) or 'no'} steps {step!r}",
            hint=f"name one by its number: {there or 'it has done none'}",
        )
    fork_at = details[found[0]].number or math.inf
    # The new run is not cancelled, so it must not get records from after the cancellation.
    if CANCEL in details:
        fork_at = min(fork_at, details[CANCEL].number)
    before = {at: record for at, record in records.items() if 0 < details[at].number < fork_at}
    # An undo from before the fork point, such as for a loser of `first`, is copied as part of the history. A
    # later undo would leave the new run relying on a step that was undone.
    undos = (at + UNDO for at in before if at + UNDO in records and at + UNDO not in before)
    if undone := [records[at].name for at in undos]:
        raise Conflict(
            f"the run {path} has undone a step before {step!r}: {undone[0]}",
            hint="retry it from the beginning",
        )
    new_id = id_ or runs.entropy.identifier()
    to = path_of(head.workflow, new_id)
    payloads = runs.payloads(to)
    now = runs.clock.time()
    copies = {
        position: StepRecord(
            record.name, record.result, encode(msgspec.structs.replace(details[position], copied=True))
        )
        for position, record in before.items()
    }
    new = RunHead(
        workflow=head.workflow,
        id=new_id,
        status=Status.DUE,
        due=now,
        ready=True,
        arguments=await payloads.keep(head.arguments),
        journal=await payloads.keep(encode(copies)),
        digest=head.digest,
        created=now,
        salt=now,
        timeout_s=head.timeout_s,
        deadline=head.timeout_s and await runs.clock.after(head.timeout_s),
        began=head.began,  # So that `now()` returns the same time before the first step.
        patches=head.patches,
        queue=head.queue,
        pool=head.pool,
        key=head.key,
        priority=head.priority,
        attributes=head.attributes,
        context=context_of(None, principal_in(head.context)),
    )
    try:
        await runs.store.commit(runs.keys.change(None, ABSENT, new))
    except Conflict:
        raise Conflict(f"the run {to} already exists", hint="give the new one another id") from None
    runs.announce(new)
    return to


async def restart(runs: Runs, path: str) -> bool:
    """Resume a parked run with empty journals for its unfinished steps; return whether it was parked.

    If the run was parked because of a `RunHead.mismatch`, only the start record of that step is erased. The
    entries of child runs are left unchanged.
    """
    head, version = await runs.find(path)
    if head.status is not Status.PARKED:
        return False
    prefix, (records, entries) = runs.keys.journal(path, head.turn), await read_records(runs, head)
    names = {entry.key[len(prefix) :] for entry in entries}
    if not head.mismatch:
        inner = (name for name in names if "/" in name and not name.endswith(CHILD))
        stale = [name for name in inner if name.partition("/")[0] not in records]
    elif head.mismatch + CHILD in names:
        stale = []
    # The start record may be in any page, so move all other records into the head and delete the pages.
    else:
        records.pop(head.mismatch + START_SUFFIX, None)
        rewritten = msgspec.structs.replace(head, journal=await runs.payloads(path).keep(encode(records)))
        version = await runs.store.commit(runs.keys.change(head, version, rewritten))
        stale = [name for name in names if "/" not in name]
    # Delete from the end, so that an interruption leaves no gap in a journal.
    keys = [prefix + name for name in sorted(stale, reverse=True)]
    await erase(runs.store, keys, (Check(runs.keys.head(path), version),))
    return await runs.resume(path)


async def terminate(runs: Runs, path: str) -> bool:
    """End a run without undoing anything, and return False if it had already ended. Needs no node."""
    return await within(
        _terminate(runs, path),
        asyncio.get_running_loop().time() + _TERMINATE_S,
        lambda: DeadlineExceeded(f"the run {path} was not terminated in time", hint="try again"),
    )


async def _terminate(runs: Runs, path: str) -> bool:
    cause = Cause.of(to_failure(Cancelled(f"the run {path} was terminated")))
    async for _ in Attempts(runs.entropy):
        head, version = await runs.find(path)
        if head.has_ended:
            return False
        run = OwnedRun(runs, head, version)
        with suppress(Lost):
            # First fence the owner and keep other nodes away, so that the journal stops growing.
            await run.update_head(
                status=Status.DUE,
                due=runs.clock.time() + FOREVER_S,
                ready=False,
                owner="",
                signals=(),
                error="is being terminated; if this lasts, terminate it again",
            )
            runs.notify_owner(head)
            await run.load()
            await run.load_answers()
            await run.load_output()
            error = "was terminated without being undone"
            await run.end(status=Status.CANCELLED, cause=cause, error=error, journal=run.history())
            if head.slot:
                runs.share(head.queue)
            return True
    raise Conflict(f"the run {path} changed during each attempt to terminate it")


async def waiting_since(runs: Runs, prefixes: Iterable[str], limit: int) -> list[float]:
    """Return the time since which each run under `prefixes` has been waiting.

    The scan of an index stops once `limit` runs have been found.
    """
    since: list[float] = []
    for prefix in prefixes:
        async for entries in pages(runs.store, prefix, size=1000):
            since += (waits_since(entry.key) for entry in entries)
            if len(since) >= limit:
                break
    return since
