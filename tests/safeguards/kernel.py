"""The safeguards that all kinds of execution share: calls, ticks, events, workflows and actors' messages."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.kernel import Journal

from .switches import safeguard


@safeguard("journal")
def forget_the_journal(patch: pytest.MonkeyPatch) -> None:
    """A repeated execution does not find its recorded steps, and so does them again."""

    async def nothing(_: Journal) -> dict[str, Any]:
        return {}

    patch.setattr(Journal, "read", nothing)
    patch.setattr(Journal, "records", property(lambda _: {}))
    patch.setattr(Journal, "conditions", lambda journal, _key: journal.owner)
