"""Compares the books of the shop's teams. It reads their databases, and asks Coterie nothing."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Engine, text

__all__ = ["Books", "rows"]


def rows(engine: Engine, query: str) -> list[tuple[Any, ...]]:
    """Return the rows of a query."""
    with engine.connect() as connection:
        return [tuple(row) for row in connection.execute(text(query))]


@dataclass(frozen=True)
class Books:
    """The databases of the three apps."""

    checkout: Engine
    inventory: Engine
    shipping: Engine

    def statuses(self) -> Counter[str]:
        """Count the orders by their status."""
        return Counter(status for (status,) in rows(self.checkout, "SELECT status FROM orders"))

    def are_closed(self) -> bool:
        """Return whether every order has ended, and the customer of each shipped order has been told."""
        notified = "SELECT order_id FROM notifications"
        ended = f"status = 'rejected' OR status = 'shipped' AND id IN ({notified})"
        return not rows(self.checkout, f"SELECT id FROM orders WHERE NOT ({ended})")  # noqa: S608

    def duplicates(self) -> list[str]:
        """Return what has happened twice for an order. This must be empty at any time."""
        found = []
        tables = {"reservations": self.inventory, "shipments": self.shipping, "notifications": self.checkout}
        for table, engine in tables.items():
            query = f"SELECT order_id, count(*) FROM {table} GROUP BY order_id HAVING count(*) > 1"  # noqa: S608
            found += [f"the order {order} has {count} {table}" for order, count in rows(engine, query)]
        return found

    def discrepancies(self, charges: Iterable[tuple[Any, ...]]) -> list[str]:
        """Return what is wrong with closed books. `charges` has the order and the cents of each charge."""
        released = "SELECT order_id FROM releases"
        held = f"SELECT order_id, quantity FROM reservations WHERE order_id NOT IN ({released})"  # noqa: S608
        shipped = "FROM orders WHERE status = 'shipped'"
        comparisons = {
            "reserved quantity": (f"SELECT id, quantity {shipped}", rows(self.inventory, held)),
            "charged cents": (f"SELECT id, cents {shipped}", charges),
            "parcel": (
                f"SELECT id, parcel {shipped}",
                rows(self.shipping, "SELECT order_id, id FROM shipments"),
            ),
            "notifications": (
                f"SELECT id, 1 {shipped}",
                rows(self.checkout, "SELECT order_id, 1 FROM notifications"),
            ),
        }
        found = self.duplicates()
        for name, (query, actual) in comparisons.items():
            found += _differences(name, rows(self.checkout, query), actual)
        sold = sum(quantity for (quantity,) in rows(self.checkout, f"SELECT quantity {shipped}"))
        [(taken,)] = rows(self.inventory, "SELECT sum(delivered - stock) FROM products")
        if taken != sold:
            found.append(f"{taken} items were taken off the shelf, but {sold} were sold")
        return found


def _differences(
    name: str, expected: Iterable[tuple[Any, ...]], actual: Iterable[tuple[Any, ...]]
) -> list[str]:
    totals: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0])
    for column, amounts in enumerate((expected, actual)):
        for order, amount in amounts:
            totals[order][column] += amount
    return [
        f"the order {order} should have the {name} {wanted}, but has {found}"
        for order, (wanted, found) in totals.items()
        if wanted != found
    ]
