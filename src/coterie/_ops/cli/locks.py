"""`coterie locks`: lists the holders and waiters of locks, and releases a lock by force."""

from types import SimpleNamespace

import click

from ..admin.locks import Holder, Locks, locks, release_lock
from .generator import view
from .output import echo, pick, print_rows, suggested


@view(locks, empty=lambda found: not found.locks)
def list_locks(found: Locks, _: SimpleNamespace) -> None:
    """Print a row for each holder and waiter, and then any deadlocks."""
    rows = []
    for lock in found.locks:
        claims = [*lock.holders, *lock.waiters]
        for each in claims:
            ahead = [other for other in claims if other.token in each.waits_for]
            nearest = [other for other in ahead if other in lock.holders] or ahead
            claim = {"state": "holds" if each in lock.holders else "waits", "token": str(each.token)}
            rows.append(
                pick(lock, "kind name") | claim | pick(each, "node task age_s") | {"waits_for": nearest}
            )
    print_rows(rows, "No locks are held.")
    for deadlock in found.deadlocks:
        echo(click.style("deadlock: ", fg="red", bold=True) + deadlock)
    if found.deadlocks:
        command = suggested("coterie locks release TARGET NAME --force")
        echo(f"The deadlock ends when a wait times out. To end it now: {command}")


@view(release_lock)
def release(taken: list[Holder], given: SimpleNamespace) -> None:
    """Print the holders that lost the lock, and warn that they may not have noticed yet."""
    for each in taken:
        echo(f"The {given.kind} {given.name!r} was taken from {each} (token {each.token}).")
    echo(
        click.style("warning: ", fg="yellow", bold=True)
        + "the former holder notices within a third of its lease, and may keep working until then. Only "
        "its writes inside the lock's block, or with fence=lease, are refused from now on.",
        err=True,
    )
