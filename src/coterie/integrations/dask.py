"""`dask://HOST:PORT`: the workers of a Dask scheduler as a `Pool`. TLS is set in Dask's own configuration."""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Any

from ..errors import Outcome, RemoteError, Unavailable
from ..ports.pool import PoolGuarantees
from ..work.processes.remote import answer

__all__ = ["DaskPool"]

_CONNECT_S = 5


class DaskPool:
    """If a worker dies, Dask itself repeats its calls on other workers, by default three times."""

    guarantees: PoolGuarantees = PoolGuarantees(stops_calls=False, isolates_calls=False)

    def __init__(self, url: str, size: int) -> None:
        import distributed

        self._dask: Any = distributed
        self._address = url.removeprefix("dask://")
        self._client: Any = None
        self._connecting = asyncio.Lock()

    async def _connect(self) -> None:
        async with self._connecting:
            if self._client is None or self._client.status != "running":
                await self.close()
                options = {"asynchronous": True, "set_as_default": False, "timeout": _CONNECT_S}
                self._client = self._dask.Client(self._address, **options)
                await self._client

    async def run(self, request: bytes) -> bytes:
        away = f"Dask's scheduler at {self._address} does not answer"
        try:
            if self._client is None or self._client.status != "running":
                await asyncio.create_task(self._connect(), context=Context())  # Its tasks belong to no step.
        except OSError as error:
            raise Unavailable(f"{away}: {error}", outcome=Outcome.NOT_APPLIED) from error
        future = self._client.submit(answer, request, pure=False)  # So equal calls share no result.
        try:
            return bytes(await future)
        except (OSError, self._dask.client.FutureCancelledError) as error:
            raise Unavailable(f"{away}: {error}", outcome=Outcome.UNKNOWN) from error
        except Exception as error:
            raise RemoteError(f"Dask has lost the call: {error!r}", outcome=Outcome.UNKNOWN) from error
        finally:
            future.release()

    async def close(self) -> None:
        if (client := self._client) is not None:
            self._client = None
            await client.close()
