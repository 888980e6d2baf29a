"""Both ends of a call on a `Pool` of another system. The program has to be installed there as well."""

from __future__ import annotations

import importlib
import logging
import traceback
from collections.abc import Iterable, Mapping
from contextvars import Context
from pkgutil import resolve_name

import msgspec

from ...errors import InvalidConfiguration, Outcome, RemoteError, TooLarge
from ...kernel.synchronous import Presence
from ...ports import mask_url
from ...ports.bindings import Bindings
from ...ports.context import CURRENT, Call
from ...ports.pool import Pool
from .jobs import JOBS, Job, Reply, Request
from .pool import Workers
from .template import reply_to

__all__ = ["RemoteWorkers", "answer"]

_log = logging.getLogger("coterie.workflows")

_POOLS = {"dask": "dask:DaskPool", "ray": "ray:RayPool", "lambda": "aws:LambdaPool"}
_encode = msgspec.msgpack.Encoder().encode
_read_request = msgspec.msgpack.Decoder(tuple[list[str], Request]).decode
_read_reply = msgspec.msgpack.Decoder(Reply).decode


class RemoteWorkers(Workers):
    """Runs up to `size` calls at a time on the pool at `url`."""

    def __init__(self, url: str, size: int, modules: Mapping[str, str]) -> None:
        super().__init__(size, modules)
        self._name = scheme = url.partition(":")[0]
        if scheme not in _POOLS:
            hint = "there are dask://HOST:PORT, ray://HOST:PORT and lambda://FUNCTION"
            raise InvalidConfiguration(f"{mask_url(url)!r} is not the URL of a pool", hint=hint)
        if "__main__" in modules:
            raise InvalidConfiguration(
                f"{scheme} cannot import a task from the script that is running",
                hint="declare it in a module, and install that on the pool",
            )
        try:
            self._pool: Pool = resolve_name(f"coterie.integrations.{_POOLS[scheme]}")(url, size)
        except ModuleNotFoundError as error:
            hint = f"install it with: pip install 'coterie[{scheme}]'"
            raise InvalidConfiguration(f"{scheme}:// needs the module {error.name!r}", hint=hint) from error

    def warn_of_limits(self, jobs: Iterable[Job]) -> None:
        """Log what a node's own workers would do for these jobs, and the pool does not."""
        can = self._pool.guarantees
        limits = {
            "a call goes on after a timeout or a cancellation, even beside its retry": not can.stops_calls,
            "a call that crashes its process may fail others": not can.isolates_calls,
            "memory_mb has no effect": any(job.memory_mb for job in jobs),
            "a call may outlive its node": True,
        }
        _log.warning("on %s, %s", self._name, "; ".join(text for text, holds in limits.items() if holds))

    async def _call(self, job: Job, request: Request) -> Reply:
        encoded, most = _encode((list(self._modules), request)), self._pool.guarantees.max_bytes
        if len(encoded) > most:
            raise TooLarge(f"the arguments of {job.declared.name} exceed the {most:,} bytes of {self._name}")
        return _read_reply(await self._pool.run(encoded))

    async def close(self) -> None:
        await super().close()
        await self._pool.close()


def answer(request: bytes) -> bytes:
    """Make a call in a process of the pool, and return how it has ended."""
    return _encode(Context().run(_reply, *_read_request(request)))


def _reply(modules: list[str], request: Request) -> Reply:
    try:
        for name in modules:
            importlib.import_module(name)
        job = JOBS[request.job]
    except Exception as error:  # noqa: BLE001 - the node reports it
        why = "its version of the program lacks it" if error.args == (request.job,) else repr(error)
        # As a `RemoteError` it is retried: the pool may be in the middle of a deployment.
        message, hint = f"the pool cannot run {request.job}: {why}", "install the same program there"
        failure = RemoteError.code, message, hint, Outcome.NOT_APPLIED, traceback.format_exc()
        return Reply(_encode(type(error).__name__), failure)
    CURRENT.set(Call("worker", Bindings({Presence: job.declared.presence}), work=request.step_key))
    return reply_to(job, request, limits_memory=False)
