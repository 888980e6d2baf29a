"""`coterie locks`: who holds what, who waits for whom, and for how long."""

from __future__ import annotations

import sys
from typing import Any

import click

from ..coordination import Coordination
from ..coordination.inspect_locks import KINDS, Deadlock, Queue, deadlocks, force_release, scan_queues
from ..errors import InvalidArgument
from .options import (
    Command,
    ListGroup,
    as_json,
    engine_options,
    epilog,
    load,
    note_if_empty,
    run_async,
    target,
    with_coordination,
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
    stuck: list[Deadlock] = []

    async def body(here: Coordination) -> None:
        queues = await scan_queues(here.store, here.app)
        stuck.extend(deadlocks(queues))
        if not queues:
            await note_if_empty(here.store, app, config)
        now = here.clock.time()
        if json_:
            print_json(_facts(queues, stuck, now))
        else:
            _show(queues, stuck, now)

    run_async(with_coordination(app, config, body))
    if stuck:
        sys.exit(1)


def _facts(queues: list[Queue], stuck: list[Deadlock], now: float) -> dict[str, Any]:
    locks = []
    for queue in queues:
        holders = {each.id for each in queue.holders}
        rows = [
            {
                "node": each.request.node,
                "task": each.request.task,
                "token": each.version,
                "mode": each.request.mode.value,
                "age_s": round(max(0.0, now - each.request.since), 3),
                "waits_for": [other.version for other in queue.ahead(each)],
            }
            for each in queue.requests
        ]
        held = [row for row, each in zip(rows, queue.requests, strict=True) if each.id in holders]
        waiting = [row for row, each in zip(rows, queue.requests, strict=True) if each.id not in holders]
        locks.append({"kind": queue.kind, "name": queue.name, "holders": held, "waiters": waiting})
    return {"locks": locks, "deadlocks": [str(each) for each in stuck]}


def _show(queues: list[Queue], stuck: list[Deadlock], now: float) -> None:
    if not queues:
        echo("Nothing is held.")
        return
    rows: list[tuple[tuple[str, str] | str, ...]] = []
    for queue in queues:
        holders = {each.id for each in queue.holders}
        for each in queue.requests:
            holds = each.id in holders
            ahead = queue.ahead(each)
            nearest = [other for other in ahead if other.id in holders] or ahead
            state = ("holds", "green") if holds else ("waits", "yellow")
            rows.append(
                (
                    queue.kind,
                    queue.name,
                    state,
                    str(each.version),
                    each.request.node,
                    each.request.task,
                    _age(now - each.request.since),
                    "; ".join(map(str, nearest)),
                )
            )
    print_table(("kind", "name", "", "token", "node", "task", "since", "waits for"), rows)
    for deadlock in stuck:
        echo(click.style("deadlock: ", fg="red", bold=True) + str(deadlock))
    if stuck:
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

    async def body(here: Coordination) -> None:
        taken = await force_release(here.store, here.app, kind, name, token)
        if json_:
            print_json(
                {
                    "released": [
                        {"node": each.request.node, "task": each.request.task, "token": each.version}
                        for each in taken
                    ]
                }
            )
            return
        for each in taken:
            echo(f"The {kind} {name!r} was taken from {each} (token {each.version}).")
        echo(
            click.style("warning: ", fg="yellow", bold=True)
            + "it hears of that within a third of its lease, and may be at work until then. What it writes "
            "with fence=lease is refused from now on; nothing else is.",
            err=True,
        )

    run_async(with_coordination(app, config, body))
