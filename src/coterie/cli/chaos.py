"""`coterie lab chaos`: the two commands that do without the engine, since a paused node may block it."""

from __future__ import annotations

from ..gateway.admin.chaos import FAULTS, FaultRequest, send
from .generator import Program, command, print_result
from .options import run_async
from .output import print_json

__all__ = ["heal", "list_faults"]


@command("lab chaos list")
def list_faults(program: Program) -> None:
    """List the active faults and the latest ones that are over, the newest first.

    Examples:
        coterie lab chaos list shop.py --json
    """
    _send(program, FaultRequest("list"))


@command("lab chaos heal")
def heal(program: Program, node: str = "") -> None:
    """End all faults, or those of NODE.

    Examples:
        coterie lab chaos heal shop.py shop-2
    """
    _send(program, FaultRequest("heal", node))


def _send(program: Program, request: FaultRequest) -> None:
    found = run_async(send(program.app.name, program.config, request))
    if program.json:
        print_json({"faults": found})
    else:
        print_result(FAULTS, found)
