"""Each attempt at a step gets its own copy of the arguments, as `copy.deepcopy` would make it."""

from dataclasses import dataclass, field
from functools import partial

from pydantic import BaseModel
from virtual import virtual

from coterie import App, Retry, step
from coterie.testing import Cluster


@virtual
async def test_each_attempt_gets_the_arguments_of_the_call_with_their_classes_and_shared_parts() -> None:
    app = App("copies")
    client = object()
    seen = []

    class Stock(BaseModel):
        counts: list[int] = []

    @dataclass
    class Registry:
        name: str

        def __deepcopy__(self, _memo: object) -> Registry:
            return self

    @dataclass
    class Order:
        stock: Stock
        registry: Registry
        notes: list[str] = field(default_factory=list)

    registry = Registry("main")

    async def spoil(own_client: object, first: Order, second: Order) -> None:
        facts = type(first), first.stock is second.stock, first.registry is registry, own_client is client
        seen.append((*facts, [*first.stock.counts], [*first.notes]))
        first.stock.counts.append(2)
        first.notes.append("spoiled")
        if len(seen) == 1:
            raise OSError("try again")

    @app.workflow
    async def order() -> list[int]:
        stock = Stock(counts=[1])
        spoiling = step(partial(spoil, client), Order(stock, registry), Order(stock, registry), key="o")
        stock.counts.append(3)
        await spoiling
        return stock.counts

    async with Cluster(app):
        assert await order() == [1, 3]
    assert seen == [(Order, True, True, True, [1], [])] * 2


@virtual
async def test_each_attempt_at_a_task_gets_the_arguments_of_its_start() -> None:
    app = App("copies")
    seen = []

    @app.task(retry=Retry(attempts=3))
    async def drain(items: list[list[int]]) -> None:
        seen.append(items[0].pop())
        if len(seen) < 3:
            raise OSError("try again")

    async with Cluster(app):
        await drain([[1, 2]])
    assert seen == [2, 2, 2]
