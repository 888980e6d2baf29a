"""The five programs with eventual and causal state run. `tests/typed` checks their types."""

import five_programs as five

from coterie.testing import Cluster


async def test_the_five_programs_run() -> None:
    async with Cluster(five.app, nodes=2):
        assert await five.fill("ann")
        await five.comments.put("1", five.Comment("why?"))
        await five.answer("2", "1", "because")
        assert (await five.comments.get("2")).value == five.Comment("because", "1")
        assert await five.buy("ann") == 1
        await five.place("ann", "7", 3)
        assert (await five.credit.get("ann"), await five.orders.get("ann/7")) == (-3, "new")
        await five.measure()
        assert (await five.hours.get("hall-7/2026-12-17T18")).hottest == 81.5
