"""`coterie actors`: where actors live, which are hot, and their reminders."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import click

from ..gateway.admin.actors import (
    Actors,
    ReminderSummary,
    activations,
    actor,
    actors,
    cancel_reminder,
    reminders,
)
from ..gateway.admin.text import span
from ..kernel import Runtime
from ..work.actors.facts import ActiveActor
from .options import Command, ListGroup, as_json, engine_options, epilog, load, target, tenant, with_runtime
from .output import echo, print_json, print_table

__all__ = ["command"]

_limit = click.option(
    "--limit", type=click.IntRange(1, 10_000), default=50, show_default=True, help="How many to show."
)


@click.group("actors", cls=ListGroup, invoke_without_command=False)
def command() -> None:
    """Show where actors live, which are hot, and their reminders.

    `coterie actors TARGET` gives an overview.
    """


@command.command("list", cls=Command, epilog=epilog("coterie actors examples/auction.py"))
@target
@engine_options
@as_json
def list_(target: str, json_: bool, **options: Any) -> None:
    """Show each node's share of each actor type, and the ten busiest actors."""

    async def ask(runtime: Runtime) -> tuple[Actors, list[ActiveActor]]:
        return await actors(runtime), await activations(runtime, limit=10)

    app, config, _ = load(target, options)
    found, busiest = with_runtime(app, config, ask)
    if json_:
        print_json({"types": found.types, "silent": found.silent, "busiest": busiest})
        return
    if not found.types:
        echo(f"The app {app.name!r} declares no actors.")
    if rows := [
        (
            each.name,
            n.node,
            *(f"{x:,.0f}" for x in (n.partitions, n.active, n.messages_per_s, n.failing_reminders)),
        )
        for each in found.types
        for n in each.nodes
    ]:
        print_table(("type", "node", "partitions", "active", "messages/s", "failing reminders"), rows)
        echo("")
        _show_active(busiest)
    for each in found.types:
        if each.unowned:
            why = "they are moving" if each.nodes else "no node runs it"
            echo(f"{each.unowned} of the {each.partitions} partitions of {each.name} have no owner: {why}.")
    if found.silent:
        echo(f"No answer from {', '.join(found.silent)}.")


@command.command("active", cls=Command, epilog=epilog("coterie actors active examples/auction.py Auction"))
@target
@click.argument("name", default="")
@_limit
@engine_options
@as_json
def active(target: str, name: str, limit: int, json_: bool, **options: Any) -> None:
    """List the actors in memory, the busiest first: all, or those of the type NAME."""
    app, config, _ = load(target, options)
    found = with_runtime(app, config, lambda runtime: activations(runtime, name, limit=limit))
    (print_json if json_ else _show_active)(found)


@command.command("show", cls=Command, epilog=epilog("coterie actors show examples/auction.py Auction vase"))
@target
@click.argument("name")
@click.argument("key")
@tenant
@engine_options
@as_json
def show(target: str, name: str, key: str, json_: bool, **options: Any) -> None:
    """Show the node, the saved state and the reminders of the actor KEY of the type NAME."""
    app, config, _ = load(target, options)
    found = with_runtime(app, config, lambda runtime: actor(runtime, name, key))
    if json_:
        print_json(found)
        return
    where = f"partition {found.partition}, which {found.node or 'no node'} owns"
    echo(f"{name}[{key}] is {'active' if found.active else 'not active'}. It is in {where}.")
    echo(f"State at version {found.version}: {found.state}" if found.version else "It has no saved state.")
    _show_reminders(found.reminders)


@command.command(
    "reminders", cls=Command, epilog=epilog("coterie actors reminders examples/auction.py --failing")
)
@target
@click.argument("name", default="")
@click.option("--failing", is_flag=True, help="Only those whose last attempt failed.")
@_limit
@engine_options
@as_json
def reminders_(target: str, name: str, failing: bool, limit: int, json_: bool, **options: Any) -> None:
    """List reminders: of all actors, or of those of the type NAME."""
    app, config, _ = load(target, options)
    found = with_runtime(app, config, lambda runtime: reminders(runtime, name, failing=failing, limit=limit))
    (print_json if json_ else _show_reminders)(found)


@command.command(
    "cancel-reminder",
    cls=Command,
    epilog=epilog("coterie actors cancel-reminder examples/auction.py Auction vase _close"),
)
@target
@click.argument("name")
@click.argument("key")
@click.argument("reminder")
@tenant
@engine_options
@as_json
def cancel(target: str, name: str, key: str, reminder: str, json_: bool, **options: Any) -> None:
    """Cancel REMINDER of the actor KEY of the type NAME."""
    app, config, _ = load(target, options)
    with_runtime(app, config, lambda runtime: cancel_reminder(runtime, name, key, reminder))
    if json_:
        print_json({"cancelled": reminder})
    else:
        echo("The reminder was cancelled.")


def _name(each: ActiveActor | ReminderSummary) -> str:
    return f"{each.type}[{each.key}]" + (f" of {each.tenant}" if each.tenant else "")


def _show_active(found: Sequence[ActiveActor]) -> None:
    if rows := [
        (
            _name(a),
            a.node,
            str(a.partition),
            f"{a.messages_per_s:,.1f}",
            str(a.waiting),
            ("hot" if a.hot else "", "red"),
        )
        for a in found
    ]:
        print_table(("actor", "node", "partition", "messages/s", "waiting", ""), rows)
    else:
        echo("No actor is active.")


def _show_reminders(found: Sequence[ReminderSummary]) -> None:
    now, rows = time.time(), []
    for each in found:
        due = f"in {span(each.due - now)}" if each.due > now else f"{span(now - each.due)} ago"
        failures = f"{each.failures} ({each.error})" if each.failures else ""
        rows.append((_name(each), each.name, due, span(each.every_s) if each.every_s else "", failures))
    if rows:
        print_table(("actor", "reminder", "due", "every", "failures"), rows)
    else:
        echo("No reminders.")
