"""The program of `coterie lab cap`: one map of each consistency. It knows nothing about the demo."""

from __future__ import annotations

from coterie import App, MergedMap, StrongMap
from coterie.crdt import AddWinsSet, Register

__all__ = ["Shop", "app"]

app: App = App("shop")
stock: StrongMap[int] = app.map("stock", int)
carts: MergedMap[AddWinsSet[str]] = app.map("carts", AddWinsSet[str], consistency="eventual")
comments: MergedMap[Register[str]] = app.map("comments", Register[str], consistency="causal")


@app.service
class Shop:
    """Sells kettles, keeps Ada's cart, and lets customers talk."""

    async def restock(self, amount: int) -> int:
        """Add `amount` kettles, which may be negative, and return how many are left."""
        return await stock.update("kettle", lambda left: left + amount, default=0)

    async def add(self, item: str) -> None:
        await carts.update("ada", lambda cart: cart.add(item))

    async def remove(self, item: str) -> None:
        await carts.update("ada", lambda cart: cart.remove(item))

    async def post(self, key: str, text: str) -> None:
        await comments.update(key, lambda comment: comment.set(text))

    async def stock(self) -> int:
        return await stock.get("kettle", 0)

    async def carts(self) -> list[str]:
        return sorted(await carts.get("ada"))

    async def comments(self) -> list[str]:
        return [item.value.value or "" async for item in comments.scan()]
