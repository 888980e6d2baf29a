"""An exclusive lock inside a transaction would end before the commit, so it is refused."""

import pytest
import sqlalchemy as sa
from core.sql.own_shop import Shop, sell
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from coterie.errors import InvalidArgument


async def test_a_lock_is_refused_inside_a_transaction_and_allowed_around_it(
    urls: tuple[sa.URL, sa.URL],
) -> None:
    shop = Shop(urls)
    lock = shop.app.lock("sales")

    def sell_locked(session: Session) -> None:
        with lock.sync:
            sell(session, "inside")

    async def sell_locked_async(session: AsyncSession) -> None:
        async with lock:
            await session.run_sync(sell, "inside")

    locked = shop.db.transaction(sell_locked_async if shop.is_async else sell_locked)
    plain = shop.transaction(sell)
    async with shop.running():
        with pytest.raises(InvalidArgument, match=r"inside a transaction.*with_for_update"):
            await locked()
        async with lock:
            await plain("around")
    assert shop.sales == ["around"]
