"""`Policy`: how calls are protected against failures and overload.

The parts of a policy always apply in this order, from the outside in:

    deadline          the whole call ends by `timeout_s`, and by the deadline that it inherits
    rate              calls beyond `rate` are refused at once
    limit             when `limit` calls are under way, further ones wait in `queue` or are refused
    retry             failures are retried if that is safe, within a budget
    balance, breaker  each attempt goes to a target that works
    attempt           one attempt ends by `attempt_timeout_s`
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from coterie import Retry
from coterie.lowlevel import DAY_S, Range, Rate, check_fields

from .breaker import BreakerConfig
from .limiter import check_limit
from .queue import QueueConfig
from .retry import RetryBudgetConfig

__all__ = ["Policy"]


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """How calls are protected against failures and overload. `None` switches a part off."""

    timeout_s: Annotated[float, Range(above=0, most=DAY_S)] | None = 5.0
    """How long the whole call may take, with all its attempts."""
    attempt_timeout_s: Annotated[float, Range(above=0, most=DAY_S)] | None = None
    """How long one attempt may take. An attempt that is cut off has an unknown outcome."""
    rate: Rate | None = None
    limit: int | None = None
    """How many calls may be under way at once: a bulkhead."""
    queue: QueueConfig = msgspec.field(default_factory=QueueConfig)
    """How many calls wait when the limit is reached, and for how long."""
    retry: Retry | None = msgspec.field(default_factory=Retry)
    retry_budget: RetryBudgetConfig = RetryBudgetConfig()
    """How much of the traffic may be retries."""
    breaker: BreakerConfig | None = msgspec.field(default_factory=BreakerConfig)

    def __post_init__(self) -> None:
        check_fields(self)
        check_limit(self.limit)

    @classmethod
    def none(cls) -> Policy:
        """Return the policy that does nothing."""
        return cls(timeout_s=None, retry=None, breaker=None)
