"""Stores what the steps of a run wait for, and finds the runs that have waited longest.

A stall is an entry in its run's journal, so it outlasts the owner and is deleted with the journal. The same
commit writes an entry to an index, which is sorted by cause and then by age. A journal can be deleted without
its index entries, so an index entry counts only if the journal confirms it, and readers delete the others.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Self

from msgspec.structs import replace

from ..codec import record_decoder, text_digest
from ..concurrency.background import cancel_and_wait
from ..effects import OUTAGES, StepRecord, read_record
from ..effects.stalls import Blockage, Stall, StalledWork, continued, stall_after
from ..errors import Conflict, CoterieError
from ..ports.store import Check, Commit, Entry, Put
from ..storage.reading import read_all
from .client import Runs
from .journal import CHILD, UNDO
from .remote_waits import REMOTE_SUFFIX
from .state import RunRecord, Status, encode
from .writer import RunWriter

_FOLDER = "stalls/"
_SHOW_AFTER_S = 10.0
"""How long an attempt is blocked before that is stored. Shorter waits are common, and cost no commit."""
_HIDE_AFTER_S = 60.0
"""An attempt that lasts this long has probably got past the outage that ended the previous one."""
_MAX_CAUSES = 50
_MAX_COUNTED = 100

_read_stall = record_decoder(Stall, "what a step waits for")
_read_origin = record_decoder(tuple[str, str], "the index entry of a stall")


def _stall_in(entry: Entry) -> Stall:
    return _read_stall(read_record(entry.value).detail)


def _index_key(runs: Runs, path: str, position: str, stall: Stall) -> str:
    return f"{runs.keys.stalled}{text_digest(stall.waits_for)}/{int(stall.since):010}/{path}/{position}"


# The owner's side.


@dataclass(slots=True)
class _Step:
    stored: Stall | None = None
    carried: Stall | None = None
    """The stall with which an earlier attempt has ended."""
    is_hidden: bool = False
    """Whether the current attempt seems to have got past `carried`."""
    hiding: asyncio.TimerHandle | None = None
    blocked: dict[_StepBlockage, Stall] = field(default_factory=dict)
    """What blocks the current attempt, the oldest first."""
    hang: Stall | None = None

    @property
    def wanted(self) -> Stall | None:
        """What should be stored."""
        if self.blocked:
            return next(iter(self.blocked.values()))
        return self.hang or (None if self.is_hidden else self.carried)

    def carry(self, stall: Stall | None) -> None:
        self.carried = stall
        self.is_hidden = False
        if self.hiding is not None:
            self.hiding.cancel()
            self.hiding = None


class RunStalls:
    """The stalls of the run that `writer` owns, by the position of their step."""

    __slots__ = ("_is_closed", "_steps", "_storing", "_writer")

    def __init__(self, writer: RunWriter) -> None:
        self._writer = writer
        self._steps: dict[str, _Step] = {}
        self._storing: set[asyncio.Task[None]] = set()
        self._is_closed = False

    async def load(self) -> None:
        """Read the stalls of earlier owners. Call `RunWriter.load_journal` first."""
        writer = self._writer
        prefix = writer.journal.prefix + _FOLDER
        for key in sorted(key for key in writer.journal.keys if key.startswith(prefix)):
            entry = await writer.get(key)
            if entry is None:
                continue
            position = key.removeprefix(prefix)
            stall = _stall_in(entry)
            self._steps[position] = _Step(stored=stall, carried=None if stall.hang else stall)
            writer.journal.keys.add(_index_key(writer.runs, writer.path, position, stall))

    def __contains__(self, position: str) -> bool:
        return position in self._steps

    def __bool__(self) -> bool:
        return bool(self._steps)

    # Between attempts.

    async def show_error(self, position: str, error: BaseException) -> None:
        """Store that a step waits because of `error`."""
        step = self._steps.setdefault(position, _Step())
        step.carry(stall_after(step.carried, error, self._writer.runs.clock.time()))
        await self._save(position, step)

    async def show(self, position: str, waits_for: str, detail: str, *, since: float | None = None) -> None:
        """Store what a step waits for. By default, a new stall begins now."""
        step = self._steps.setdefault(position, _Step())
        stall = continued(step.carried, waits_for, detail, self._writer.runs.clock.time())
        step.carry(replace(stall, since=min(stall.since, since or stall.since)))
        await self._save(position, step)

    async def _save(self, position: str, step: _Step) -> None:
        await self._writer.save()
        await self._store(position, step)

    async def end(self, position: str) -> None:
        """Delete the stall of a step, if it has one."""
        step = self._steps.pop(position, None)
        if step is not None:
            step.carry(None)
            step.blocked.clear()
            step.hang = None
            await self._store(position, step)

    async def end_all(self) -> None:
        """Delete all stalls."""
        for position in list(self._steps):
            await self.end(position)

    async def end_recorded(self) -> None:
        """Delete the stalls of the steps that have ended, which an earlier owner may have left."""
        for position in [each for each in self._steps if each in self._writer.records]:
            await self.end(position)

    async def retry_outages[T](self, position: str, request: Callable[[], Awaitable[T]]) -> T:
        """Like `RunWriter.retry_outages`, for a request to another system than the engine."""

        async def attempt() -> T:
            try:
                return await request()
            except OUTAGES as error:
                await self.show_error(position, error)
                raise

        return await self._writer.retry_outages(attempt)

    # During an attempt.

    def begin_attempt(self, position: str) -> None:
        """Hide the stall of a step unless this attempt meets it again soon."""
        step = self._steps[position]
        step.carry(step.carried)
        step.hiding = asyncio.get_running_loop().call_later(_HIDE_AFTER_S, self._hide, position, step)
        if step.stored is not None and step.stored.hang is not None:  # That attempt has ended with its node.
            self._store_soon(position, step)

    def show_hang(self, position: str, stall: Stall | None) -> None:
        """Store that the current attempt at a step hangs, or no longer does."""
        step = self._steps.get(position) if stall is None else self._steps.setdefault(position, _Step())
        if step is None:
            return
        if stall is None or step.hang is None or replace(stall, updated=step.hang.updated) != step.hang:
            step.hang = stall
            self._store_soon(position, step)

    def is_blocked(self, position: str) -> bool:
        """Return whether the current attempt at a step shows a `Blockage`."""
        return position in self._steps and bool(self._steps[position].blocked)

    def _hide(self, position: str, step: _Step) -> None:
        step.is_hidden = True
        self._store_soon(position, step)

    def blockage(self, position: str) -> Blockage:
        """Return a new `Blockage` of the current attempt at a step."""
        return _StepBlockage(self, position)

    def _block(self, position: str, blockage: _StepBlockage) -> None:
        if position in self._writer.records:  # An asyncio task has outlived its step.
            return
        step = self._steps.setdefault(position, _Step())
        now = self._writer.runs.clock.time()
        earlier = step.blocked.get(blockage, None if step.is_hidden else step.carried)
        stall = continued(earlier, *blockage.cause, now)
        step.blocked[blockage] = replace(stall, since=min(stall.since, blockage.began))
        self._store_soon(position, step)

    def _unblock(self, position: str, blockage: _StepBlockage, *, has_failed: bool) -> None:
        step = self._steps.get(position)
        if step is None or blockage not in step.blocked or self._is_closed:
            return
        stall = step.blocked.pop(blockage)
        if has_failed:
            step.carry(stall)
            self.begin_attempt(position)
        else:
            step.is_hidden = True
        self._store_soon(position, step)

    def _store_soon(self, position: str, step: _Step) -> None:
        if not self._is_closed:
            task = asyncio.create_task(self._store(position, step), context=Context())
            self._storing.add(task)
            task.add_done_callback(self._storing.discard)

    async def _store(self, position: str, step: _Step) -> None:
        """Make the Store match `step`. This leaves the run's version as it is, so it fences off nothing."""
        writer = self._writer
        if step.wanted == step.stored:
            return
        async with writer.lock:
            wanted = step.wanted
            if wanted == step.stored or writer.stored is None or writer.run.has_ended:
                return
            commit = self._change(position, step.stored, wanted)
            writer.journal.keys.update(put.key for put in commit.puts)
            with suppress(Conflict):  # The run's next commit finds out that it has another owner.
                await writer.retry_outages(partial(writer.runs.store.commit, commit))
                writer.journal.keys.difference_update(commit.deletes)
                step.stored = wanted

    def _change(self, position: str, before: Stall | None, after: Stall | None) -> Commit:
        writer = self._writer
        key = writer.journal.prefix + _FOLDER + position
        index_key = partial(_index_key, writer.runs, writer.path, position)
        puts: tuple[Put, ...] = ()
        if after is not None:
            record = StepRecord("stall", detail=encode(after))
            puts = (Put(key, encode(record)), Put(index_key(after), encode((writer.path, key))))
        old_keys = () if before is None else (key, index_key(before))
        deletes = tuple(each for each in old_keys if all(put.key != each for put in puts))
        return Commit(puts, deletes, writer.checks)

    async def close(self) -> None:
        """Stop all timers and commits. What is stored stays for the next owner."""
        self._is_closed = True
        for step in self._steps.values():
            step.carry(None)
        await cancel_and_wait(list(self._storing))


class _StepBlockage(Blockage):
    def __init__(self, stalls: RunStalls, position: str) -> None:
        self.cause = "", ""
        self.began = 0.0
        self._stalls = stalls
        self._position = position
        self._timer: asyncio.TimerHandle | None = None
        self._is_shown = False

    def set(self, waits_for: str, detail: str) -> Self:
        self.cause = waits_for, detail
        if self._timer is None:
            self.began = self._stalls._writer.runs.clock.time()
            self._timer = asyncio.get_running_loop().call_later(_SHOW_AFTER_S, self._show)
        elif self._is_shown:
            self._show()
        return self

    def _show(self) -> None:
        self._is_shown = True
        self._stalls._block(self._position, self)

    def clear(self) -> None:
        self._end(has_failed=False)

    def __exit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        self._end(has_failed=exc_type is not None)

    def _end(self, *, has_failed: bool) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._is_shown = False
            self._stalls._unblock(self._position, self, has_failed=has_failed)


# Reading.


class StepStall(NamedTuple):
    """The stall of the step or the undo at `position`."""

    position: str
    stall: Stall


async def read_stalls(runs: Runs, run: RunRecord) -> list[StepStall]:
    """Return the stalls of a run, the oldest first."""
    if run.is_settled or not run.progress.began:
        return []
    prefix = runs.keys.journal(run.path, run.progress.generation) + _FOLDER
    entries = await read_all(runs.store, prefix)
    stalls = [StepStall(entry.key.removeprefix(prefix), _stall_in(entry)) for entry in entries]
    return sorted(
        (each for each in stalls if _still_holds(each.stall, run)), key=lambda each: each.stall.since
    )


def _still_holds(stall: Stall, run: RunRecord) -> bool:
    """Return False for the hang of an attempt that has ended with its node."""
    return stall.hang is None or (run.status is Status.RUNNING and run.ownership.node == stall.hang.node)


async def has_stalled_step(runs: Runs, run: RunRecord) -> bool:
    """Return whether a step of the run, or of a local descendant, is stalled and can be given up.

    An undo cannot be given up, and nor can the wait for a run of another app.
    """
    prefix = runs.keys.journal(run.path, run.progress.generation)
    entries = {entry.key.removeprefix(prefix): entry for entry in await read_all(runs.store, prefix)}
    for name, entry in entries.items():
        if name.startswith(_FOLDER) and not name.endswith(UNDO):
            if name.removeprefix(_FOLDER) + REMOTE_SUFFIX not in entries:
                return True
        elif name.endswith(CHILD) and await _has_stalled_child(runs, read_record(entry.value)):
            return True
    return False


async def _has_stalled_child(runs: Runs, entry: StepRecord) -> bool:
    if not entry.name or entry.detail:  # The child has not started, or has ended.
        return False
    child = await runs.get(entry.name)
    return child is not None and not child.run.is_settled and await has_stalled_step(runs, child.run)


async def find_hang(runs: Runs, run: RunRecord) -> Stall | None:
    """Return the stall of an attempt that hangs, in a run or in a local descendant for which that waits."""
    if run.is_settled:
        return None
    prefix = runs.keys.journal(run.path, run.progress.generation)
    for entry in await read_all(runs.store, prefix):
        if entry.key.startswith(prefix + _FOLDER):
            if (stall := _stall_in(entry)).hang is not None and _still_holds(stall, run):
                return stall
        elif entry.key.endswith(CHILD) and (link := read_record(entry.value)).name and not link.detail:
            child = await runs.get(link.name)
            if child is not None and (found := await find_hang(runs, child.run)) is not None:
                return found
    return None


async def stalled_runs(runs: Runs, *, before: float) -> list[StalledWork]:
    """For each cause, return the run that has waited longest, and count up to 100 that began `before`."""
    found = []
    after = ""
    for _ in range(_MAX_CAUSES):
        page = await runs.store.scan(runs.keys.stalled, after=after, limit=_MAX_COUNTED)
        if not page.entries:
            break
        cause = page.entries[0].key.removeprefix(runs.keys.stalled).partition("/")[0]
        prefix = f"{runs.keys.stalled}{cause}/"
        entries = [entry for entry in page.entries if prefix < entry.key < f"{prefix}{int(before) + 1:010}"]
        oldest = await _oldest_of(runs, entries)
        if oldest is not None:
            found.append(oldest)
        after = f"{prefix}~"
        if oldest is None and len(entries) == _MAX_COUNTED:  # All were stale.
            after = entries[-1].key
    return found


async def oldest_stall_time(runs: Runs) -> float | None:
    """Return since when the run that has waited longest has been stalled."""
    stalled = await stalled_runs(runs, before=runs.clock.time())
    return min((each.stall.since for each in stalled), default=None)


async def _oldest_of(runs: Runs, entries: list[Entry]) -> StalledWork | None:
    for index, entry in enumerate(entries):
        stall = await _confirmed(runs, entry)
        if stall is not None:
            path, _ = _read_origin(entry.value)
            paths = {_read_origin(each.value)[0] for each in entries[index:]}
            return StalledWork(f"the run {path}", stall, ("runs", "show", "TARGET", path), len(paths) - 1)
    return None


async def _confirmed(runs: Runs, indexed: Entry) -> Stall | None:
    """Return the stall that an index entry stands for. If there is none, delete the index entry."""
    path, key = _read_origin(indexed.value)
    entry = await runs.store.get(key)
    if entry is not None:
        stall = _stall_in(entry)
        if indexed.key == _index_key(runs, path, key.rpartition(_FOLDER)[2], stall):
            stored = await runs.get(path)  # In older data, a parked run may still have stalls.
            is_open = stored is not None and not stored.run.is_settled and _still_holds(stall, stored.run)
            return stall if is_open else None
    with suppress(CoterieError):  # The login may be read-only.
        await runs.store.commit(Commit((), (indexed.key,), (Check(indexed.key, indexed.version),)))
    return None
