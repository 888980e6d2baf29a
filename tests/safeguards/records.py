"""What the Store on records must get right."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.engines.common.records import requests, store

from .switches import safeguard
from .wrapping import around


@safeguard("stamps")
def forget_stamps(patch: pytest.MonkeyPatch) -> None:
    """A range is counted before the commit, and a key may enter it in between."""

    @around(patch, store.RecordStore, "_use_stamps")
    async def _(use: Any, self: Any, plan: Any) -> None:
        await use(self, plan)
        for key in [each for each in plan.guards if each.startswith(store.STAMP)]:
            del plan.guards[key]


@safeguard("a lost commit is not sent again")
def repeat_every_plan(patch: pytest.MonkeyPatch) -> None:
    """Each plan is taken for idempotent."""

    @around(patch, requests.Requests, "apply")
    async def _(apply: Any, self: Any, plan: Any, **options: bool) -> Any:
        return await apply(self, plan, **{**options, "idempotent": True})
