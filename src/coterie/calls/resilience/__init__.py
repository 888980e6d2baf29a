"""Deadlines, retries within a budget, circuit breakers, limits and load balancing. Usable without an app."""

from ...kernel import Listener, PolicyEvent, PolicyEventKind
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
from .block import LimitBlock, PolicyListener
from .breaker import Breaker, BreakerConfig, BreakerState
from .deadlines import check_deadline, deadline, remaining_s
from .declarations import LimitDeclarations
from .ejection import Ejection, EjectionConfig
from .guard import Guard
from .keys import idempotency_key
from .latency import PeakEwma, Quantiles
from .limit import AdaptiveLimit, AdaptiveLimitConfig
from .limiter import Limiter
from .policy import Hedge, Policy
from .queue import AdmissionQueue, Priority, QueueConfig, Waiting
from .rate import Gcra, Rate
from .retry import Retry, RetryBudget, RetryBudgetConfig
from .shared_rate import RateBinding, RateLimit, WhenUnsure
from .throttle import Throttle

__all__ = [
    "AdaptiveLimit",
    "AdaptiveLimitConfig",
    "AdmissionQueue",
    "Balancer",
    "Breaker",
    "BreakerConfig",
    "BreakerState",
    "ConsistentHash",
    "Ejection",
    "EjectionConfig",
    "Gcra",
    "Guard",
    "Hedge",
    "LeastRequests",
    "LimitBlock",
    "LimitDeclarations",
    "Limiter",
    "Listener",
    "Loads",
    "Local",
    "PeakEwma",
    "Policy",
    "PolicyEvent",
    "PolicyEventKind",
    "PolicyListener",
    "PowerOfTwo",
    "Priority",
    "Quantiles",
    "QueueConfig",
    "Rate",
    "RateBinding",
    "RateLimit",
    "Retry",
    "RetryBudget",
    "RetryBudgetConfig",
    "RoundRobin",
    "Target",
    "Throttle",
    "Waiting",
    "Weighted",
    "WhenUnsure",
    "check_deadline",
    "deadline",
    "idempotency_key",
    "remaining_s",
]
