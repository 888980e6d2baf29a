"""`coterie queues`: prints the queues of runs. The commands that change them are generated."""

import shlex
from types import SimpleNamespace

from ..admin.queue_keys import QueueKeys, describe_key_limits
from ..admin.queues import QueueList, QueueSummary, describe_limits, list_queues, queue_keys
from .generator import view
from .output import OutputRow, echo, pick, print_rows, visible


@view(list_queues)
def print_queues(found: QueueList, _: SimpleNamespace) -> None:
    """Print a row for each queue, and then the keys of each."""
    print_rows(map(_row, found.queues), "The app declares no tasks or workflows.")
    for queue in found.queues:
        if queue.keys is not None:
            _print_keys(queue.queue, queue.keys)
    if found.all_paused:
        echo("All queues and schedules are paused, until `queues resume --all`.")


@view(queue_keys)
def print_keys(keys: QueueKeys, given: SimpleNamespace) -> None:
    """Print the keys of one queue."""
    if not (keys.backlogs or keys.holders or keys.limited):
        echo(f"No run holds or awaits a slot in {given.name}, and no key has limits of its own.")
    _print_keys(given.name, keys)


def _row(queue: QueueSummary) -> OutputRow:
    limits = describe_limits(queue.in_code, queue.changed)
    if queue.release_while_waiting:
        limits.append("release_while_waiting")
    return pick(queue, "queue waiting running shares_taken oldest_s paused") | {"limits": limits}


def _print_keys(queue: str, keys: QueueKeys) -> None:
    if keys.backlogs:
        echo(f"\nThe longest backlogs in {queue}:")
        print_rows(
            pick(each, "key waiting oldest_s") | {"limits": describe_key_limits(each.limits)}
            for each in keys.backlogs
        )
    if keys.holders:
        echo(f"\n{'Some of the runs' if keys.has_more_holders else 'The runs'} that hold slots in {queue}:")
        print_rows(pick(each, "run key status note") for each in keys.holders)
    if keys.limited:
        echo(f"\nThe keys with limits of their own in {queue}:")
        print_rows({"key": each.key, "limits": describe_key_limits(each.limits)} for each in keys.limited)
    if keys.after:
        echo(visible(f"For more: coterie queues keys TARGET {queue} --after={shlex.quote(keys.after)}"))
