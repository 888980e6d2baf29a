"""The part of `coterie up --chaos` that injects faults: signals for nodes, the lab's proxies for links."""

from __future__ import annotations

import asyncio
import dataclasses
import signal
import socket
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from itertools import permutations
from urllib.parse import urlsplit

import msgspec

from ..errors import InvalidArgument, InvalidConfiguration
from ..gateway.admin.chaos import Fault, FaultRequest, address_file
from ..kernel.settings.addresses import is_loopback
from ..node import NodeConfig
from ..ports.background import wait_at_most
from ..testing.lab.network import CLIENT, Conditions, reserve_port
from ..testing.lab.process_tree import owner_of
from ..testing.lab.proxy import Link, Proxy
from .supervisor import Child, Restarts

__all__ = ["FaultInjector"]

_KEPT = 50
_REPLY_S = 0.25
"""A node that asks to be killed or paused gets this long to answer the browser."""
_WAKER = ("/bin/sh", "-c", 'read line; kill -CONT "$@"', "coterie-waker")
"""Wakes processes up when its input ends, so a pause ends even if the supervisor is killed."""


class FaultInjector:
    """Answers `admin.chaos`. Start the nodes with its `configs`, which route their traffic through it."""

    def __init__(self, app: str, configs: Sequence[NodeConfig]) -> None:
        _require_local(configs[0])
        self._file = address_file(app, configs[0])
        self._reserved: list[socket.socket] = []
        # A node gets fixed ports, so that its proxy and a browser find it again after a restart.
        self.configs: list[NodeConfig] = [
            dataclasses.replace(
                each,
                listen=self._address(),
                advertise=self._address(),
                http=self._address() if each.http.endswith(":0") else each.http,
            )
            for each in configs
        ]
        self._children: dict[str, Child] = {}
        self._links: defaultdict[tuple[str, str], Link] = defaultdict(Link)
        self._faults: list[Fault] = []
        self._running: dict[asyncio.Task[None], tuple[Fault, asyncio.Event]] = {}

    def _address(self) -> str:
        return f"127.0.0.1:{reserve_port(self._reserved)}"

    @asynccontextmanager
    async def serving(self, children: Sequence[Child]) -> AsyncIterator[None]:
        """Run the proxies and take requests within the `async with`."""
        self._children = {child.name: child for child in children}
        async with AsyncExitStack() as stack:
            for reservation in self._reserved:
                stack.enter_context(reservation)
            for each in self.configs:
                own, public = (int(address.rpartition(":")[2]) for address in (each.listen, each.advertise))
                proxy = Proxy(
                    ("127.0.0.1", own), each.name, self._caller, lambda *ends: self._links[ends], None
                )
                await proxy.start(public)
                stack.push_async_callback(proxy.close)
            stack.push_async_callback(self._heal, list(self._children))
            path = stack.enter_context(tempfile.TemporaryDirectory(prefix="coterie-")) + "/chaos"  # Mode 700.
            stack.callback((await asyncio.start_unix_server(self._answer, path)).close)
            self._file.parent.mkdir(parents=True, exist_ok=True)
            self._file.unlink(missing_ok=True)
            self._file.symlink_to(path)
            stack.callback(self._file.unlink, missing_ok=True)
            yield

    def stop(self) -> None:
        """Begin to end all faults, so that the nodes can drain."""
        for _, healed in self._running.values():
            healed.set()

    def _caller(self, address: tuple[str, int]) -> str:
        return (
            owner_of(address, {name: child.pid for name, child in self._children.items() if child.running})
            or CLIENT
        )

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answer: list[Fault] | str
        with closing(writer), suppress(OSError, ValueError):
            line = await asyncio.wait_for(reader.readline(), 10)
            try:
                answer = await self._apply(msgspec.json.decode(line, type=FaultRequest))
            except (InvalidArgument, msgspec.DecodeError) as error:
                answer = str(error)
            writer.write(msgspec.json.encode(answer))

    async def _apply(self, request: FaultRequest) -> list[Fault]:
        if request.kind == "list":
            return self._faults
        if request.kind == "heal":
            return await self._heal(self._named(request.side) if request.side else list(self._children))
        nodes, others, now = self._named(request.side), [], time.time()
        active = [each for each in self._faults if each.active]
        if len(active) >= _KEPT:
            raise InvalidArgument(f"{_KEPT} faults are active, which is the limit")
        if request.kind in {"partition", "slow"}:
            if sys.platform != "linux":
                raise InvalidArgument("faults of links need Linux, which can tell who made a connection")
            others = sorted(set(self._named(request.other) if request.other else self._children) - set(nodes))
            if not others:
                raise InvalidArgument("the other side has no node")
        elif down := [name for name in nodes if not self._children[name].running]:
            raise InvalidArgument(f"{down[0]} is not running")
        else:
            await self._heal(nodes, "pause")
        fault, healed = (
            Fault(request.kind, nodes, others, now, now + request.for_s, request.delay_s),
            asyncio.Event(),
        )
        self._faults = [fault, *(each for at, each in enumerate(self._faults) if each.active or at < _KEPT)]
        self._set_links()
        task = asyncio.create_task(self._run(fault, healed))
        self._running[task] = fault, healed
        task.add_done_callback(self._running.pop)
        return [fault]

    def _named(self, side: str) -> list[str]:
        known = {each.name: {each.name, f"zone:{each.zone}"} - {"zone:"} for each in self.configs}
        words, valid = set(side.split(",")), set[str]().union(*known.values())
        if not words <= valid:
            raise InvalidArgument(
                f"there is no node or zone {min(words - valid)!r}; there are: {', '.join(sorted(valid))}"
            )
        return [name for name, names in known.items() if names & words]

    async def _run(self, fault: Fault, healed: asyncio.Event) -> None:
        """Inject a fault, and end it when its time is up or it is `healed`."""
        children = [self._children[name] for name in fault.nodes]
        async with AsyncExitStack() as stack:
            stack.callback(self._end, fault)
            await asyncio.sleep(_REPLY_S)
            if fault.kind == "kill":
                for child in children:
                    child.restarts = Restarts()  # This death is not the node's fault.
                    child.send(signal.SIGKILL)
            elif fault.kind == "pause":
                pids, pipe = (str(child.pid) for child in children), asyncio.subprocess.PIPE
                waker = await asyncio.create_subprocess_exec(
                    *_WAKER, *pids, stdin=pipe, stderr=pipe, start_new_session=True
                )
                stack.push_async_callback(waker.communicate, b"\n")
                for child in children:
                    child.send(signal.SIGSTOP)
            await wait_at_most(healed, fault.until - fault.began)

    def _end(self, fault: Fault) -> None:
        fault.active, fault.until = False, time.time()
        self._set_links()

    async def _heal(self, nodes: list[str], kind: str = "") -> list[Fault]:
        """End the faults that touch one of `nodes`, and return them."""
        ending = {}
        for task, (fault, healed) in self._running.items():
            if kind in {"", fault.kind} and set(nodes) & {*fault.nodes, *fault.others}:
                healed.set()
                ending[task] = fault
        await asyncio.gather(*ending)
        return list(ending.values())

    def _set_links(self) -> None:
        active = [each for each in self._faults if each.active]
        for ends in permutations(self._children, 2):
            on = [each for each in active if set(ends) & set(each.nodes) and set(ends) & set(each.others)]
            cut = any(each.kind == "partition" for each in on)
            self._links[ends].set(Conditions(cut=cut, latency_s=sum(each.delay_s for each in on)))


def _require_local(config: NodeConfig) -> None:
    """Raise `InvalidConfiguration` if anything suggests that these nodes are part of a real cluster."""
    found = [name for name in ("advertise", "cluster_key", "certificates") if getattr(config, name)]
    addresses = [("listen", config.listen), ("http", config.http), ("grpc", config.grpc)]
    for name, url in (("engine", config.engine), ("store", config.store), ("events", config.events)):
        hosts = urlsplit(url).netloc.rpartition("@")[2].split(",")
        addresses += [
            (name, host if ":" in host.rpartition("]")[2] else f"{host}:0") for host in hosts if host
        ]
    found += [name for name, address in addresses if address != "off" and not is_loopback(address)]
    if found:
        raise InvalidConfiguration(
            f"--chaos is for development on one machine, and does not go with this setting of {found[0]}",
            hint="keep nodes and engines on 127.0.0.1, without advertise, cluster_key or certificates",
        )
