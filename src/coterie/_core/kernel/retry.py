"""`Retry`: how often failed work is attempted, and the backoff between attempts.

Source: Brooker, "Exponential Backoff and Jitter" (AWS, 2015).
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from ..ports.ranges import Range, check_fields
from .executions import RetryPolicy

__all__ = [
    "Retry",
]


class Retry(msgspec.Struct, frozen=True, kw_only=True):
    """Which failures are retried, how often, and after what pause.

    `Unavailable` and `Overloaded` are retried if the operation was certainly not applied, or is idempotent.
    An attempt that took too long, and the errors in `also`, are retried if the operation is idempotent.
    """

    attempts: Annotated[int, Range(1, 100)] = 3
    """How many attempts there are, including the first one."""
    base_s: Annotated[float, Range(0, 3600)] | None = None
    """The longest pause before the first retry. It doubles with each further one, up to `longest_s`.

    By default 0.02 for a call, which somebody is waiting for, and 0.25 for a step or a handler."""
    longest_s: Annotated[float, Range(0, 3600)] | None = None
    """By default 1 for a call, and 20 for a step or a handler."""
    also: tuple[type[Exception], ...] = ()
    """Errors of other libraries that are retried as well. Their outcome counts as unknown."""

    def __post_init__(self) -> None:
        check_fields(self)
        if self.base_s is not None and self.longest_s is not None:
            Range(0, "longest_s").number("base_s", self.base_s, self)

    def applied_to(self, default: RetryPolicy) -> RetryPolicy:
        """Return `default` with what this sets. Setting only `attempts` leaves the pauses as they are."""
        base_s = default.base_s if self.base_s is None else self.base_s
        longest_s = max(base_s, default.longest_s) if self.longest_s is None else self.longest_s
        return RetryPolicy(attempts=self.attempts, base_s=base_s, longest_s=longest_s)
