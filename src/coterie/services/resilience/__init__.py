"""Retries within a budget, circuit breakers, limits and load balancing. Usable without an app."""

from coterie.lowlevel import Rate

from .balance import (
    Balancer,
    BalancerTarget,
    ConsistentHash,
    LeastRequests,
    Load,
    Loads,
    Local,
    PowerOfTwo,
    RoundRobin,
    Weighted,
)
from .breaker import Breaker, BreakerConfig, BreakerState
from .events import Listener, PolicyEvent, PolicyEventKind
from .guard import Guard
from .keys import idempotency_key
from .limiter import Limiter
from .policy import Policy
from .queue import Priority, QueueConfig
from .rate import Gcra
from .retry import RetryBudget, RetryBudgetConfig
from .throttle import Throttle

__all__ = [
    "Balancer",
    "BalancerTarget",
    "Breaker",
    "BreakerConfig",
    "BreakerState",
    "ConsistentHash",
    "Gcra",
    "Guard",
    "LeastRequests",
    "Limiter",
    "Listener",
    "Load",
    "Loads",
    "Local",
    "Policy",
    "PolicyEvent",
    "PolicyEventKind",
    "PowerOfTwo",
    "Priority",
    "QueueConfig",
    "Rate",
    "RetryBudget",
    "RetryBudgetConfig",
    "RoundRobin",
    "Throttle",
    "Weighted",
    "idempotency_key",
]
