"""`coordinated:locked` with queues in which the second holds as well."""

from __future__ import annotations

from typing import Any

from coordinated import locked as app

from coterie.state.coordination import lock_machine, queueing
from coterie.state.coordination.lock_machine import Granted, Removed, Waiting

__all__ = ["app"]


def decide(queue: Any, id_: str) -> Granted | Waiting | Removed:
    ordered = sorted(queue, key=lambda each: each.version)
    return Granted(0) if id_ in {each.id for each in ordered[:2]} else lock_machine.decide(ordered, id_)


queueing.decide = decide
