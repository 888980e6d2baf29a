"""Prints how many empty tasks Ray runs for each second of processor time, in so many rounds."""

from __future__ import annotations

import asyncio
import os
import sys
from functools import partial

import ray

from ._task_programs import repeat
from .tasks import processor_s

__all__: list[str] = []

_CALLS = 2000


async def _rates(rounds: int) -> list[float]:
    # A lambda is sent along. For a function of this package, each worker would import Coterie.
    call, rates = partial(ray.remote(lambda number: number).remote, 1), []
    for _ in range(rounds):
        before = processor_s([os.getpid()])
        await repeat(call, _CALLS)
        rates.append(_CALLS / (processor_s([os.getpid()]) - before))
    return rates


if __name__ == "__main__":
    with ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False, _node_ip_address="127.0.0.1"):
        print(*asyncio.run(_rates(int(sys.argv[1]))))
