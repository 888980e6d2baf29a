"""`app.queue`: cluster-wide limits on how many runs are active."""

from __future__ import annotations

from ...calls.resilience import Rate
from ...errors import InvalidConfiguration
from ...kernel import checked_name

__all__ = ["HIGHEST", "Queue"]

HIGHEST = 9
"""The highest priority. The lowest is -9."""
_MAX_PLACES = 10_000


class Queue:
    """Limits runs: `concurrency` in total, `per_key` for each key, and `per_s` starts per second.

    A run holds its place until it ends or is parked, even while it sleeps or if its node dies. See
    `app.queue`.
    """

    def __init__(
        self, name: str, concurrency: int = 1000, per_key: int | None = None, per_s: float | None = None
    ) -> None:
        self.name: str = checked_name("a queue", name)
        for what, places in (("concurrency", concurrency), ("per_key", per_key)):
            if places is not None and (type(places) is not int or not 1 <= places <= _MAX_PLACES):
                raise InvalidConfiguration(
                    f"{what} is how many runs the queue {name!r} allows at once: "
                    f"1 to {_MAX_PLACES}, not {places!r}"
                )
        if per_s is not None and not 1e-5 <= per_s <= 1e5:
            raise InvalidConfiguration(
                f"per_s is how many runs the queue {name!r} starts per second, and cannot be {per_s!r}",
                hint="one per minute: per_s=1 / 60",
            )
        self.concurrency: int = concurrency
        self.per_key: int | None = per_key
        self.rate: Rate | None = None if per_s is None else Rate(rate=per_s, burst=max(1, round(per_s)))

    def __repr__(self) -> str:
        return f"<queue {self.name}>"
