"""`coterie queues`: prints the queues of runs. The commands that change them are generated."""

from types import SimpleNamespace

from ..admin.queues import QueueList, QueueSummary, describe_limits, list_queues
from .generator import view
from .output import OutputRow, echo, pick, print_rows


@view(list_queues)
def print_queues(found: QueueList, _: SimpleNamespace) -> None:
    """Print a row for each queue."""
    print_rows(map(_row, found.queues), "The app declares no tasks or workflows.")
    if found.all_paused:
        echo("All queues and schedules are paused, until `queues resume --all`.")


def _row(queue: QueueSummary) -> OutputRow:
    limits = describe_limits(queue.in_code, queue.changed)
    return pick(queue, "queue waiting running oldest_s paused") | {"limits": limits}
