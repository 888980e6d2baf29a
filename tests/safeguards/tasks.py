"""Threads, and the team's own tables."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.ports.threads import Started
from coterie.work.tables import SqlStep
from coterie.work.tables.relay import Relay
from coterie.work.workflows.predecessors import Predecessors

from .switches import safeguard


async def _no(*_: Any, **_options: Any) -> bool:
    return False


@safeguard("an attempt outlasts its threads")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Started, "are_running", False)


@safeguard("asking a run's last node")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Predecessors, "is_at_work", _no)


@safeguard("records of SQL steps")
def _(patch: pytest.MonkeyPatch) -> None:
    transaction = SqlStep._transaction
    patch.setattr(SqlStep, "_transaction", lambda self, _record, *rest: transaction(self, None, *rest))


@safeguard("giving up SQL steps")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SqlStep, "settle", _no)


@safeguard("receipts of relays")
def _(patch: pytest.MonkeyPatch) -> None:
    load = Relay._load_receipt

    async def forgetful(self: Relay) -> None:
        await load(self)
        self._applied = []

    patch.setattr(Relay, "_load_receipt", forgetful)
