"""The site in `_failover_site` on a Patroni cluster, and the faults of its primary.

The site runs in the network namespace of the cluster's clients, so a fault drops real packets.
"""

import asyncio
import itertools
import json
import os
import shutil
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Literal, NamedTuple, cast

import psycopg
from lab.servers import Address, Cluster, MovingAddress, linux
from lab.servers.keeper_client import tail
from lab.servers.network import CLIENT
from lab.servers.patroni import Patroni, start_patroni

Route = Literal["several hosts", "HAProxy", "moving address"]
Fault = Literal["kill", "partition", "switchover"]
Effect = tuple[str, int]
"""A kind, and the number of an order, of a tick or of a fencing token."""

ROUTES: tuple[Route, ...] = ("several hosts", "HAProxy", "moving address")
FAULTS: tuple[Fault, ...] = ("kill", "partition", "switchover")
PLAIN_WORK = ("mailed", "restocked")
WORK = (*PLAIN_WORK, "reserved", "shipped", "counted")
"""The kinds of effects that follow when an order is placed."""

_HAPROXY_CONFIG = Path(__file__).parents[2] / "deploy" / "proxies" / "haproxy-postgres.cfg"
_DJANGO = (sys.executable, "-m", "django")
_NODES = ("node-1", "node-2")
_SITE = "benchmarks.cluster._failover_site"


class Note(NamedTuple):
    kind: str
    number: int
    at: float


def numbers(effects: Iterable[Effect], kind: str) -> list[int]:
    return [number for each, number in effects if each == kind]


def work_of(orders: Iterable[int]) -> set[Effect]:
    return set(itertools.product(WORK, orders))


class Site:
    """Two nodes and a web process, which end with the cluster. Made by `deploy`."""

    def __init__(self, cluster: Cluster, namespace: int) -> None:
        self.namespace = namespace
        """The descriptor of the network namespace in which the site runs."""
        self.addresses: list[Address] = []
        """Where the site connects to. They all have the same port."""
        self._cluster = cluster
        self._keeper = cluster.driver.site.keeper
        self._primary = 0
        self._moving: MovingAddress | None = None
        self._processes: list[str] = []
        self._notes = cluster.folder / "notes"

    async def connect(self, route: Route, stack: ExitStack) -> None:
        """Set up the way from the site to the primary."""
        self._primary = await self._cluster.leader()
        if route == "several hosts":
            # The primary is first, since a silent first host is the hardest case.
            self.addresses = [self._address_of(member) for member in (self._primary, *self._standbys())]
        elif route == "HAProxy":
            self.addresses = [Address("127.0.0.1", 5432)]
            program = shutil.which("haproxy") or "/usr/sbin/haproxy"
            await self._spawn("haproxy", program, "-n", "500", "-f", str(_HAPROXY_CONFIG))
            # Until their first check, HAProxy also sends clients to the standbys.
            await self.until(lambda: self._log_of("haproxy").read_text().count(" is DOWN") >= 2)
        else:
            with linux.entered(self.namespace):  # Its threads inherit the namespace.
                self._moving = stack.enter_context(MovingAddress(self._address_of(self._primary)))
            self.addresses = [self._moving.address]

    async def start(self) -> None:
        """Migrate, and start the nodes and the load."""
        self._notes.touch()
        await self.manage("migrate", "--run-syncdb")
        for name in _NODES:
            await self._spawn(name, *_DJANGO, "coterie", "run", "--http=off", "--json")
        await self.until(lambda: all('"ready"' in self._log_of(name).read_text() for name in _NODES))
        await self._spawn("web", *_DJANGO, "shell", "-c", f"from {_SITE} import tasks; tasks.send_load()")

    async def stop_the_load(self) -> None:
        self._processes.remove("web")
        await self._keeper.call("destroy", name="web")

    async def stop_replication(self) -> None:
        await self._cut_off(self._standbys())

    async def fail_over(self, fault: Fault) -> None:
        """Return when another member is the primary. After a kill or a partition, the old one is silent."""
        former = self._primary
        if fault == "switchover":
            await cast("Patroni", self._cluster.driver).switch_over()
        else:
            if self._moving is not None:
                self._moving.vanish()
            await self._cut_off([*self._standbys(), CLIENT])
        if fault == "kill":
            await self._cluster.kill(former)
        self._primary = await self._cluster.leader()
        if self._primary == former:
            raise RuntimeError(f"the {fault} has not changed the primary\n{self._cluster.logs(former)}")
        if self._moving is not None:
            self._moving.move(self._address_of(self._primary))

    async def repair(self) -> None:
        """Bring the former primary back as a standby."""
        await self._cluster.heal()
        stopped = [member.index for member in self._cluster.members if member.state == "stopped"]
        await self._cluster.restart(*stopped)
        await self._cluster.wait_ready()

    def notes(self) -> list[Note]:
        """Return what the site has done or seen committed, in the order of time."""
        lines = self._notes.read_text().split("\n")[:-1]
        return [Note(kind, int(number), float(at)) for kind, number, at in map(str.split, lines)]

    def rows(self) -> list[Effect]:
        """Return the effects in the primary's table."""
        return [(kind, number) for kind, number in self.query("SELECT kind, number FROM effects")]

    def done(self) -> set[Effect]:
        """Return the rows, and the work of plain tasks, which has no rows."""
        return {*self.rows(), *((kind, number) for kind, number, _ in self.notes() if kind in PLAIN_WORK)}

    def query(self, statement: str) -> list[tuple[Any, ...]]:
        """Ask the primary through its Unix socket, which no fault affects."""
        folder = self._cluster.members[self._primary].data.parent
        with psycopg.connect(host=str(folder), port=5432, user="postgres", dbname="coterie") as connection:
            return connection.execute(statement.encode()).fetchall()

    async def runs(self, *statuses: str) -> list[dict[str, Any]]:
        """Return the runs with such a status, except for the schedule's, which never end."""
        options = [f"--status={status}" for status in statuses]
        output = await self.manage("coterie", "runs", "list", "--json", *options)
        return [run for run in json.loads(output)["runs"] if not run["task"].startswith("schedule.")]

    async def start_an_endless_wait(self) -> None:
        """Start the run `export/1`, which waits for an outage that never ends."""
        code = f"from {_SITE} import tasks; tasks.export.options(id='1').sync.start()"
        await self.manage("shell", "-c", code)

    async def manage(self, *arguments: str) -> str:
        """Run a management command, and return its output."""
        log = self._log_of("command")
        log.unlink(missing_ok=True)
        command = (*_DJANGO, *arguments)
        await self._keeper.run(command, log=log, env=self._environment(), host=CLIENT, within_s=300)
        return log.read_text()

    async def until(self, is_met: Callable[[], object]) -> None:
        """Wait for a condition. Raises `RuntimeError` if a process of the site ends."""
        while not is_met():
            for name in self._processes:
                if self._keeper.exit_code(name) is not None:
                    raise RuntimeError(f"{name} has ended\n{tail(self._log_of(name))}")
            await asyncio.sleep(0.5)

    def logs(self) -> str:
        """Return the end of the log of each process of the site."""
        return "\n".join(tail(self._log_of(name), 60) for name in self._processes)

    async def _cut_off(self, hosts: Iterable[int | str]) -> None:
        for host in hosts:
            await self._cluster.cut(self._primary, host)

    def _standbys(self) -> list[int]:
        return [member.index for member in self._cluster.members if member.index != self._primary]

    def _address_of(self, member: int) -> Address:
        return self._cluster.driver.site.network.listening(self._cluster.members[member].name, "client")

    def _log_of(self, name: str) -> Path:
        return self._cluster.folder / f"{name}.log"

    def _environment(self) -> dict[str, str]:
        return {
            "DJANGO_SETTINGS_MODULE": f"{_SITE}.settings",
            "DATABASE_HOSTS": ",".join(address.host for address in self.addresses),
            "DATABASE_PORT": str(self.addresses[0].port),
            "NOTES": str(self._notes),
        }

    async def _spawn(self, name: str, *command: str) -> None:
        environment = self._environment()
        await self._keeper.spawn(name, command, log=self._log_of(name), env=environment, host=CLIENT)
        self._processes.append(name)


@asynccontextmanager
async def deploy(route: Route, *, synchronous: bool) -> AsyncIterator[Site]:
    """Run the site under load, on a new cluster. If the body fails, print the site's logs."""
    async with start_patroni(synchronous=synchronous) as cluster:
        with ExitStack() as stack:
            path = await cluster.driver.site.keeper.call("namespace_file", host=CLIENT)
            namespace = os.open(path, os.O_RDONLY)
            stack.callback(os.close, namespace)
            site = Site(cluster, namespace)
            try:
                await site.connect(route, stack)
                await site.start()
                yield site
            except BaseException:
                sys.stderr.write(site.logs())
                raise
