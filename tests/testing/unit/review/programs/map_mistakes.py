"""Strong maps that are only ever added to, and those that need to be strong."""

from uuid import uuid4

from coterie import App, Transaction
from coterie.services import service

app = App("maps")
views = app.map("views", int)
fans = app.map("fans", frozenset[str])
clicks = app.map("clicks", str)
numbers = app.map("numbers", int)
stock = app.map("stock", int)
quota = app.map("quota", int)
links = app.map("links", str)
recent = app.map("recent", str)


@service(app)
class Site:
    async def visit(self, page: str, user: str) -> int:
        await views.update(page, lambda count: count + 1, default=0)  # found: only-added-to
        await fans.update(page, lambda known: (known or frozenset()) | {user})  # found: only-added-to
        key = f"{user}/{uuid4().hex}"
        await clicks.put(key, page)  # found: only-added-to
        await recent.put(key, page, ttl_s=60)
        await quota.update(user, lambda count: count + 1, default=0)
        return await views.get(page, 0)

    async def number(self) -> int:
        return await numbers.update("invoice", lambda last: last + 1, default=0)

    async def deliver(self, sku: str) -> None:
        await stock.update(sku, lambda left: left + 1, default=0)

    async def shorten(self, url: str) -> str:
        code = uuid4().hex
        await links.put(code, url)
        return code

    async def follow(self, code: str) -> str:
        return await links.get(code, "")


@app.transactional
async def sell(txn: Transaction, sku: str) -> None:
    txn.put(stock, sku, await txn.get(stock, sku, 0) - 1)


def web_view(user: str) -> None:
    """Coterie does not know that this runs."""
    quota.sync.delete(user)
