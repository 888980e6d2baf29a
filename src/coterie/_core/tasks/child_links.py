"""The link from a step's record to the run that it has started. It omits what can be computed.

The link to a child is `name/id`. For `step(task.start)` it is only `name`, since the step's result is the id.
"""

from __future__ import annotations

import msgspec

from ..effects import StepRecord
from ..runs.journal import read_detail
from ..runs.keys import RunKeys
from ..runs.state import RunRecord, path_of
from .running_step import salted

__all__ = ["link_to_child", "linked_child"]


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
