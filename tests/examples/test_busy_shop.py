"""The busy shop sells on one node, and its troubles end as its docstring says.

It adds to the app of `shop.py`, which other tests use, so the scenario runs in a process of its own.
"""

import asyncio
import os
import random
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from virtual import simulate, until

from coterie._ops.admin.run_changes import retry_runs
from coterie.events.ops.admin import dead_letters, replay_dead_letters
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly

TESTS = Path(__file__).parents[1]


def test_one_node_sells_and_a_second_try_mends_a_receipt_and_a_delivery() -> None:
    paths = os.pathsep.join(map(str, (TESTS, TESTS.parent / "examples")))
    subprocess.run([sys.executable, __file__], env=os.environ | {"PYTHONPATH": paths}, check=True)


async def sell_fail_and_mend() -> None:
    def let_chance_be(number: float) -> None:
        busy_shop.random = SimpleNamespace(**vars(random) | {"random": lambda: number})

    async def letters() -> list[object]:
        return (await dead_letters(runtime, "paid")).dead_letters

    let_chance_be(0)
    async with Cluster(busy_shop.app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        await until(busy_shop.app.runs(task="delivery", status="parked").count)
        await busy_shop.traffic.put("orders_per_s", 0)
        await asyncio.sleep(300)  # A replay must not depend on the time.
        books = await busy_shop.shop.books()
        assert books.balanced
        assert len(await letters()) == books.orders > 0

        let_chance_be(0.5)
        assert await replay_dead_letters(runtime, "paid", all_=True) == books.orders
        retried = (await retry_runs(runtime, task="delivery")).changed
        await asyncio.sleep(60)
        assert await letters() == []
        assert await busy_shop.app.runs(task="delivery", status="done").count() == len(retried) > 0


if __name__ == "__main__":
    import busy_shop

    simulate(sell_fail_and_mend)
