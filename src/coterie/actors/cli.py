"""`coterie actors`: where actors live, which are hot, and their reminders."""

import time
from types import SimpleNamespace

from msgspec.structs import asdict

from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.text import span
from coterie._ops.cli.generator import CliProgram, Generated, command, view
from coterie._ops.cli.output import echo, pick, print_json, print_rows

from .admin import ActorDetail, Actors, activations, actor, actors, reminders
from .doctor import ReminderSummary
from .node_requests import ActiveActor

GROUPS = {"actors": "Show where actors live, which are hot, and their reminders."}


@command("actors list")
def overview(program: CliProgram) -> None:
    """Show each node's share of each actor type, and the ten busiest actors.

    Examples:
        coterie actors examples/auction.py
    """

    async def read(runtime: Runtime) -> tuple[Actors, list[ActiveActor]]:
        return await actors(runtime), await activations(runtime, limit=10)

    found, busiest = program.run(read)
    if program.json:
        print_json({"types": found.types, "silent": found.silent, "busiest": busiest})
        return
    rows = []
    for each in found.types:
        rows += [{"type": each.name, **asdict(node)} for node in each.nodes]
    if rows:
        print_rows(rows)
        echo("")
        _print_active(busiest)
    for each in found.types:
        if each.unowned:
            why = "they are moving" if each.nodes else "no node runs it"
            echo(f"{each.unowned} of the {each.partitions} partitions of {each.name} have no owner: {why}.")
    if found.silent:
        echo(f"No response from {', '.join(found.silent)}.")


@view(actor)
def show(found: ActorDetail, _: SimpleNamespace) -> None:
    """Print an actor's node, saved state and reminders."""
    where = f"partition {found.partition}, which {found.node or 'no node'} owns"
    echo(f"{found.type}[{found.key}] is {'active' if found.active else 'not active'}. It is in {where}.")
    if found.undecodable is not None:
        echo(f"The state cannot be decoded: {found.undecodable.reason}")
        echo(f"Stored at version {found.version}: {found.undecodable.raw}")
    elif found.version:
        echo(f"State at version {found.version}: {found.state}")
    else:
        echo("It has no saved state.")
    _print_reminders(found.reminders)


def _name(each: ActiveActor | ReminderSummary) -> str:
    return f"{each.type}[{each.key}]"


def _print_active(found: list[ActiveActor], _: object = None) -> None:
    rows = (
        {"actor": _name(each)}
        | pick(each, "node partition messages_per_s waiting")
        | {"": ("hot" if each.hot else "", "red")}
        for each in found
    )
    print_rows(rows, "No actor is active.")


def _print_reminders(found: list[ReminderSummary], _: object = None) -> None:
    now = time.time()
    rows = []
    for each in found:
        due = f"in {span(each.due - now)}" if each.due > now else f"{span(now - each.due)} ago"
        failures = f"{each.failures} ({each.error})" if each.failures else ""
        rows.append(
            {
                "actor": _name(each),
                "reminder": each.name,
                "due": ("parked", "yellow") if each.parked else due,
                "every_s": each.every_s,
                "failures": failures,
            }
        )
    print_rows(rows, "No reminders.")


active: Generated = view(activations)(_print_active)
reminders_: Generated = view(reminders)(_print_reminders)
