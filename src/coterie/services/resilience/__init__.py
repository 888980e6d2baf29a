"""Protects calls with timeouts, retry budgets, circuit breakers, limits and load balancing.

Service clients use these mechanisms, but they also work without an app: a `Guard` applies a `Policy` to any
coroutine function, such as a call to an external API. The core algorithms take the time and random numbers as
arguments, so they are deterministic in tests and in the simulator.

Start reading at `policy`, which lists the mechanisms in the order in which they apply. Then read `guard`,
which combines them.

Concurrency limits are fixed, because an adaptive limit starts from a guess, and so refuses bursts that the
node could have served.
"""

from coterie._core.kernel.rate import Rate

from .balance import (
    Balancer,
    BalancerTarget,
    ConsistentHash,
    Load,
    Loads,
    PowerOfTwo,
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
    "Limiter",
    "Listener",
    "Load",
    "Loads",
    "Policy",
    "PolicyEvent",
    "PolicyEventKind",
    "PowerOfTwo",
    "Priority",
    "QueueConfig",
    "Rate",
    "RetryBudget",
    "RetryBudgetConfig",
    "Throttle",
    "idempotency_key",
]
