"""A proxy for an engine that is open in a child process, which can be killed and paused."""

import asyncio
import itertools
import os
import pickle
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

from coterie._core.ports import Log, Store
from coterie.errors import Outcome, Unavailable

_RESPONSE_TIMEOUT_S = 8.0
"""The timeout of a call to the child. It exceeds the engine's own, so only a paused child reaches it."""
_START_S = 20.0
_STOP_S = 10.0


class Child:
    """A child process that can be killed and paused."""

    def __init__(self) -> None:
        self._process: asyncio.subprocess.Process | None = None
        self.state: str = "stopped"
        """`starting`, `running`, `paused`, `stopping` or `stopped`."""

    async def kill(self) -> None:
        """Kill the process by SIGKILL, and wait until it is gone."""
        process = self._process
        self._process = None
        self.state = "stopped"
        if process is not None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # What it has started would hold its output open.
            await process.wait()

    def pause(self) -> None:
        """Pause the process by SIGSTOP."""
        if self._process is not None:
            self._process.send_signal(signal.SIGSTOP)
            self.state = "paused"

    def resume(self) -> None:
        """Let the process continue if it is paused."""
        if self._process is not None and self.state == "paused":
            self._process.send_signal(signal.SIGCONT)
            self.state = "running"


class Process(Child):
    """A process with the engine at `url`. It can be started again after it ended.

    It is an `Engine` without watches. `close` does nothing: the process outlives its clients.
    """

    name = "process"

    def __init__(self, url: str) -> None:
        super().__init__()
        self._url = url
        self._reader: asyncio.Task[None] | None = None
        self._numbers = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[object]] = {}

    async def start(self) -> None:
        """Start the process, and wait until its engine is open."""
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *("-m", "lab.verify.systems.worker", str(os.getpid()), self._url),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            start_new_session=True,
        )
        self._process = process
        self.state = "starting"
        self._reader = asyncio.create_task(self._read(process))
        try:
            store = await self._request(process, _START_S, "store", "guarantees")
            log = await self._request(process, _START_S, "log", "guarantees")
        except BaseException:
            await self.kill()
            raise
        self.state = "running"
        self.store: Store = cast("Store", _Port(self, "store", store))
        self.log: Log = cast("Log", _Port(self, "log", log))

    async def stop(self) -> None:
        """End the process in an orderly way, or kill it if that takes too long."""
        if self._process is not None and self._process.stdin is not None:
            self.resume()
            self.state: str = "stopping"
            self._process.stdin.close()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._process.wait(), _STOP_S)
        await self.kill()

    async def kill(self) -> None:
        reader = self._reader
        self._reader = None
        await super().kill()
        if reader is not None:
            await reader

    async def call(
        self,
        port: str,
        method: str,
        *arguments: object,
        within_s: float = _RESPONSE_TIMEOUT_S,
        **options: object,
    ) -> Any:
        """Call a method of the `store` or the `log`, or of the `engine` itself, and return its result.

        Raises what the method raised, and `Unavailable` if the process does not answer.
        """
        process = self._process
        if process is None or self.state not in {"running", "paused"}:
            raise Unavailable(f"the process is {self.state}", outcome=Outcome.NOT_APPLIED)
        return await self._request(process, within_s, port, method, *arguments, **options)

    async def _request(
        self, process: asyncio.subprocess.Process, within_s: float, *call: object, **options: object
    ) -> object:
        if process.stdin is None or process.stdin.is_closing():
            raise Unavailable("the process has ended", outcome=Outcome.NOT_APPLIED)
        number = next(self._numbers)
        waiting = asyncio.get_running_loop().create_future()
        self._waiting[number] = waiting
        try:
            write_message(process.stdin, (number, call, options))
            return await asyncio.wait_for(waiting, within_s)
        except TimeoutError:
            raise Unavailable(f"the process did not answer within {within_s:g} s") from None
        finally:
            self._waiting.pop(number, None)

    async def _read(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None  # noqa: S101 - it was asked for
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                number, result, error = await read_message(process.stdout)
                waiting = self._waiting.get(number)
                if waiting is None or waiting.done():
                    continue
                if error is None:
                    waiting.set_result(result)
                else:
                    waiting.set_exception(error)
        if process.stdin is not None:
            process.stdin.close()
        for waiting in self._waiting.values():
            if not waiting.done():
                waiting.set_exception(Unavailable("the process ended"))

    def statistics(self) -> dict[str, int | float | str]:
        return {"state": self.state}

    async def close(self) -> None:
        return


class _Port:
    """A proxy for the store or the log of a child process. It forwards every method call to the child."""

    def __init__(self, process: Process, name: str, guarantees: object) -> None:
        self._call = partial(process.call, name)
        self.guarantees = guarantees

    def __getattr__(self, method: str) -> Callable[..., Awaitable[object]]:
        return partial(self._call, method)


def write_message(stream: asyncio.StreamWriter, message: object) -> None:
    """Write a message to the other process: a length, and a pickled value."""
    data = pickle.dumps(message)
    stream.write(len(data).to_bytes(4, "big") + data)


async def read_message(stream: asyncio.StreamReader) -> Any:
    """Return the next message of the other process, which is our own child or parent."""
    size = int.from_bytes(await stream.readexactly(4), "big")
    return pickle.loads(await stream.readexactly(size))  # noqa: S301
