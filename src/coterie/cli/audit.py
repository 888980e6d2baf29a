"""`coterie audit`: shows and verifies the audit log."""

from __future__ import annotations

import re
from typing import Annotated

from msgspec import Meta

from ..errors import InvalidArgument
from ..gateway.admin.registry import Cli
from ..kernel import Runtime
from ..security.audit import AuditEvent, AuditLog, Checkpoint
from .generator import Program, command
from .output import moment, print_json, print_table

__all__ = ["list_events", "verify"]


@command("audit list")
def list_events(program: Program, *, who: str = "", last: Annotated[int, Meta(ge=1)] = 50) -> None:
    """List the latest events, the oldest first. Times are UTC.

    Options:
        --who: Only principals whose name starts with this.
        --last: How many events.

    Examples:
        coterie audit shop:app --who user:ada --last 10
    """

    async def read(runtime: Runtime) -> list[AuditEvent]:
        found: list[AuditEvent] = []
        async for _, link in AuditLog(runtime).newest_first():
            found += [event for event in reversed(link.events) if event.who.startswith(who)]
            if len(found) >= last:
                break
        return found[:last][::-1]

    events = program.run(read)
    if program.json:
        print_json(events)
        return
    rows = [
        (moment(e.time), e.who, f"{e.action} {e.target}", "" if e.allowed else f"{e.count}x", e.detail)
        for e in events
    ]
    print_table(("time", "who", "what", "denied", "detail"), rows)


@command("audit verify")
def verify(program: Program, *, texts: Annotated[tuple[str, ...], Cli("--checkpoint")] = ()) -> None:
    """Check the hash chain, and print a checkpoint to keep somewhere else. Exits with 1 if it is broken.

    Only a checkpoint reveals that somebody has cut off the end or computed a whole new chain.

    Options:
        --checkpoint: From an earlier run or a node's log. Repeatable.

    Examples:
        coterie audit verify shop:app --checkpoint 17:9f86d0...
    """
    checkpoints = []
    for text in texts:
        if not (found := re.fullmatch(r"([0-9]{1,15}):([0-9a-f]{64}|(?<=^0:))", text)):
            raise InvalidArgument(f"{text!r} is not a checkpoint", hint="it looks like NUMBER:SHA256")
        checkpoints.append(Checkpoint(int(found[1]), found[2]))
    head = program.run(lambda runtime: AuditLog(runtime).verify(checkpoints))
    program.report(f"The chain is unbroken. Checkpoint: {head}", links=head.number, checkpoint=str(head))
