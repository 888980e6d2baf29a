"""`app.queue`: cluster-wide limits on how many runs are active."""

from __future__ import annotations

from ...kernel import checked_name
from ...kernel.rate import Rate
from ...ports.ranges import Range

__all__ = ["DEFAULT", "HIGHEST", "Queue"]

DEFAULT = "default"
"""Stands for the runs without a queue, in the setting `queues`."""
HIGHEST = 9
"""The highest priority. The lowest is -9."""
_MAX_PLACES = 10_000


class Queue:
    """Limits runs: `concurrency` in total, `per_key` for each key, `per_node`, and `per_s` starts a second.

    A run holds its place until it ends or is parked, even while it sleeps or if its node dies. While it
    waits for another run in the same queue, it lends that one its place. See `app.queue`.
    """

    def __init__(
        self,
        name: str,
        concurrency: int = 1000,
        per_key: int | None = None,
        per_s: float | None = None,
        per_node: int | None = None,
    ) -> None:
        self.name: str = checked_name("a queue", name)
        places, of = Range(1, _MAX_PLACES, unit="runs at once"), f"of the queue {name!r}"
        places.whole(f"concurrency {of}", concurrency)
        if per_key is not None:
            places.whole(f"per_key {of}", per_key)
        if per_node is not None:
            places.whole(f"per_node {of}", per_node)
        if per_s is not None:
            Range(1e-5, 1e5, unit="starts per second").number(f"per_s {of}", per_s)
        self.concurrency: int = concurrency
        self.per_key: int | None = per_key
        self.per_node: int | None = per_node
        self.rate: Rate | None = None if per_s is None else Rate(rate=per_s, burst=max(1, round(per_s)))

    def __repr__(self) -> str:
        return f"<queue {self.name}>"
