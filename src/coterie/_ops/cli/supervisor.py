"""Supervises node processes from their parent: starts them, watches them, and restarts them if they die."""

import asyncio
import json
import os
import signal
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

from coterie._core.concurrency.background import backoff_s, cancel_and_wait, wait_at_most
from coterie._core.kernel.settings.config import DEFAULT_DRAIN_S

_MAX_LINE = 64 * 1024
_LAST_LINES_S = 1.0
"""How long to keep reading a dead node's output if one of its subprocesses holds the pipe open."""
_EXIT_INVALID_CONFIGURATION = 2
"""The exit code of a node whose configuration or application is invalid."""


class Restarts:
    """Decides whether and when a node that died is restarted. Pure: the caller passes in the time.

    The backoff doubles with each death, so that a node that cannot run does not keep the machine busy. A node
    is given up once it has died `limit` times within `within_s`. It is given up immediately if it reports an
    invalid configuration before it was ever ready, because a restart would not fix that.
    """

    def __init__(
        self, *, limit: int = 5, within_s: float = 60.0, first_s: float = 0.2, longest_s: float = 5.0
    ) -> None:
        self._limit = limit
        self._within_s = within_s
        self._first_s = first_s
        self._longest_s = longest_s
        self._deaths: deque[float] = deque(maxlen=limit)

    def died(self, now: float, *, code: int, was_ready: bool) -> float | None:
        """Record a death. Return the seconds to wait before a restart, or None to give up on the node."""
        if code == _EXIT_INVALID_CONFIGURATION and not was_ready:
            return None
        self._deaths.append(now)
        recent = sum(now - at <= self._within_s for at in self._deaths)
        if recent >= self._limit:
            return None
        return backoff_s(recent - 1, first_s=self._first_s, longest_s=self._longest_s)


@dataclass(kw_only=True)
class NodeProcess:
    """The state of one node process, as seen by its parent."""

    name: str
    arguments: Sequence[str]
    environment: Mapping[str, str]
    restarts: Restarts = field(default_factory=Restarts)
    state: str = "starting"
    pid: int = 0
    url: str = ""
    starts: int = 0
    was_ready: bool = False
    problem: str = ""
    """Why the process died: its own error message, or else its exit code or signal."""
    process: asyncio.subprocess.Process | None = None

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.returncode is None

    def send(self, number: int) -> None:
        """Send the signal `number` to the process, if it is running."""
        if self.running and self.process is not None:
            with suppress(ProcessLookupError):  # The process may have just exited.
                self.process.send_signal(number)


_HURRY = 2
"""The second stop request tells the nodes to cut their drain short."""

Show = Callable[..., None]
"""A callback `show(child, event, **facts)` that reports an event of a node."""
Note = Callable[[NodeProcess, str], None]
"""A callback `note(child, text)` that reports a line which the application printed."""


class ProcessSupervisor:
    """Keeps the node processes in `children` running until `stop` is called.

    A node that has not exited after `drain_s` plus `grace_s` is killed, because it may be suspended or have a
    blocked event loop, and would then never exit. Without `drain_s`, only a reload has such a limit. With
    `reloads`, the supervisor keeps running even after giving up on all nodes, because the next `reload` may
    fix them.
    """

    def __init__(
        self,
        children: Sequence[NodeProcess],
        *,
        restart: bool,
        show: Show,
        note: Note,
        drain_s: float | None = None,
        grace_s: float = 20.0,
        reloads: bool = False,
    ) -> None:
        self._children = children
        self._drain_s = drain_s
        self._grace_s = grace_s
        self._stop_requests = 0
        self._restart = restart
        self._show = self._stop_on_closed_output(show)
        self._note = self._stop_on_closed_output(note)
        self._reloads = reloads
        self._stopping = asyncio.Event()
        """Set while the nodes are shutting down: permanently after `stop`, or temporarily for `reload`."""
        self._overdue: asyncio.TimerHandle | None = None

    def reload(self) -> None:
        """Tell every node to drain, and restart them all once the last node has exited."""
        if not self._stopping.is_set():
            self._overdue = self._drain(DEFAULT_DRAIN_S if self._drain_s is None else self._drain_s)

    def stop(self) -> None:
        """Tell every node to drain. A second call cuts the drain short, and a third kills the nodes."""
        self._stop_requests += 1
        if self._stop_requests > _HURRY:
            self._kill()
        else:
            self._drain(self._drain_s if self._stop_requests < _HURRY else 0.0)

    def _drain(self, drain_s: float | None) -> asyncio.TimerHandle | None:
        self._stopping.set()
        for child in self._children:
            child.send(signal.SIGTERM)
        if drain_s is None:
            return None
        return asyncio.get_running_loop().call_later(drain_s + self._grace_s, self._kill)

    def _kill(self) -> None:
        for child in self._children:
            child.send(signal.SIGKILL)

    async def run(self) -> list[NodeProcess]:
        """Run until all nodes have exited, and return the nodes that were given up."""
        await self._keep_all_running()
        while self._reloads:
            await self._stopping.wait()
            if self._stop_requests or self._overdue is None:
                break
            self._overdue.cancel()
            self._stopping.clear()
            for child in self._children:
                child.restarts = Restarts()
                child.was_ready = False
            await self._keep_all_running()
        return [child for child in self._children if child.state == "given up"]

    async def _keep_all_running(self) -> None:
        tasks = [asyncio.create_task(self._keep_running(child)) for child in self._children]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel_and_wait(tasks)
            self._kill()

    def _stop_on_closed_output(self, tell: Callable[..., None]) -> Callable[..., None]:
        def guarded(*arguments: object, **facts: object) -> None:
            try:
                tell(*arguments, **facts)
            except OSError:
                # The output has no reader, as after `up | head`. Stop, like any command in a pipeline.
                if not self._stop_requests:
                    self.stop()

        return guarded

    async def _keep_running(self, child: NodeProcess) -> None:
        loop = asyncio.get_running_loop()
        while not self._stopping.is_set():
            code = await self._run_once(child)
            if self._stopping.is_set():
                child.state = "stopped"
                killed = {"reason": _reason(code)} if code == -signal.SIGKILL else {}
                self._show(child, "stopped", code=code, **killed)
                return
            child.state = "dead"
            child.problem = child.problem or _reason(code)
            self._show(child, "died", code=code, reason=child.problem)
            wait_s = child.restarts.died(loop.time(), code=code, was_ready=child.was_ready)
            if wait_s is None or not self._restart:
                child.state = "given up"
                self._show(child, "given up", reason=child.problem)
                return
            await wait_at_most(self._stopping, wait_s)
        child.state = "stopped"

    async def _run_once(self, child: NodeProcess) -> int:
        child.state = "starting"
        child.url = ""
        child.problem = ""
        child.starts += 1
        with ExitStack() as read_ends:
            with ExitStack() as write_ends:
                output, stdout = await _pipe(read_ends, write_ends)
                errors, stderr = await _pipe(read_ends, write_ends)
                # A separate session makes Ctrl-C in the terminal reach only the parent, which drains the
                # nodes. With a pipe as stdin, the node sees EOF and stops however the parent dies.
                child.process = process = await asyncio.create_subprocess_exec(
                    *child.arguments,
                    stdin=asyncio.subprocess.PIPE,
                    stdout=stdout,
                    stderr=stderr,
                    env=_environment_of(child),
                    start_new_session=True,
                )
            child.pid = process.pid
            self._show(child, "starting")
            if self._stopping.is_set():  # A stop was requested while the process was being created.
                child.send(signal.SIGTERM)
            async with asyncio.TaskGroup() as group:
                listeners = [group.create_task(self._listen(child, each)) for each in (output, errors)]
                code = await process.wait()
                await asyncio.wait(listeners, timeout=_LAST_LINES_S)
                read_ends.close()
        return code

    async def _listen(self, child: NodeProcess, stream: asyncio.StreamReader) -> None:
        async for line in _lines(stream):
            event = _event(child, line)
            if event is None:
                self._note(child, line.decode(errors="replace"))
            elif "error" in event:
                error = event["error"]
                child.problem = error.get("message", "")
                self._show(child, "error", **error)
            elif event["event"] != "stopped":  # "stopped" is shown once the process has exited.
                child.state = event["event"]
                child.url = event.get("http", child.url)
                child.was_ready = child.was_ready or child.state == "ready"
                facts = {
                    key: event[key]
                    for key in ("id", "http", "addresses", "wire", "console", "login")
                    if key in event
                }
                self._show(child, child.state, **facts)


async def _pipe(read_ends: ExitStack, write_ends: ExitStack) -> tuple[asyncio.StreamReader, int]:
    """Create a pipe and return its read and write ends. The two exit stacks close them.

    With asyncio's own pipes, a process does not count as finished while one of its subprocesses holds the
    pipes open.
    """
    stream = asyncio.StreamReader()
    read_end, write_end = os.pipe()
    write_ends.callback(os.close, write_end)
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(stream), os.fdopen(read_end, "rb", buffering=0)
    )
    read_ends.callback(transport.close)
    return stream, write_end


async def _lines(stream: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Iterate over the lines of `stream`. A line that is too long is yielded in pieces."""
    rest = b""
    while chunk := await stream.read(_MAX_LINE):
        *lines, rest = (rest + chunk).split(b"\n")
        for line in lines:
            yield line.rstrip(b"\r")
        if len(rest) >= _MAX_LINE:
            yield rest
            rest = b""
    if rest:
        yield rest


def _event(child: NodeProcess, line: bytes) -> dict[str, Any] | None:
    """Parse a line as an event from `coterie run --json`. Return None if the application printed it.

    Applications print JSON too, and many loggers put their message under the key `event`.
    """
    try:
        event = json.loads(line)
    except ValueError:
        return None
    if not isinstance(event, dict):
        return None
    ours = isinstance(event.get("event"), str) and (event.get("node"), event.get("pid")) == (
        child.name,
        child.pid,
    )
    failed = event.keys() == {"error"} and isinstance(event["error"], dict) and "outcome" in event["error"]
    return event if ours or failed else None


def _reason(code: int) -> str:
    if code >= 0:
        return f"it ended with exit code {code}"
    try:
        return f"it was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"it was killed by signal {-code}"


def node_arguments(target: str, name: str, http: str, listen: str, *flags: str) -> Sequence[str]:
    """Return the command line that starts one node."""
    options = ("--name", name, "--http", http, "--listen", listen, "--json", "--until-eof", *flags)
    return (sys.executable, "-m", "coterie", "run", *options, "--", target)


def _environment_of(child: NodeProcess) -> dict[str, str]:
    """Return a child's environment. A variable that it gets replaces the same one with `_FILE` as well."""
    replaced = {f"{name}_FILE" for name in child.environment}
    inherited = {name: value for name, value in os.environ.items() if name not in replaced}
    return {**inherited, **child.environment}
