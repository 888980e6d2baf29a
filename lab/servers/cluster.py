"""A cluster of one engine on this machine: start it, inject faults, ask who leads, and end it."""

import asyncio
import itertools
import shutil
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from coterie.testing.postgres.folder import make_folder_for_sockets

from .admin import NotYet
from .binaries import Binary
from .driver import Driver, Member, Options, Site
from .errors import LabError
from .keeper_client import KeeperHandle, tail
from .network import CLIENT, Address, Conditions, Network, NetworkKind
from .tls import Certificates, make_certificates

# A poll is not free (with PostgreSQL it starts a process), so the pauses between polls grow.
_FIRST_POLL_S = 0.02
_LONGEST_POLL_S = 0.25
_POLL_GROWTH = 1.4
_STOP_S = 10.0
_SIZES = (1, 3)


class Cluster:
    """A running cluster, as an asynchronous context manager; made by `lab.servers.start`.

    Members are numbered from 0. Each method returns when it has taken effect. If it has not within
    `timeout_s`, it raises `LabError` with the end of the member's log. After the body everything is removed:
    processes, proxies, namespaces, and the data unless a folder was given.
    """

    def __init__(
        self,
        driver: type[Driver],
        *,
        members: int,
        network: NetworkKind,
        options: Options,
        folder: Path | None,
        timeout_s: float | None,
    ) -> None:
        if members not in _SIZES:
            raise LabError(f"members is 1 or 3, not {members}")
        if driver.emulates and members != 1:
            raise LabError(f"the emulator of {driver.name} has one member, not {members}")
        self._driver_class = driver
        self._kind: NetworkKind = network
        self._options = options
        self._given_folder = folder
        self._temporary: Path | None = None
        self._timeout_s = driver.timeout_s if timeout_s is None else timeout_s
        self._names = [f"{driver.name}-{index}" for index in range(members)]
        self._keeper = KeeperHandle()
        self._network = Network(
            network, self._keeper, self._names, fixed_ports=driver.fixed_ports, usual_ports=driver.usual_ports
        )
        self._members: list[Member] = []
        self._driver: Driver | None = None
        self._certificates: Certificates | None = None

    async def __aenter__(self) -> Self:
        try:
            await self._start()
        except BaseException:
            await self._end()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._end()

    async def _end(self) -> None:
        # Shielded, so that a cancelled test leaves no servers behind.
        await asyncio.shield(self._keeper.end())
        self._network.close()
        if self._temporary is not None:  # the keeper has removed it, unless it was killed
            shutil.rmtree(self._temporary, ignore_errors=True)
        for member in self._members:
            member.mark_stopped()

    async def _start(self) -> None:
        await self._keeper.start()
        if self._given_folder is None:
            folder = make_folder_for_sockets(f"coterie-lab-{self._driver_class.name}-")
            self._temporary = folder
            await self._keeper.call("remove_at_end", path=str(folder))
        else:
            folder = self._given_folder.absolute()
            if folder.exists() and any(folder.iterdir()):
                raise LabError(f"{folder} is not empty", hint="give a new or empty folder")
            folder.mkdir(parents=True, exist_ok=True)
        await self._network.setup()
        for index, name in enumerate(self._names):
            member_folder = folder / name
            member_folder.mkdir()
            (member_folder / "data").mkdir(mode=0o700)
            address = await self._network.client(name, "client")
            self._members.append(
                Member(
                    index=index,
                    name=name,
                    data=member_folder / "data",
                    log=member_folder / "log",
                    address=address,
                )
            )
        if self._options.tls:
            hosts = [self._network.listening(name, "client").host for name in self._names]
            self._certificates = await make_certificates(folder / "tls", sorted({*hosts, "127.0.0.1"}))
        site = Site(
            members=self._members,
            network=self._network,
            keeper=self._keeper,
            options=self._options,
            certificates=self._certificates,
            folder=folder,
        )
        driver = self._driver_class(site)
        self._driver = driver
        for member in self._members:
            await driver.prepare(member)
        for member in self._members:  # at once, since most need each other to become ready
            await self._launch(member)
        await self._wait_ready(self._members)
        await driver.finish()
        await self._poll(driver.check_finished, "the set-up to reach all members", self._members)

    @property
    def driver(self) -> Driver:
        """The engine's driver, which configures and queries the servers."""
        if self._driver is None:
            raise LabError("the cluster is not running", hint="use it inside `async with lab.start(...)`")
        return self._driver

    @property
    def binary(self) -> Binary:
        """The program that the members run: its path, origin and version."""
        return self.driver.binary

    @property
    def members(self) -> Sequence[Member]:
        """The members, by index."""
        return tuple(self._members)

    @property
    def url(self) -> str:
        """The URL of the whole cluster, with all members' addresses and the credentials."""
        return self.driver.url(self._members)

    @property
    def engine_url(self) -> str:
        """The URL to pass to Coterie: `url`, plus any parameters that only Coterie's engine understands."""
        return self.driver.engine_url(self._members)

    @property
    def urls(self) -> list[str]:
        """One URL for each member."""
        return [self.driver.url([member]) for member in self._members]

    @property
    def addresses(self) -> list[Address]:
        """Where clients reach each member."""
        return [member.address for member in self._members]

    @property
    def certificates(self) -> Certificates | None:
        """The files that a client needs for TLS; None without TLS."""
        return self._certificates

    @property
    def folder(self) -> Path:
        """Where data, logs and certificates are."""
        return self.driver.site.folder

    @property
    def keeper_pid(self) -> int:
        """The process id of the cluster's supervisor process, from which all members descend."""
        return self._keeper.pid

    def logs(self, member: int, lines: int = 50) -> str:
        """Return the last lines of a member's log."""
        return tail(self._members[member].log, lines)

    # Processes

    async def kill(self, *members: int) -> None:
        """Kill members by SIGKILL, with all their processes. Everything they wrote to files stays."""
        for member in self._chosen(members):
            await self._keeper.call("destroy", name=member.name)
            member.mark_stopped()

    async def stop(self, *members: int) -> None:
        """Stop members in an orderly way, and kill those that take longer than 10 s."""
        for member in self._chosen(members):
            if member.state == "paused":
                await self.resume(member.index)
            if member.state == "running":
                await self._keeper.stop_member(member.name, self.driver.stop_signal, _STOP_S)
            member.mark_stopped()

    async def pause(self, *members: int) -> None:
        """Pause members by SIGSTOP: their connections stay open, but they do not answer."""
        for member in self._chosen(members, running=True):
            await self._keeper.call("pause", name=member.name)
            member.state = "paused"

    async def resume(self, *members: int) -> None:
        """Let paused members continue."""
        for member in self._chosen(members):
            if member.state == "paused":
                await self._keeper.call("resume", name=member.name)
                member.state = "running"

    async def restart(self, *members: int, ready: bool = True) -> None:
        """Start members again on their data, killing those that run, and wait until they serve.

        With `ready=False` it does not wait: a member that is cut off cannot become ready.
        """
        chosen = self._chosen(members)
        for member in chosen:
            await self.kill(member.index)
            await self.driver.prepare_again(member)
            await self._launch(member)
        if ready:
            await self._wait_ready(chosen)

    async def wait_exit(self, member: int) -> int:
        """Wait until a member has ended for any reason, and return its exit code, negative for a signal."""
        (chosen,) = self._chosen([member])
        code = await self._keeper.wait_exit(chosen.name)
        chosen.mark_stopped()
        return code

    async def _launch(self, member: Member) -> None:
        driver = self.driver
        member.pid = await self._keeper.spawn(
            member.name,
            await driver.command(member),
            log=member.log,
            env=driver.binary.environment(),
            host=member.name,
            shed_root=driver.sheds_root,
        )
        member.state = "running"

    async def _wait_ready(self, members: Iterable[Member]) -> None:
        async def one(member: Member) -> None:
            await self._poll(lambda: self.driver.check_ready(member), f"{member.name} to serve", [member])

        try:
            async with asyncio.TaskGroup() as group:
                for member in members:
                    group.create_task(one(member))
        except ExceptionGroup as failed:
            raise failed.exceptions[0] from None  # one error is enough

    def _chosen(self, indices: Iterable[int], *, running: bool = False) -> list[Member]:
        chosen = []
        for index in indices:
            if not 0 <= index < len(self._members):
                raise LabError(f"there is no member {index}; they are 0 to {len(self._members) - 1}")
            member = self._members[index]
            if running and member.state != "running":
                raise LabError(f"{member.name} is {member.state}")
            chosen.append(member)
        return chosen

    # Leaders

    async def leader(self, *, within_s: float | None = None) -> int:
        """Return the member that leads now. Waits for one that runs and is not cut off from the majority."""

        async def query() -> int:
            return (await self.driver.find_leader(self._candidates())).index

        return await self._poll(query, "a leader of the cluster", self._members, within_s)

    async def wait_ready(self, *members: int) -> None:
        """Wait until members, by default all that run, serve clients."""
        running = [member.index for member in self._members if member.state == "running"]
        await self._wait_ready(self._chosen(members or running, running=True))

    async def promote(self, member: int) -> None:
        """Make a replica the primary, and let the other running replicas follow it.

        Writes that the old primary acknowledged but had not yet sent to this replica are lost.
        """
        (chosen,) = self._chosen([member], running=True)
        await self.driver.promote(chosen)

    def _candidates(self) -> list[Member]:
        running = [member for member in self._members if member.state == "running"]
        if self._kind == "direct" or len(self._members) == 1 or not self.driver.votes:
            return running
        majority = len(self._members) // 2 + 1
        candidates = []
        for member in running:
            reachable = [other for other in running if self._network.connects(member.name, other.name)]
            if len(reachable) >= majority:
                candidates.append(member)
        return candidates

    # The network

    async def partition(self, *groups: set[int] | set[int | str]) -> None:
        """Cut the members into groups that cannot reach each other. A member in no group is cut off from all.

        Clients reach all members, unless a group contains the word "client": then only those in that group.
        """
        named = [set(map(self._host, group)) for group in groups]
        hosts = list(self._names)
        if any(CLIENT in group for group in named):
            hosts.append(CLIENT)
        changes = []
        for a, b in itertools.permutations(hosts, 2):
            together = any(a in group and b in group for group in named)
            if not together:
                changes.append((a, b, Conditions(cut=True)))
        await self._network.set(changes)

    async def cut(self, source: int | str, target: int | str, *, both: bool = True) -> None:
        """Cut a link, or with `both=False` only its direction from `source` to `target`."""
        await self.shape(source, target, cut=True, both=both)

    async def shape(
        self,
        source: int | str,
        target: int | str,
        *,
        cut: bool = False,
        latency_s: float = 0.0,
        jitter_s: float = 0.0,
        loss: float = 0.0,
        both: bool = True,
    ) -> None:
        """Set the conditions of a link. A host is the index of a member or the word "client"."""
        conditions = Conditions(cut=cut, latency_s=latency_s, jitter_s=jitter_s, loss=loss)
        ends = (self._host(source), self._host(target))
        changes = [(*ends, conditions)]
        if both:
            changes.append((ends[1], ends[0], conditions))
        await self._network.set(changes)

    async def reset(self, a: int | str | None = None, b: int | str | None = None) -> int:
        """Reset the TCP connections between two hosts, or all that pass a proxy, and return how many."""
        if self._kind == "direct":
            raise LabError("this cluster's network is direct, so nothing can be done to it")
        if (a is None) != (b is None):
            raise LabError("name both ends of the connections to reset, or neither")
        hosts = [None if host is None else self._host(host) for host in (a, b)]
        return int(await self._keeper.call("reset", a=hosts[0], b=hosts[1]))

    async def heal(self) -> None:
        """Remove all cuts, latency and loss."""
        await self._network.heal()

    def _host(self, host: int | str) -> str:
        if isinstance(host, int):
            return self._chosen([host])[0].name
        if host != CLIENT:
            raise LabError(f"a host is the index of a member or {CLIENT!r}, not {host!r}")
        return host

    # Waiting

    async def _poll[T](
        self,
        query: Callable[[], Awaitable[T]],
        what: str,
        members: Sequence[Member],
        within_s: float | None = None,
    ) -> T:
        limit_s = self._timeout_s if within_s is None else within_s
        response = "nothing"
        pause_s = _FIRST_POLL_S
        try:
            async with asyncio.timeout(limit_s):
                while True:
                    try:
                        return await query()
                    except NotYet as error:
                        response = str(error)
                    self._check_alive(members, what)
                    await asyncio.sleep(pause_s)
                    pause_s = min(pause_s * _POLL_GROWTH, _LONGEST_POLL_S)
        except TimeoutError:
            logs = "\n".join(tail(member.log) for member in members)
            raise LabError(
                f"waited {limit_s:g} s for {what}; the last answer was: {response}\n{logs}"
            ) from None

    def _check_alive(self, members: Sequence[Member], what: str) -> None:
        for member in members:
            code = self._keeper.exit_code(member.name)
            if member.state == "running" and code is not None:
                member.mark_stopped()
                if len(members) == 1:
                    raise LabError(f"{member.name} ended with {code}, awaited was {what}\n{tail(member.log)}")
