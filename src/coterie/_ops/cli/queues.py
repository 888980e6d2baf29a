"""`coterie queues`: prints the queues of runs. The commands that change them are generated."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec

from ..admin.queues import QueueList, QueueSummary, list_queues
from .generator import view
from .output import OutputRow, echo, pick, print_rows

__all__ = ["print_queues"]


@view(list_queues)
def print_queues(found: QueueList, _: SimpleNamespace) -> None:
    """Print a row for each queue."""
    print_rows(map(_row, found.queues), "The app declares no tasks or workflows.")
    if found.all_paused:
        echo("All queues and schedules are paused, until `queues resume --all`.")


def _row(queue: QueueSummary) -> OutputRow:
    limits = []
    for name, in_code in msgspec.structs.asdict(queue.in_code).items():
        changed = getattr(queue.changed, name)
        if changed is not None:
            limits.append(f"{name} {changed} (in the code: {in_code or 'none'})")
        elif in_code is not None:
            limits.append(f"{name} {in_code}")
    return pick(queue, "queue waiting running oldest_s paused") | {"limits": limits}
