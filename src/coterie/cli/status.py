"""`coterie status`: which nodes run, and how they are."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any

import click
import msgspec

from ..node import App, NodeConfig, NodeStatus
from .options import Command, as_json, connected, engine_options, epilog, load, no_node, run_async, target
from .output import echo, print_json, print_table

__all__ = ["block_lines", "command"]

_IN_TABLE = frozenset({"services", "membership", "detection"})
"""The blocks whose facts have columns of their own."""


@click.command(
    "status",
    cls=Command,
    epilog=epilog("coterie status examples/shop.py", "coterie status examples/shop.py --json | jq .nodes"),
)
@target
@engine_options
@as_json
def command(target: str, json_: bool, **options: Any) -> None:
    """Show the nodes of the app TARGET: where they are, what they do, whether they answer."""
    app, config, _ = load(target, options)
    statuses = run_async(_ask(app, config))
    if json_:
        print_json({"app": app.name, "nodes": msgspec.to_builtins(statuses)})
        return
    rows = [_row(status, _suspicion(status, statuses)) for status in statuses]
    if rows:
        print_table(
            ("node", "state", "answers", "up", "calls", "under way", "suspicion", "HTTP", "wire", "pid"), rows
        )
        for line in block_lines(statuses):
            echo(line)
    else:
        told = no_node(app, config, target)
        echo(told.message)
        echo(click.style("try:   ", fg="cyan") + str(told.hint))


async def _ask(app: App, config: NodeConfig) -> list[NodeStatus]:
    async with connected(app, config) as connection:
        return await connection.status()


def _row(status: NodeStatus, suspicion: tuple[str, str]) -> tuple[tuple[str, str] | str, ...]:
    member, facts = status.member, status.facts
    return (
        member.name,
        (str(member.state), {"serving": "green", "draining": "yellow"}.get(member.state, "")),
        ("yes", "green") if facts is not None else (f"no: {status.error}", "red"),
        _duration(time.time() - member.started),
        "" if facts is None else str(facts.calls),
        "" if facts is None else str(facts.pending),
        suspicion,
        member.http or "off",
        member.address,
        str(member.pid),
    )


def block_lines(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    """Yield a line for each block and node that says something which the table does not show."""
    for status in statuses:
        if (member := status.member).unreachable:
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
    """Return what the others think of a node, and how surprising its silence is, if at all."""
    told = [other.facts.detection for other in statuses if other.facts is not None and other is not status]
    others = [detection for detection in told if detection is not None]
    id_ = status.member.id
    said = [each.suspects[id_] for each in others if id_ in each.suspects]
    phis = [each.phis[id_] for each in others if id_ in each.phis]
    own = None if status.facts is None else status.facts.detection
    health = 0 if own is None else own.health
    text = f"{max(said, key=said.count)} to {len(said)} of {len(others)}" if said else "none"
    if max(phis, default=0.0) >= 1:
        text += f", φ {max(phis):.1f}"
    if health:
        text += f", health {health}"
    return text, "red" if said else "yellow" if health else ""


def _duration(seconds: float) -> str:
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= size:
            return f"{seconds / size:.1f} {unit}"
    return f"{max(seconds, 0):.0f} s"
