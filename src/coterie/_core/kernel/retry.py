"""Retries: which failures, after what pause, and how many in all. No I/O: time and chance are inputs.

Sources: Brooker, "Exponential Backoff and Jitter" (AWS, 2015) for full jitter; "Handling Overload" in
Beyer et al., "Site Reliability Engineering" (2016), for budgets as a ratio of the traffic; Bronson et
al., "Metastable Failures in Distributed Systems" (HotOS 2021), for what happens without a budget.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Annotated

import msgspec

from ..errors import CoterieError, DeadlineExceeded, Outcome, Overloaded, Unavailable
from . import PolicyEventKind
from .executions import RetryPolicy
from ..ports.ranges import Range, check_fields

__all__ = ["Retry", "RetryBudget", "RetryBudgetConfig"]


_OF_CALLS = RetryPolicy(base_s=0.02, longest_s=1.0)


class RetryBudgetConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How much of the traffic may be retries."""

    ratio: Annotated[float, Range(0, 10)] = 0.1
    """Retries per first attempt, in the long run: 0.1 adds at most a tenth to a failing service's load."""
    floor_per_s: Annotated[float, Range(0)] = 1.0
    """Retries per second that are always allowed, for callers with little traffic."""
    burst: Annotated[float, Range(1, math.inf)] = 20.0
    """How many retries can be saved up."""

    def __post_init__(self) -> None:
        check_fields(self, "a retry budget")


class RetryBudget:
    """Counts the retries that are left: each first attempt adds a fraction of one."""

    __slots__ = ("_burst", "_floor", "_ratio", "_saved", "_since", "fresh")

    def __init__(self, config: RetryBudgetConfig | None = None) -> None:
        config = config or RetryBudgetConfig()
        self._ratio = config.ratio
        self._floor = config.floor_per_s
        self._burst = config.burst
        self._since = 0.0
        self._saved = config.burst
        self.fresh: int = 0
        """First attempts since the last retry. Callers add 1 for each; `spend` turns them into retries."""

    @property
    def saved(self) -> float:
        """How many retries are left, without the floor for the time since the last one."""
        return min(self._saved + self.fresh * self._ratio, self._burst)

    def attempt(self) -> None:
        """Count a first attempt."""
        self.fresh += 1

    def spend(self, now: float) -> bool:
        """Take one retry from the budget; return False if none is left."""
        elapsed = max(now - self._since, 0.0)
        self._since = now
        self._saved = min(self.saved + elapsed * self._floor, self._burst)
        self.fresh = 0
        if self._saved < 1.0:
            return False
        self._saved -= 1.0
        return True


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
    budget: RetryBudgetConfig = RetryBudgetConfig()

    def __post_init__(self) -> None:
        check_fields(self)
        if self.base_s is not None and self.longest_s is not None:
            Range(0, "longest_s").number("base_s", self.base_s, self)

    def applied_to(self, default: RetryPolicy) -> RetryPolicy:
        """Return `default` with what this sets. Setting only `attempts` leaves the pauses as they are."""
        base_s = default.base_s if self.base_s is None else self.base_s
        longest_s = max(base_s, default.longest_s) if self.longest_s is None else self.longest_s
        return RetryPolicy(attempts=self.attempts, base_s=base_s, longest_s=longest_s)

    def allows(self, error: BaseException, *, idempotent: bool) -> bool:
        """Return whether another attempt could succeed and would do no harm."""
        if isinstance(error, Unavailable | Overloaded):
            return idempotent or error.outcome is Outcome.NOT_APPLIED
        return idempotent and isinstance(error, (DeadlineExceeded, *self.also))

    def decide(
        self,
        error: BaseException,
        attempt: int,
        *,
        idempotent: bool,
        budget: RetryBudget,
        now: float,
        until: float | None,
        chance: float,
        tell: Callable[..., None],
    ) -> float | None:
        """Decide whether to repeat a call whose attempt number `attempt` failed with `error`.

        Returns the pause before the next attempt, which is taken from `budget`; or None if there is none. If
        the pause would last until the deadline `until`, there is none either: `error` says more than
        `DeadlineExceeded`. `tell` gets the event.
        """
        if attempt >= self.attempts or not self.allows(error, idempotent=idempotent):
            return None
        pause_s = self.pause_s(attempt, chance, error)
        if until is not None and now + pause_s >= until:
            return None
        if not budget.spend(now):
            tell(PolicyEventKind.BUDGET_SPENT, attempt=attempt, detail=error)
            return None
        tell(PolicyEventKind.RETRY, attempt=attempt + 1, detail=error)
        return pause_s

    def pause_s(self, repeat: int, chance: float, error: BaseException | None = None) -> float:
        """Return how long to wait before repeat number `repeat` (1 for the first), by `chance` in [0, 1).

        If the server has said when to come back (`retry_after_s`), the random pause is added to that.
        """
        ceiling = self.applied_to(_OF_CALLS).pause_s(repeat)
        after = error.retry_after_s if isinstance(error, CoterieError) else None
        return chance * ceiling + (after or 0.0)
