"""A cluster that the lab starts for the run."""

from collections.abc import Mapping

from coterie._core.engines import find_engine, load_reference
from coterie._core.node.engines import open_engine
from coterie._core.ports import Engine
from coterie._core.ports.rows import Rows
from coterie._core.system import SystemClock, SystemEntropy

from ... import servers as lab
from .system import System

_ALL = frozenset({"kill", "pause", "partition", "restart"})
_LEADER_S = 3.0


class OnlyRows:
    """Adapts an engine that only stores the rows of large maps, such as Cassandra, to `Engine`."""

    store = None
    log = None

    def __init__(self, url: str) -> None:
        engine = find_engine(url)
        self.name: str = engine.name
        self.rows: Rows = load_reference(engine, engine.open_rows)(url)

    def statistics(self) -> dict[str, int | float | str]:
        return {}

    async def close(self) -> None:
        await self.rows.close()


class LabSystem(System):
    """A local cluster of `members` servers, which is started for the run and destroyed afterwards."""

    def __init__(
        self, engine: str, *, members: int, network: lab.NetworkKind, settings: Mapping[str, str]
    ) -> None:
        self.name: str = engine
        self.settings: Mapping[str, str] = settings
        driver = lab.driver_of(engine)
        self.size: int = 1 if driver.emulates else members
        self.faults: frozenset[str] = _ALL
        if not driver.votes and self.size != 1:
            self.faults |= {"failover"}
        if driver.emulates:  # It would come back without even a database.
            self.faults -= {"kill", "restart"}
        self._one_address = driver.one_address
        self._cluster = lab.start(engine, members=self.size, network=network, settings=settings)
        self.generation: int = 0
        self._primary = 0

    async def set_up(self) -> None:
        await self._cluster.__aenter__()
        binary = self._cluster.binary
        self.version: str = binary.version
        self.origin: str = binary.origin

    async def tear_down(self) -> None:
        await self._cluster.__aexit__(None, None, None)

    async def open(self, client: int) -> Engine:
        if find_engine(self.url()).open_rows:
            return OnlyRows(self.url())
        return await open_engine(self.url(), clock=SystemClock(), entropy=SystemEntropy())

    def url(self) -> str:
        return self._cluster.urls[self._primary] if self._one_address else self._cluster.engine_url

    async def leader(self) -> int:
        return await self._cluster.leader(within_s=_LEADER_S)

    def running(self, member: int) -> bool:
        return self._cluster.members[member].state == "running"

    async def kill(self, member: int) -> None:
        await self._cluster.kill(member)

    async def stop(self, member: int) -> None:
        await self._cluster.stop(member)

    async def start(self, member: int) -> None:
        await self._cluster.restart(member)

    async def pause(self, member: int) -> None:
        await self._cluster.pause(member)

    async def resume(self, member: int) -> None:
        await self._cluster.resume(member)

    async def cut(self, member: int, how: str) -> None:
        others = set(range(self.size)) - {member}
        if how == "from-clients":
            await self._cluster.cut("client", member)
        elif how == "one-way":
            for other in others:
                await self._cluster.cut(other, member, both=False)
        else:
            await self._cluster.partition({member}, others)

    async def promote(self, member: int) -> None:
        await self._cluster.promote(member)
        self._primary = member
        if self._one_address:
            self.generation += 1

    async def heal(self) -> None:
        cluster = self._cluster
        await cluster.heal()
        await cluster.resume(*range(self.size))
        stopped = [member.index for member in cluster.members if member.state == "stopped"]
        if stopped:
            await cluster.restart(*stopped)
        await cluster.wait_ready()
