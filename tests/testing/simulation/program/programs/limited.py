"""Rate limits that are asked for much more than they give, with nothing wrong."""

import asyncio
import random

from coterie import App
from coterie.errors import RateLimited
from coterie.services import Policy, RateLimit, client, service, set_defaults
from coterie.testing import Simulation

app = App("limited")
set_defaults(app, policy=Policy(timeout_s=5.0, retry=None, breaker=None))
simulation = Simulation(app)
_quick = RateLimit(app, "quick", rate=10, per=1.0, burst=8)
_slow = RateLimit(app, "slow", rate=60, per=60.0, burst=20, when_unsure="closed")


@service(app)
class Api:
    async def work(self, tenant: str, units: int) -> int:
        done = 0
        for _ in range(20):
            try:
                await _quick.acquire(tenant, units=units)
                if tenant == "ada":
                    await _slow.acquire()
            except RateLimited:
                await asyncio.sleep(0.1 * random.random())
            else:
                done += 1
        return done


_api = client(app, Api)


@simulation.workload(clients=3, pause_s=0.1)
async def asks() -> None:
    tenant = random.choice(("ada", "bob"))
    await asyncio.gather(
        *(_api.work(tenant, random.randint(1, 3) if tenant == "bob" else 1) for _ in range(3))
    )
