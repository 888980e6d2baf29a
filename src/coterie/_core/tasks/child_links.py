"""The link from a step's record to the run that it has started. It omits what can be computed.

The link to a child is `name/id`. For `step(task.start)` it is only `name`, since the step's result is the id.
"""

import msgspec

from ..effects import StepRecord, read_record
from ..runs.client import Runs
from ..runs.history import load_journal
from ..runs.journal import CHILD, StepDetail, ordered_records, read_detail
from ..runs.keys import RunKeys
from ..runs.state import RunRecord, path_of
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
