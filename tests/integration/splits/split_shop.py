"""Program 4 of the design, with a service in front."""

from coterie import App, Transaction, idempotent

app = App("shop")
customers = app.split("customers", until="/")
orders = app.map("orders", str, split=customers)
credit = app.map("credit", int, split=customers)


@app.transactional
async def place(txn: Transaction, customer: str, order: str, price: int) -> None:
    txn.put(credit, customer, await txn.get(credit, customer, 0) - price)
    txn.put(orders, f"{customer}/{order}", "new")


@app.service
class Shop:
    @idempotent
    async def buy(self, customer: str, order: str) -> None:
        await place(customer, order, 1)
