"""The link from a step's record to the run that it has started, and what such a child has left behind.

The link omits what can be computed. For a child it is `name/id`. For `step(task.start)` it is only `name`,
since the step's result is the id.
"""

import asyncio

import msgspec
from msgspec.structs import replace

from ..effects import StepRecord, read_record
from ..errors import NotFound
from ..replay import saga_rules
from ..runs.client import Runs
from ..runs.history import load_journal, read_history
from ..runs.journal import CHILD, UNDO, StepDetail, ordered_records, read_detail
from ..runs.keys import RunKeys
from ..runs.starting import Start
from ..runs.state import Parent, RunRecord, StoredRun, path_of
from ..storage.reading import pages
from .running_step import salted


def link_to_child(step_name: str, child_name: str, chosen_id: str | None) -> str:
    """Return `name/id`. The name is empty if it is the step's, and the id if the step has not chosen one."""
    name = "" if child_name == step_name else child_name
    return f"{name}/{chosen_id or ''}"


def linked_child(keys: RunKeys, run: RunRecord, position: str, record: StepRecord) -> str | None:
    """Return the path of the run that a finished step has started, if it is known."""
    detail = read_detail(record.detail)
    if not detail.child:
        return None
    name, slash, chosen_id = detail.child.partition("/")
    if not slash:
        return path_of(name, msgspec.msgpack.decode(record.result, type=str))
    if detail.copied and not chosen_id:  # The id depends on the run from which this one was forked.
        return None
    step_key = salted(keys.journal(run.path, run.progress.generation) + position, run)
    return path_of(name or record.name, chosen_id or step_key)


def is_awaited_child(detail: StepDetail) -> bool:
    """Return whether a step has waited for the run that it started, and so is that run's parent."""
    return "/" in detail.child


async def read_children(runs: Runs, run: RunRecord) -> list[str]:
    """Return the paths of a run's children: the finished ones in their order, and then the open ones."""
    paths = []
    for position, record in ordered_records((await load_journal(runs, run)).records).items():
        if is_awaited_child(read_detail(record.detail)):
            paths.append(linked_child(runs.keys, run, position, record))
    async for entries in pages(runs.store, runs.keys.journal(run.path, run.progress.generation)):
        paths += [read_record(entry.value).name for entry in entries if entry.key.endswith(CHILD)]
    return [path for path in dict.fromkeys(paths) if path]


class StaleLinks:
    """Finds the ended runs whose ids a retry has freed. A fan-out asks often, so a journal is read once."""

    def __init__(self, runs: Runs) -> None:
        self._runs = runs
        self._journals: dict[tuple[str, int], dict[str, StepRecord]] = {}
        self._reading = asyncio.Lock()

    async def of(self, path: str) -> Parent | None:
        """Return a run's link to its parent, if a retry has taken back its step or that of an ancestor.

        The call that replaces that step may then have the run's id.
        """
        stored = await self._runs.get(path)
        if stored is None or not stored.run.has_ended:
            return None
        child = stored.run
        while (link := child.request.parent) and (above := await self._runs.get(link.path)):
            parent = above.run
            if not await self._is_step_of(above, link, child.path):
                has_replaced_a_run = parent.is_child and parent.request.created > child.request.created
                if parent.progress.retries or has_replaced_a_run:
                    return stored.run.request.parent
            child = parent
        return None

    async def _is_step_of(self, parent: StoredRun, link: Parent, path: str) -> bool:
        """Return whether the run at `path` is still the step of `parent` to which its `link` refers."""
        runs, run = self._runs, parent.run
        prefix = runs.keys.journal(run.path, run.progress.generation)
        if not link.key.startswith(prefix):  # No retry reaches an earlier generation.
            return True
        position = link.key.removeprefix(prefix).removesuffix(CHILD)
        records = await self._records_of(parent)
        step = records.get(position.removesuffix(UNDO))
        if step is not None and read_detail(step.detail).is_skipped:
            return False
        record = records.get(position)
        if record is not None and linked_child(runs.keys, run, position, record) == path:
            return True
        entry = await runs.store.get(link.key)
        return entry is not None and read_record(entry.value).name == path

    async def _records_of(self, stored: StoredRun) -> dict[str, StepRecord]:
        """Return a run's records. Later ones are missing, but a retry would have changed its version."""
        key = stored.run.path, stored.version
        async with self._reading:
            if key not in self._journals:
                self._journals[key] = ordered_records((await load_journal(self._runs, stored.run)).records)
        return self._journals[key]


def with_key_of_step(start: Start, step_key: str) -> Start:
    """Give the start of an undo the key of its step, if it starts a task. A workflow has no key."""
    if start.workflow.has_body:
        return start
    return replace(start, given_key=step_key)


async def may_have_acted(runs: Runs, run: RunRecord) -> bool:
    """Return whether a run that has ended may have had an effect that it has not undone."""
    if run.has_effects or not run.progress.began:
        return run.has_effects
    try:
        run, records = await read_history(runs, run.path)  # The caller's copy may lack the journal.
    except NotFound:
        return True
    if not run.outcome.has_whole_journal:
        return True
    for position, step in saga_rules.steps_not_undone(records).items():
        if saga_rules.has_left_effect(run, step, runs.errors):
            return True
        # Older records say of every failed child that it has had no effect.
        path = linked_child(runs.keys, run, position, records[position])
        if path and (child := await runs.get(path)) and await may_have_acted(runs, child.run):
            return True
    return False


async def was_undone(runs: Runs, run: RunRecord) -> bool:
    """Return whether a run has ended, and counts as a pivot without an effect."""
    if not run.has_ended:
        return False
    stored = await runs.get(run.path)  # The caller's copy may lack the journal.
    records = {} if stored is None else (await load_journal(runs, stored.run)).records
    return saga_rules.has_undone_itself(run, records)
