"""The five programs of the design note for eventual and causal state."""

# ruff: noqa: A002, E702, I001
# fmt: off
from dataclasses import dataclass, field
from coterie import App, Transaction
from coterie.services import client
from coterie.actors import Actor, actor
from coterie.replicated import AddWinsSet, CausalMap, EventualMap, PNCounter, Record, Register
app = App("shop")
# 1. An eventual cart: every node takes writes, also alone; afterwards all agree
carts = EventualMap(app, "carts", AddWinsSet[str])
async def fill(user: str) -> bool:
    await carts.update(user, lambda cart: cart.add("apple", "pear"))  # `durable=True`: in the engine
    return "apple" in await carts.get(user)  # `fresh=True`: with all that the engine has
# 2. Causal comments: nobody sees an answer without what it answers
@dataclass
class Comment:
    text: str; answers: str = ""
comments = CausalMap(app, "comments", Register[Comment])
async def answer(id: str, to: str, text: str) -> None:
    question, token = await comments.get(to)
    if question.value is not None:  # with the token, every node shows it first
        await comments.update(id, lambda comment: comment.set(Comment(text, to)), after=token)
# 3. An actor with a timer
@dataclass
class Basket:
    items: list[str] = field(default_factory=list[str])
@actor(app)
class Checkout(Actor[Basket]):
    async def add(self, sku: str) -> int:
        self.state.items.append(sku)
        self.remind(self.expire, after_s=1800)  # survives its node; the same method again moves it
        return len(self.state.items)
    async def expire(self) -> None: self.state.items.clear()
async def buy(user: str) -> int:
    return await client(app, Checkout).for_key(user).add("apple")
# 4. Strong maps, changed together
orders = app.map("orders", str)
credit = app.map("credit", int)
@app.transactional
async def place(txn: Transaction, customer: str, order: str, price: int) -> None:
    txn.put(credit, customer, await txn.get(credit, customer, 0) - price)
    txn.put(orders, f"{customer}/{order}", "new")
# 5. A sensor: coterie run plant.py --edge wss://centre.example --sync hours=hall-7/
class Hour(Record):
    parts: PNCounter; hottest: Register[float]
hours = EventualMap(app, "hours", Hour)
@app.every(60)
async def measure() -> None:
    def note(hour: Hour) -> None:  # one change, seen as a whole
        hour.parts.add(12)
        hour.hottest.set(max(81.5, hour.hottest.value or 0))
    await hours.update("hall-7/2026-12-17T18", note)
