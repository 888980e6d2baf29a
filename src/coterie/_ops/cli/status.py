"""`coterie status`: shows the running nodes and their health."""

import time
from collections.abc import Iterator, Sequence

from coterie._core.concurrency.loops import run_async
from coterie._core.node import App, NodeConfig, NodeStatus

from .generator import CliProgram, command
from .options import connected, no_node
from .output import OutputRow, advise, echo, print_json, print_rows, span

_IN_TABLE = frozenset({"membership", "detection"})
"""The blocks whose status is already shown in columns of the table."""


@command("status")
def show_status(program: CliProgram) -> None:
    """Show the running nodes: their addresses, their activity, and whether they respond.

    Examples:
        coterie status examples/shop.py
        coterie status examples/shop.py --json | jq .nodes
    """
    statuses = run_async(_ask(program.app, program.config))
    if program.json:
        print_json({"app": program.app.name, "nodes": statuses})
    elif statuses:
        print_rows(_row(status, statuses) for status in statuses)
        for line in block_lines(statuses):
            echo(line)
    else:
        error = no_node(program.app, program.config)
        echo(error.message)
        advise(str(error.hint))


async def _ask(app: App, config: NodeConfig) -> list[NodeStatus]:
    async with connected(app, config) as connection:
        return await connection.status()


def _row(status: NodeStatus, statuses: Sequence[NodeStatus]) -> OutputRow:
    member = status.member
    facts = status.facts
    up_s = max(0.0, time.time() - member.started)
    return {
        "node": member.name,
        "state": member.state,
        "responding": ("yes", "green") if facts is not None else (f"no: {status.error}", "red"),
        "up": f"{up_s:.0f} s" if up_s < 120 else span(up_s),
        "calls": facts and facts.calls,
        "in_flight": facts and facts.pending,
        "suspicion": _suspicion(status, statuses),
        "HTTP": member.http or "off",
        "peer_address": member.address or "off",
        "pid": str(member.pid),
    }


def block_lines(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    """Yield lines for the warnings and status of engines, blocks and nodes that the table does not show."""
    engines = {name: facts for each in statuses if each.facts for name, facts in each.facts.engines.items()}
    yield from (
        f"warning: {name}: {facts['warning']}" for name, facts in engines.items() if "warning" in facts
    )
    for status in statuses:
        member = status.member
        if member.unreachable:
            yield f"other nodes cannot reach {member.name} at {member.address}: {member.unreachable}"
        blocks = {} if status.facts is None else status.facts.blocks
        for name, facts in blocks.items():
            if name not in _IN_TABLE:
                plain = {fact: value for fact, value in facts.items() if fact != "warning"}
                told = ", ".join(f"{fact.replace('_', ' ')} {value}" for fact, value in plain.items())
                yield f"{name} on {status.member.name}: {told}"
                if "warning" in facts:
                    yield f"warning: {name} on {status.member.name}: {facts['warning']}"


def _suspicion(status: NodeStatus, statuses: Sequence[NodeStatus]) -> tuple[str, str]:
    """Return the table cell that shows how many other nodes suspect this node of having failed.

    The cell also shows the highest φ (how unusual the node's silence is) if that is at least 1, and the
    node's own health score if that is not 0.
    """
    detections = [
        other.facts.detection for other in statuses if other.facts is not None and other is not status
    ]
    others = [detection for detection in detections if detection is not None]
    id_ = status.member.id
    verdicts = [each.suspects[id_] for each in others if id_ in each.suspects]
    phis = [each.phis[id_] for each in others if id_ in each.phis]
    own = None if status.facts is None else status.facts.detection
    health = 0 if own is None else own.health
    text = f"{max(verdicts, key=verdicts.count)} to {len(verdicts)} of {len(others)}" if verdicts else "none"
    if max(phis, default=0.0) >= 1:
        text += f", φ {max(phis):.1f}"
    if health:
        text += f", health {health}"
    if verdicts:
        return text, "red"
    if health:
        return text, "yellow"
    return text, ""
