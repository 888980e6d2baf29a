"""Deadlines, retries within a budget, circuit breakers, limits and load balancing. Usable without an app."""

from coterie._core.kernel import Listener, PolicyEvent, PolicyEventKind
from .balance import (
    Balancer,
    ConsistentHash,
    LeastRequests,
    Loads,
    Local,
    PowerOfTwo,
    RoundRobin,
    Target,
    Weighted,
)
from .block import LimitBlock
from .breaker import Breaker, BreakerConfig, BreakerState
from coterie._core.kernel.deadlines import deadline, remaining_s
from .guard import Guard
from .keys import idempotency_key
from .limit import AdaptiveLimitConfig
from .limiter import Limiter
from .policy import Policy
from .queue import Priority, QueueConfig
from coterie._core.kernel.rate import Gcra, Rate
from coterie._core.kernel.retry import Retry, RetryBudget, RetryBudgetConfig
from .shared_rate import RateLimit, WhenUnsure
from .throttle import Throttle

__all__ = [
    "AdaptiveLimitConfig",
    "Balancer",
    "Breaker",
    "BreakerConfig",
    "BreakerState",
    "ConsistentHash",
    "Gcra",
    "Guard",
    "LeastRequests",
    "LimitBlock",
    "Limiter",
    "Listener",
    "Loads",
    "Local",
    "Policy",
    "PolicyEvent",
    "PolicyEventKind",
    "PowerOfTwo",
    "Priority",
    "QueueConfig",
    "Rate",
    "RateLimit",
    "Retry",
    "RetryBudget",
    "RetryBudgetConfig",
    "RoundRobin",
    "Target",
    "Throttle",
    "Weighted",
    "WhenUnsure",
    "deadline",
    "idempotency_key",
    "remaining_s",
]
