"""`coterie security audit`: shows and verifies the audit log."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from ..gateway.admin.registry import Cli
from ..kernel import Runtime
from ..security.audit import AuditEvent, AuditLog, Checkpoint
from .generator import Program, command
from .output import moment, print_json, print_table

__all__ = ["list_events", "verify"]


@command("security audit list")
def list_events(program: Program, *, who: str = "", last: Annotated[int, Meta(ge=1)] = 50) -> None:
    """List the latest events, the oldest first. Times are UTC.

    Options:
        --who: Only principals whose name starts with this.
        --last: How many events.

    Examples:
        coterie security audit shop:app --who user:ada --last 10
    """

    async def read(runtime: Runtime) -> list[AuditEvent]:
        found: list[AuditEvent] = []
        async for link in AuditLog.of(runtime).newest_first():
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


@command("security audit verify")
def verify(program: Program, *, texts: Annotated[tuple[str, ...], Cli("--checkpoint")] = ()) -> None:
    """Check all hashes, and print a checkpoint to keep somewhere else. Exits with 1 if it is broken.

    Only a checkpoint reveals that somebody has cut off the end or computed a whole new log.

    Options:
        --checkpoint: From an earlier run or a node's log. Repeatable.

    Examples:
        coterie security audit verify shop:app --checkpoint 17:9f86d0...
    """
    checkpoints = [Checkpoint.parse(each) for each in texts]
    head = program.run(lambda runtime: AuditLog.of(runtime).verify(checkpoints))
    program.report(f"The log is intact. Checkpoint: {head}", links=head.size, checkpoint=str(head))
