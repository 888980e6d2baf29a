"""What the second attempt of a step finds in an eventual map."""

import pytest
from core.effects.test_second_attempts import as_step, failing_once
from virtual import virtual

from coterie import App
from coterie.errors import Parked
from coterie.replicated import AddWinsSet, EventualMap, PNCounter
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@virtual
async def test_a_scan_does_not_find_what_the_code_has_written_behind_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie.replicated.scans._SCAN_ITEMS", 4)
    app, fail, seen = App("scans"), failing_once(), list[str]()
    merged = EventualMap(app, "merged", PNCounter)

    async def code() -> None:
        seen.clear()
        async for each in merged.scan():
            seen.append(each.key)
            await merged.put("a", 1)
            fail()

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        for key in "bcdefg":
            await merged.put(key, 1)
        await work()
    assert seen == list("bcdefg")


@virtual
async def test_one_removal_from_an_eventual_map_is_not_taken_for_another() -> None:
    app, fail, orders = App("roles"), failing_once(), [("ann", "bob"), ("bob", "ann")]
    roles = EventualMap(app, "roles", AddWinsSet[str])

    async def revoke() -> None:
        for who in orders.pop(0):
            await roles.update("admins", lambda admins: admins.remove(who))  # noqa: B023
            fail()

    work = as_step(app, revoke)
    async with Cluster(app, nodes=1):
        await roles.put("admins", ["ann", "bob"])
        with pytest.raises(Parked, match="with other values"):
            await work()
