"""Sends requests to a server, with limits on concurrency and time, and with retries where they are safe."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

from coterie._core.concurrency.background import backoff_s
from coterie._core.engines.common.batching import Batcher
from coterie._core.ports.usage import Usage
from coterie.engines.api import Entropy
from coterie.errors import Outcome, Unavailable

from .server import BaseServer, RecordConfig, StoredRecord, TransactionPlan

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
        self._jobs = Batcher[_Job, Any](_run, config, max_batch=1, max_in_flight=config.max_in_flight)
        # Renewals have their own queue. A burst of commits must not cost a node its lease.
        self._urgent = Batcher[_Job, Any](_run, config, max_batch=1, max_in_flight=4)

    async def get(self, key: bytes) -> StoredRecord | None:
        return await self._gets.ask(key)

    async def read[T](self, attempt: Callable[[], Awaitable[T]], *, urgent: bool = False) -> T:
        """Call `attempt`, with retries, and return its result. The call must be safe to repeat."""
        queue = self._urgent if urgent else self._jobs
        found: T = await queue.ask(partial(self._with_retries, attempt))
        return found

    async def apply(self, plan: TransactionPlan, *, idempotent: bool = False, urgent: bool = False) -> int:
        """Apply a transaction, and return its revision. A lost response is retried only if `idempotent`."""
        attempt = partial(self.server.apply, plan)
        job = partial(
            self._with_retries, attempt, writes=bool(plan.writes), idempotent=idempotent or not plan.writes
        )
        queue = self._urgent if urgent else self._jobs
        revision: int = await queue.ask(job)
        return revision

    def queues(self) -> Iterable[Usage]:
        """Return the length and the limit of each request queue."""
        return self._gets.usage("reads"), self._jobs.usage("requests")

    async def aclose(self) -> None:
        for each in (self._gets, self._jobs, self._urgent):
            await each.close()
        await self.server.close()

    async def _get_all(self, keys: list[bytes], deadline: float) -> list[StoredRecord | None]:
        return await self._with_retries(partial(self.server.get, keys), deadline)

    async def _with_retries[T](
        self,
        attempt: Callable[[], Awaitable[T]],
        deadline: float,
        *,
        writes: bool = False,
        idempotent: bool = True,
    ) -> T:
        failures = 0
        in_doubt = False
        why = "the server did not respond"
        try:
            async with asyncio.timeout_at(deadline):
                while True:
                    was_in_doubt = in_doubt
                    in_doubt = writes  # If the deadline interrupts a write, its outcome is unknown.
                    try:
                        return await attempt()
                    except Unavailable as error:
                        in_doubt = was_in_doubt or (writes and error.outcome is Outcome.UNKNOWN)
                        if in_doubt and not idempotent:
                            raise
                        why = error.message
                    self.retries += 1
                    await asyncio.sleep(self._random() * backoff_s(failures, first_s=0.002, longest_s=0.5))
                    failures += 1
        except TimeoutError:
            outcome = Outcome.UNKNOWN if in_doubt else Outcome.NOT_APPLIED
            raise Unavailable(f"{self._name} is unavailable: {why}", outcome=outcome) from None


async def _run(jobs: list[_Job], deadline: float) -> list[object]:
    return [await jobs[0](deadline)]
