"""`coterie audit`: shows and verifies the audit log."""

from __future__ import annotations

import re
from typing import Any

import click
import msgspec

from ..errors import InvalidArgument
from ..kernel import Runtime
from ..security.audit import AuditEvent, AuditLog, Checkpoint
from .options import Command, ListGroup, as_json, engine_options, epilog, load, target, with_runtime
from .output import echo, moment, print_json, print_table

__all__ = ["command"]


@click.group("audit", cls=ListGroup)
def command() -> None:
    """Show who did what, and check that nobody has changed the record."""


@command.command("list", cls=Command, epilog=epilog("coterie audit shop:app --who user:ada --last 10"))
@target
@click.option("--who", default="", help="Only principals whose name starts with this.")
@click.option("--last", type=click.IntRange(1), default=50, show_default=True, help="How many events.")
@engine_options
@as_json
def list_(target: str, who: str, last: int, json_: bool, **options: Any) -> None:
    """List the latest events, the oldest first. Times are UTC."""
    app, config, _ = load(target, options)

    async def read(runtime: Runtime) -> list[AuditEvent]:
        found: list[AuditEvent] = []
        async for _, link in AuditLog(runtime).newest_first():
            found += [event for event in reversed(link.events) if event.who.startswith(who)]
            if len(found) >= last:
                break
        return found[:last][::-1]

    events = with_runtime(app, config, read)
    if json_:
        print_json(msgspec.to_builtins(events))
        return
    rows = [
        (moment(e.time), e.who, f"{e.action} {e.target}", "" if e.allowed else f"{e.count}x", e.detail)
        for e in events
    ]
    print_table(("time", "who", "what", "denied", "detail"), rows)


@command.command(cls=Command, epilog=epilog("coterie audit verify shop:app --checkpoint 17:9f86d0..."))
@target
@click.option("--checkpoint", "texts", multiple=True, help="From an earlier run or a node's log. Repeatable.")
@engine_options
@as_json
def verify(target: str, texts: tuple[str, ...], json_: bool, **options: Any) -> None:
    """Check the hash chain, and print a checkpoint to keep somewhere else. Exits with 1 if it is broken.

    Only a checkpoint reveals that somebody has cut off the end or computed a whole new chain.
    """
    checkpoints = []
    for text in texts:
        if not (found := re.fullmatch(r"([0-9]{1,15}):([0-9a-f]{64}|(?<=^0:))", text)):
            raise InvalidArgument(f"{text!r} is not a checkpoint", hint="it looks like NUMBER:SHA256")
        checkpoints.append(Checkpoint(int(found[1]), found[2]))
    app, config, _ = load(target, options)
    head = with_runtime(app, config, lambda runtime: AuditLog(runtime).verify(checkpoints))
    if json_:
        print_json({"links": head.number, "checkpoint": str(head)})
    else:
        echo(f"The chain is unbroken. Checkpoint: {head}")
