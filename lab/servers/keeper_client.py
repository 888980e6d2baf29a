"""The client of the keeper, the supervisor process that owns a cluster's servers and proxies."""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.errors import Outcome
from coterie.testing.postgres.folder import tail

from .errors import LabError

__all__ = ["KeeperHandle", "tail"]

_END_S = 10.0
_CALL_S = 30.0
_START_KEEPER = """
import runpy, sys
from importlib.util import find_spec, module_from_spec
for package in (
    "coterie", "coterie._core", "coterie._core.ports", "coterie.testing", "coterie.testing.postgres",
    "lab", "lab.servers",
):
    sys.modules[package] = module_from_spec(find_spec(package))
runpy.run_module("lab.servers.keeper", run_name="__main__")
"""
"""A script that starts the keeper without running the packages' `__init__`s, which import all of Coterie."""


def _program(
    argv: Sequence[str], log: Path, env: Mapping[str, str] | None, *, host: str | None, shed_root: bool
) -> dict[str, Any]:
    return {"argv": list(argv), "log": str(log), "env": dict(env or {}), "host": host, "shed_root": shed_root}


class KeeperHandle:
    """Starts a cluster's supervisor process (the keeper) and sends it requests. Not thread-safe."""

    def __init__(self) -> None:
        self._process: asyncio.subprocess.Process | None = None
        self._reading: asyncio.Task[None] | None = None
        self._ids = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[object]] = {}
        self._exited: dict[str, int] = {}
        self._changed = asyncio.Condition()

    @property
    def pid(self) -> int:
        assert self._process is not None  # noqa: S101 - `start` comes first
        return self._process.pid

    async def start(self) -> None:
        """Start the keeper process, and the task that reads its responses."""
        # In a new session, so that Ctrl-C on the terminal reaches the caller only, which then cleans up.
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            _START_KEEPER,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            start_new_session=True,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            limit=1 << 20,
        )
        self._reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        assert self._process is not None  # noqa: S101
        assert self._process.stdout is not None  # noqa: S101
        while line := await self._process.stdout.readline():
            message = json.loads(line)
            if "exited" in message:
                self._exited[message["exited"]] = message["code"]
                async with self._changed:
                    self._changed.notify_all()
                continue
            future = self._waiting.pop(message["id"], None)
            if future is None or future.done():
                continue
            if "error" in message:
                future.set_exception(LabError(message["error"]))
            else:
                future.set_result(message["value"])
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(LabError("the cluster ended meanwhile", outcome=Outcome.UNKNOWN))

    async def call(self, operation: str, *, within_s: float = _CALL_S, **arguments: object) -> Any:
        """Have the keeper carry out `operation`, and return the result.

        Raises:
            LabError: it failed, took longer than `within_s`, or the keeper is gone.
        """
        if self._process is None or self._reading is None or self._reading.done():
            raise LabError("the cluster is not running", hint="use it inside `async with lab.start(...)`")
        assert self._process.stdin is not None  # noqa: S101
        identity = next(self._ids)
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._waiting[identity] = future
        request = {"id": identity, "op": operation, **arguments}
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        try:
            async with asyncio.timeout(within_s):
                return await future
        except TimeoutError:
            raise LabError(
                f"{operation!r} took longer than {within_s:g} s", outcome=Outcome.UNKNOWN
            ) from None
        finally:
            self._waiting.pop(identity, None)

    async def spawn(
        self,
        name: str,
        argv: Sequence[str],
        *,
        log: Path,
        env: Mapping[str, str] | None = None,
        host: str | None = None,
        shed_root: bool = False,
    ) -> int:
        """Start a member and return its process id. Its output is appended to `log`."""
        self._exited.pop(name, None)
        how = _program(argv, log, env, host=host, shed_root=shed_root)
        return int(await self.call("spawn", name=name, **how))

    async def run(
        self,
        argv: Sequence[str],
        *,
        log: Path,
        env: Mapping[str, str] | None = None,
        host: str | None = None,
        shed_root: bool = False,
        within_s: float = 60.0,
    ) -> None:
        """Run a program to its end, its output appended to `log`.

        Raises:
            LabError: it ended with another code than 0, or not in time; the message shows its output.
        """
        how = _program(argv, log, env, host=host, shed_root=shed_root)
        try:
            code = await self.call("run", within_s=within_s + 5.0, timeout_s=within_s, **how)
        except LabError as error:
            raise LabError(f"{Path(argv[0]).name}: {error.message}\n{tail(log)}") from error
        if code != 0:
            raise LabError(f"{Path(argv[0]).name} failed with {code}\n{tail(log)}")

    def exit_code(self, name: str) -> int | None:
        """Return the exit code of a member that ended, negative for a signal, or None."""
        return self._exited.get(name)

    async def wait_exit(self, name: str) -> int:
        """Wait until a member has ended and return its exit code."""
        async with self._changed:
            await self._changed.wait_for(lambda: name in self._exited)
        return self._exited[name]

    async def stop_member(self, name: str, number: signal.Signals, within_s: float) -> None:
        """Stop a member by a signal, and kill it if it does not end in time."""
        await self.call("terminate", name=name, number=int(number))
        try:
            async with asyncio.timeout(within_s):
                await self.wait_exit(name)
        except TimeoutError:
            await self.call("destroy", name=name)

    async def end(self) -> None:
        """Stop the keeper process, which kills all members and removes the cluster's temporary files."""
        if self._process is None or self._reading is None:
            return
        assert self._process.stdin is not None  # noqa: S101
        self._process.stdin.close()
        try:
            async with asyncio.timeout(_END_S):
                await self._process.wait()
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()  # the kernel ends the members
            await self._process.wait()
        await self._reading
