"""The keeper: a supervisor process that owns all resources of one cluster, so that nothing is left behind.

It starts and signals members, runs the proxies and makes the namespaces. It ends everything when the process
that started it ends, for whatever reason. If the keeper itself is killed, the kernel ends the members.

It reads one JSON object a line, `{"id", "op", ...arguments}`, and answers `{"id", "value"}` or
`{"id", "error"}`. When a member ends, it sends `{"exited": member, "code"}`. See `keeper_client.py`.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from coterie.testing.postgres.linux import die_with_parent, drop_root

from . import linux, process_tree
from .namespaces import Namespaces, find_obstacle
from .network import Conditions
from .proxy import Link, Proxy


class Keeper:
    """The processes, proxies and namespaces of one cluster."""

    def __init__(self, report: Callable[[dict[str, object]], None]) -> None:
        self._report = report
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._exits: dict[int, asyncio.Future[int]] = {}
        self._namespaces: Namespaces | None = None
        self._links: dict[tuple[str, str], Link] = {}
        self._proxies: list[Proxy] = []
        self._to_remove: list[Path] = []
        self._operations: dict[str, Callable[..., Awaitable[object]]] = {
            name.removeprefix("op_"): getattr(self, name) for name in dir(self) if name.startswith("op_")
        }

    async def handle(self, request: dict[str, Any]) -> None:
        """Carry out one request and report its result."""
        identity = request.pop("id")
        operation = request.pop("op")
        try:
            value = await self._operations[operation](**request)
        except (OSError, ValueError, LookupError, subprocess.SubprocessError) as error:
            self._report({"id": identity, "error": str(error) or type(error).__name__})
        else:
            self._report({"id": identity, "value": value})

    # Processes

    def _start(
        self, argv: list[str], *, log: str, env: dict[str, str], host: str | None, shed_root: bool
    ) -> subprocess.Popen[bytes]:
        namespace = self._namespaces.of(host) if self._namespaces is not None else None
        parent = os.getpid()

        def before() -> None:
            if namespace is not None:
                linux.enter(namespace)
            if shed_root and os.geteuid() == 0:
                drop_root()
            die_with_parent(parent)

        with Path(log).open("ab") as output:
            process = subprocess.Popen(  # noqa: S603 - the caller's commands
                argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env={**os.environ, **env},
                start_new_session=True,
                preexec_fn=before,  # noqa: PLW1509 - this process has one thread
            )
        self._exits[process.pid] = asyncio.get_running_loop().create_future()
        return process

    def reap(self) -> None:
        """Collect the exit codes of all processes that ended, orphans included."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            future = self._exits.pop(pid, None)
            if future is not None:
                future.set_result(os.waitstatus_to_exitcode(status))

    async def op_spawn(self, name: str, **options: Any) -> int:
        """Start a member and return its process id."""
        if name in self._processes:
            raise ValueError(f"{name} runs already")
        process = self._start(**options)
        self._processes[name] = process
        self._exits[process.pid].add_done_callback(partial(self._exited, name, process))
        return process.pid

    def _exited(self, name: str, process: subprocess.Popen[bytes], exit_: asyncio.Future[int]) -> None:
        process.returncode = exit_.result()
        del self._processes[name]
        self._report({"exited": name, "code": process.returncode})

    async def op_pause(self, name: str) -> None:
        """Pause a member and its descendants, and wait until each is paused."""
        pid = self._processes[name].pid
        process_tree.send(pid, signal.SIGSTOP)
        while not process_tree.all_stopped(pid):  # noqa: ASYNC110 - the kernel does not notify
            await asyncio.sleep(0.001)

    async def op_resume(self, name: str) -> None:
        """Let a member and its descendants continue."""
        process_tree.send(self._processes[name].pid, signal.SIGCONT)

    async def op_terminate(self, name: str, number: int) -> None:
        """Send the member itself, without its descendants, a signal to stop in an orderly way."""
        os.kill(self._processes[name].pid, number)

    async def op_destroy(self, name: str) -> None:
        """Kill a member and its descendants, and wait until they are gone."""
        process = self._processes.get(name)
        if process is not None:
            exit_ = self._exits[process.pid]
            process_tree.destroy(process.pid)
            await exit_

    async def op_run(self, timeout_s: float, **options: Any) -> int:
        """Run a program to its end and return its exit code."""
        process = self._start(**options)
        exit_ = self._exits[process.pid]
        try:
            async with asyncio.timeout(timeout_s):
                process.returncode = await asyncio.shield(exit_)
        except TimeoutError:
            process_tree.destroy(process.pid)
            process.returncode = await exit_
            raise
        return process.returncode

    # The network

    async def op_namespaces(self, hosts: list[str]) -> dict[str, str]:
        """Make a namespace for each host and return their addresses."""
        reason = find_obstacle()
        if reason is not None:
            raise ValueError(f"network namespaces cannot be had: {reason}")
        self._namespaces = Namespaces(hosts)
        return {host: self._namespaces.address(host) for host in hosts}

    async def op_namespace_file(self, host: str) -> str:
        """Return the file by which another process can enter the namespace of `host`."""
        if self._namespaces is None:
            raise ValueError("this cluster's network has no namespaces")
        return f"/proc/{os.getpid()}/fd/{self._namespaces.of(host)}"

    async def op_proxy(
        self,
        *,
        target: str,
        port: int,
        host: str,
        source: str | None,
        via: str | None,
        listen: int,
        patient: bool,
    ) -> None:
        """Start a proxy to `target:port` of `host`, at the port `listen` of the loopback interface.

        All connections come from `source`; with None the keeper asks the kernel which member made each. The
        proxy connects to the target from the namespace of `via`.
        """
        namespace = self._namespaces.of(via) if self._namespaces is not None else None
        caller = self._caller if source is None else lambda _: source
        proxy = Proxy((target, port), host, caller, self._link, namespace, patient=patient)
        await proxy.start(listen)
        self._proxies.append(proxy)

    def _caller(self, address: tuple[str, int]) -> str | None:
        return process_tree.owner_of(
            address, {name: process.pid for name, process in self._processes.items()}
        )

    def _link(self, source: str, target: str) -> Link:
        return self._links.setdefault((source, target), Link())

    async def op_links(self, conditions: list[dict[str, Any]]) -> None:
        """Set the conditions of all links: `source`, `target`, `cut`, `latency_s`, `jitter_s`, `loss`."""
        given = {(link.pop("source"), link.pop("target")): link for link in conditions}
        if self._namespaces is not None:
            self._namespaces.apply(
                [ends for ends, link in given.items() if link["cut"]],
                {ends: link["loss"] for ends, link in given.items() if link["loss"]},
            )
            # The kernel drops packets already, so the proxies must not hold them back as well.
            given = {ends: {**link, "cut": False, "loss": 0.0} for ends, link in given.items()}
        for ends in given.keys() | self._links.keys():
            self._link(*ends).set(Conditions(**given.get(ends, {})))

    async def op_reset(self, a: str | None, b: str | None) -> int:
        """Reset the connections between two hosts, or all that pass a proxy; return how many."""
        return sum(proxy.reset(a, b) for proxy in self._proxies)

    async def op_remove_at_end(self, path: str) -> None:
        """Remove a folder when the cluster ends."""
        self._to_remove.append(Path(path))

    async def end(self) -> None:
        """End all members at once, close the proxies, remove the temporary folders."""
        exits = list(self._exits.values())
        for pid in tuple(self._exits):
            process_tree.destroy(pid)
        for proxy in self._proxies:
            await proxy.close()
        if exits:
            await asyncio.wait(exits, timeout=5.0)
        process_tree.destroy_children(os.getpid())
        for path in self._to_remove:
            shutil.rmtree(path, ignore_errors=True)


async def _serve() -> None:
    loop = asyncio.get_running_loop()
    # Members must inherit neither pipe: they would keep it open after the keeper has ended.
    requests = os.dup(0)
    replies = os.dup(1)
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    os.dup2(null, 1)
    os.close(null)

    def report(message: dict[str, object]) -> None:
        with suppress(BrokenPipeError):
            os.write(replies, json.dumps(message).encode() + b"\n")

    keeper = Keeper(report)
    stopping = asyncio.Event()
    loop.add_signal_handler(signal.SIGCHLD, keeper.reap)
    loop.add_signal_handler(signal.SIGTERM, stopping.set)
    loop.add_signal_handler(signal.SIGINT, stopping.set)
    reader = asyncio.StreamReader(limit=1 << 20)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(requests, "rb", 0))
    watched = _watch_parent(loop, stopping)
    tasks: set[asyncio.Task[None]] = set()

    async def read() -> None:
        while line := await reader.readline():
            task = asyncio.create_task(keeper.handle(json.loads(line)))
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        stopping.set()

    reading = asyncio.create_task(read())
    await stopping.wait()
    reading.cancel()
    for task in tuple(tasks):
        task.cancel()
    await keeper.end()
    if watched is not None:
        loop.remove_reader(watched)
        os.close(watched)


def _watch_parent(loop: asyncio.AbstractEventLoop, stopping: asyncio.Event) -> int | None:
    """Notice the end of the parent process, even if a fork of it keeps the pipe open."""
    if not hasattr(os, "pidfd_open"):
        return None
    parent = os.getppid()
    try:
        descriptor = os.pidfd_open(parent)
    except OSError:  # an old kernel; or it is gone, and then the pipe is closed
        return None
    loop.add_reader(descriptor, stopping.set)
    return descriptor


def main() -> None:
    """Serve requests until standard input closes or the parent process ends, then destroy the cluster."""
    with suppress(OSError, AttributeError):
        linux.reap_orphans()
    # Not uvloop: it handles SIGCHLD itself, and this process needs it to notice orphans.
    asyncio.run(_serve())


if __name__ == "__main__":
    main()
