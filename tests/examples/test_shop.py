"""The example shop: an order is sold and charged once or not at all, whichever write its node dies at."""

import asyncio
import sys
from contextlib import aclosing
from pathlib import Path
from types import SimpleNamespace

import pytest
from virtual import virtual

from coterie.errors import TimedOut
from coterie.testing import Cluster, run_workflow

sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))

import shop


async def deliver() -> None:
    await shop.deliver("tea", 5)


def order(*, quantity: int = 2, amount: int = 700) -> shop.Order:
    return shop.Order("o-1", "tea", quantity, amount)


@pytest.mark.nightly
async def test_an_order_is_sold_charged_and_shipped_once() -> None:
    async def check() -> None:
        async with aclosing(shop.parcels.watch()) as shipped:
            await anext(shipped)
        books = await shop.Shop().books()
        assert books.balanced
        assert (books.left, books.charged) == (3, 700)

    receipt = await run_workflow(shop.app, shop.checkout, order(), prepare=deliver, check=check)
    assert receipt == "receipt-o-1"


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("refused", "error"), [(order(quantity=6), shop.SoldOut), (order(amount=0), shop.Declined)]
)
async def test_an_order_that_is_refused_leaves_nothing(refused: shop.Order, error: type[Exception]) -> None:
    async def check() -> None:
        books = await shop.Shop().books()
        assert books.balanced
        assert (books.left, books.orders) == (5, 0)

    with pytest.raises(error):
        await run_workflow(shop.app, shop.checkout, refused, prepare=deliver, check=check, compare_maps=False)


@virtual
async def test_a_payment_without_any_answer_is_taken_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shop, "random", SimpleNamespace(random=lambda: 0.0))
    async with Cluster(shop.app, nodes=1):
        await deliver()
        run = await shop.checkout.options(timeout_s=120).start(order())
        await asyncio.sleep(100)
        assert (await shop.Shop().books()).charged == 700  # An outage is waited out, until the run's timeout.
        with pytest.raises(TimedOut):
            await run.result()
        books = await shop.Shop().books()
        assert books.balanced
        assert (books.left, books.orders, books.charged) == (5, 0, 0)
