"""Requests to a server: bounded in number and time, and repeated where that is safe."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, TypeVar

from coterie._core.concurrency.background import backoff_s
from coterie._core.engines.common.batching import Batcher
from coterie._core.ports.usage import Usage
from coterie.engines.api import Entropy
from coterie.errors import Outcome, Unavailable

from .server import BaseServer, RecordConfig, StoredRecord, TransactionPlan

__all__ = ["Requests"]

T = TypeVar("T")
_Job = Callable[[float], Awaitable[Any]]


class Requests:
    """Runs each request in a task of its own, so that a cancelled caller leaves no locks on the server."""

    def __init__(self, server: BaseServer, config: RecordConfig, entropy: Entropy) -> None:
        self.server: BaseServer = server
        self.retries: int = 0
        self._name = config.server_name
        self._random = entropy.random
        self._gets = Batcher[bytes, StoredRecord | None](
            self._get_all, config, max_batch=32, merge_equal=True
        )
        self._jobs = Batcher[_Job, Any](_run, config, max_batch=1, max_under_way=config.max_in_flight)
        # Renewals have their own queue. A burst of commits must not cost a node its lease.
        self._urgent = Batcher[_Job, Any](_run, config, max_batch=1, max_under_way=4)

    async def get(self, key: bytes) -> StoredRecord | None:
        return await self._gets.ask(key)

    async def read(self, attempt: Callable[[], Awaitable[T]], *, urgent: bool = False) -> T:
        """Return the result of a call that may be repeated, and changes no entry."""
        found: T = await (self._urgent if urgent else self._jobs).ask(partial(self._try, attempt))
        return found

    async def apply(self, plan: TransactionPlan, *, idempotent: bool = False, urgent: bool = False) -> int:
        """Apply a plan. Only an `idempotent` one is sent again after its answer was lost."""
        attempt = partial(self.server.apply, plan)
        job = partial(self._try, attempt, writes=bool(plan.writes), idempotent=idempotent or not plan.writes)
        revision: int = await (self._urgent if urgent else self._jobs).ask(job)
        return revision

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues are."""
        return self._gets.usage("reads"), self._jobs.usage("requests")

    async def aclose(self) -> None:
        for each in (self._gets, self._jobs, self._urgent):
            await each.close()
        await self.server.close()

    async def _get_all(self, keys: list[bytes], deadline: float) -> list[StoredRecord | None]:
        return await self._try(partial(self.server.get, keys), deadline)

    async def _try(
        self,
        attempt: Callable[[], Awaitable[T]],
        deadline: float,
        *,
        writes: bool = False,
        idempotent: bool = True,
    ) -> T:
        failures, in_doubt, why = 0, False, "it has not answered"
        try:
            async with asyncio.timeout_at(deadline):
                while True:
                    doubted, in_doubt = in_doubt, writes
                    try:
                        return await attempt()
                    except Unavailable as error:
                        in_doubt = doubted or (writes and error.outcome is Outcome.UNKNOWN)
                        if in_doubt and not idempotent:
                            raise
                        why = error.message
                    self.retries += 1
                    await asyncio.sleep(self._random() * backoff_s(failures, first_s=0.002, longest_s=0.5))
                    failures += 1
        except TimeoutError:
            outcome = Outcome.UNKNOWN if in_doubt else Outcome.NOT_APPLIED
            raise Unavailable(f"{self._name} is unavailable: {why}", outcome=outcome) from None


async def _run(jobs: list[_Job], deadline: float) -> list[Any]:
    return [await jobs[0](deadline)]
