"""`coterie locks`: who holds what, who waits for whom, and for how long."""

from __future__ import annotations

import sys
from typing import Any

import click

from ..errors import InvalidArgument
from ..gateway.admin.locks import Locks, locks, release_lock
from ..state.coordination.inspection import KINDS
from .options import (
    Command,
    ListGroup,
    as_json,
    engine_options,
    epilog,
    load,
    target,
    with_runtime,
)
from .output import echo, print_json, print_table

__all__ = ["command"]


@click.group("locks", cls=ListGroup, invoke_without_command=False)
def command() -> None:
    """Show who holds and waits for locks, and take one away by force.

    `coterie locks TARGET` lists them.
    """


@command.command(
    "list",
    cls=Command,
    epilog=epilog("coterie locks examples/shop.py", "coterie locks examples/shop.py --json"),
)
@target
@engine_options
@as_json
def list_(target: str, json_: bool, **options: Any) -> None:
    """List locks, elections, read-write locks and semaphores: holders, tokens, waiters and ages.

    Tasks that wait for each other forever are named below; then the exit code is 1.
    """
    app, config, _ = load(target, options)
    found = with_runtime(app, config, locks, empty=lambda found: not found.locks)
    if json_:
        print_json(found)
    else:
        _show(found)
    if found.deadlocks:
        sys.exit(1)


def _show(found: Locks) -> None:
    if not found.locks:
        echo("Nothing is held.")
        return
    rows: list[tuple[tuple[str, str] | str, ...]] = []
    for lock in found.locks:
        claims = [*lock.holders, *lock.waiters]
        for each in claims:
            ahead = [other for other in claims if other.token in each.waits_for]
            nearest = [other for other in ahead if other in lock.holders] or ahead
            state = ("holds", "green") if each in lock.holders else ("waits", "yellow")
            who = (str(each.token), each.node, each.task)
            rows.append((lock.kind, lock.name, state, *who, _age(each.age_s), "; ".join(map(str, nearest))))
    print_table(("kind", "name", "", "token", "node", "task", "since", "waits for"), rows)
    for deadlock in found.deadlocks:
        echo(click.style("deadlock: ", fg="red", bold=True) + deadlock)
    if found.deadlocks:
        echo("They end when a wait's time is over; or end one: coterie locks release TARGET NAME --force")


def _age(seconds: float) -> str:
    if seconds < 120:
        return f"{max(0.0, seconds):.1f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


@command.command(
    "release",
    cls=Command,
    epilog=epilog(
        "coterie locks release examples/shop.py restock --force",
        "coterie locks release examples/shop.py restock --token 4711 --force   # one place in the queue",
        "coterie locks release examples/shop.py billing --kind election --force",
    ),
)
@target
@click.argument("name")
@click.option("--kind", type=click.Choice(KINDS), default="lock", show_default=True, help="What it is.")
@click.option("--token", type=click.IntRange(1), help="Only the place with this token, held or waiting.")
@click.option("--force", is_flag=True, help="Really: its holder may be at work.")
@engine_options
@as_json
def release(
    target: str, name: str, kind: str, token: int | None, force: bool, json_: bool, **options: Any
) -> None:
    """Take the lock NAME away from whoever holds it."""
    app, config, _ = load(target, options)
    if not force:
        raise InvalidArgument(
            f"whoever holds the {kind} {name!r} may be at work, and two at once is what it is there against",
            hint="a dead node's locks are free when its lease is over; if you are sure, add --force",
        )
    taken = with_runtime(app, config, lambda runtime: release_lock(runtime, name, kind=kind, token=token))
    if json_:
        print_json({"released": taken})
        return
    for each in taken:
        echo(f"The {kind} {name!r} was taken from {each} (token {each.token}).")
    echo(
        click.style("warning: ", fg="yellow", bold=True)
        + "it hears of that within a third of its lease, and may be at work until then. What it writes "
        "with fence=lease is refused from now on; nothing else is.",
        err=True,
    )
