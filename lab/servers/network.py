"""The addresses of a cluster: where members listen, and how members and clients reach them.

| network      | privilege | between members and clients | faults                                     |
|--------------|-----------|-----------------------------|--------------------------------------------|
| `direct`     | none      | loopback                    | none; nothing in the way, for benchmarks   |
| `proxy`      | none      | a proxy on each link        | cuts, latency, loss, resets                |
| `namespaces` | root      | a bridge, and for clients a | cuts and loss in the kernel; latency and   |
|              |           | proxy that enters it        | resets on the links of clients             |

The lab's own health checks and leader queries bypass all network faults.
"""

import random
import socket
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Literal, NamedTuple

from .errors import LabError
from .keeper_client import KeeperHandle

NetworkKind = Literal["direct", "proxy", "namespaces"]

CLIENT = "client"
"""The name of the host that stands for all clients of the cluster."""

_ADMIN = "admin"
# Below the range from which the kernel takes ports for outgoing connections, so that the port of a member
# that is down stays free.
_PORTS = range(20_000, 32_000)


class Address(NamedTuple):
    """A host and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


@dataclass(frozen=True, kw_only=True)
class Conditions:
    """How one direction between two hosts behaves.

    `latency_s` and up to `jitter_s` more delay each segment; `loss` is the share of segments that is lost
    (TCP repeats them, which costs time); `cut` lets nothing through.
    """

    cut: bool = False
    latency_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0

    def __post_init__(self) -> None:
        if self.latency_s < 0 or self.jitter_s < 0 or not 0 <= self.loss < 1:
            raise LabError("latency_s and jitter_s are not negative, and loss is at least 0 and below 1")


CLEAR = Conditions()


def reserve_port(reserved: list[socket.socket]) -> int:
    """Return a free port. No other lab takes it until the sockets in `reserved` are closed."""
    for _ in range(200):
        port = random.SystemRandom().choice(_PORTS)
        reservation = socket.socket()
        try:
            # Without SO_REUSEADDR, so that this fails for a port that another lab reserved.
            reservation.bind(("127.0.0.1", port))
        except OSError:
            reservation.close()
            continue
        if sys.platform == "linux":
            # With SO_REUSEADDR, Linux lets the member listen although this socket is bound, too.
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.append(reservation)
        else:
            reservation.close()
        return port
    raise LabError(f"no free TCP port between {_PORTS.start} and {_PORTS.stop}")


class Network:
    """The addresses and links of one cluster. With `fixed_ports`, a proxy has the port of its member."""

    def __init__(
        self,
        kind: NetworkKind,
        keeper: KeeperHandle,
        hosts: Sequence[str],
        *,
        fixed_ports: bool,
        usual_ports: Mapping[str, int],
    ) -> None:
        self.kind = kind
        self.hosts: tuple[str, ...] = tuple(hosts)
        self._keeper = keeper
        self._ip = dict.fromkeys([*hosts, CLIENT], "127.0.0.1")
        self._fixed_ports = fixed_ports
        self._usual_ports = usual_ports
        if fixed_ports and kind == "proxy":
            self._ip |= {host: f"127.0.77.{number}" for number, host in enumerate(hosts, 1)}
        self._reserved: list[socket.socket] = []
        self._listening: dict[tuple[str, str], Address] = {}
        self._proxied: dict[tuple[str | None, str, str], Address] = {}
        self._links: dict[tuple[str, str], Conditions] = {}

    async def setup(self) -> None:
        """Create the namespaces, if the network needs them."""
        if self.kind == "namespaces":
            self._ip = await self._keeper.call("namespaces", hosts=[*self.hosts, CLIENT])

    def listening(self, host: str, port: str) -> Address:
        """Return the address where the member on `host` listens. `port` names a port, such as "peer"."""
        if (host, port) not in self._listening:
            number = self._usual_ports.get(port) or reserve_port(self._reserved)
            self._listening[host, port] = Address(self._ip[host], number)
        return self._listening[host, port]

    def close(self) -> None:
        """Release the reserved ports."""
        for reservation in self._reserved:
            reservation.close()
        self._reserved.clear()

    async def client(self, host: str, port: str) -> Address:
        """Return the address where clients reach `port` of `host`. It never changes."""
        if self.kind == "direct":
            return self.listening(host, port)
        return await self._proxy(CLIENT, host, port, via=CLIENT)

    async def peer(self, source: str | None, host: str, port: str, *, patient: bool = False) -> Address:
        """Return the address where the member on `source` reaches `port` of `host`.

        With None it is an address for all members, for engines that need one: then the proxy asks the kernel
        which member made a connection, which works on Linux only.

        A proxy cannot refuse a connection, only accept and reset it. For members that try again only after a
        refusal, a `patient` proxy does so in their place.
        """
        if self.kind != "proxy":
            return self.listening(host, port)
        return await self._proxy(source, host, port, via=None, patient=patient)

    async def admin(self, host: str, port: str) -> Address:
        """Return the address where the lab reaches `port` of `host` despite all faults."""
        if self.kind != "namespaces":
            return self.listening(host, port)
        return await self._proxy(_ADMIN, host, port, via=host)

    async def _proxy(
        self, source: str | None, host: str, port: str, *, via: str | None, patient: bool = False
    ) -> Address:
        key = (source, host, port)
        if key not in self._proxied:
            target = self.listening(host, port)
            if self._fixed_ports and source != _ADMIN:
                listening = target.port
            else:
                listening = reserve_port(self._reserved)
            await self._keeper.call(
                "proxy",
                target=target.host,
                port=target.port,
                host=host,
                source=source,
                via=via,
                listen=listening,
                patient=patient,
            )
            self._proxied[key] = Address("127.0.0.1", listening)
        return self._proxied[key]

    def connects(self, a: str, b: str) -> bool:
        """Return whether neither direction between two hosts is cut. A host always reaches itself."""
        return a == b or not (self._links.get((a, b), CLEAR).cut or self._links.get((b, a), CLEAR).cut)

    async def set(self, changes: Iterable[tuple[str, str, Conditions]]) -> None:
        """Set the cuts, latency and loss of links, each given as (source, target, conditions)."""
        if self.kind == "direct":
            raise LabError(
                "this cluster's network is direct, so nothing can be done to it",
                hint="start it with network='proxy' or, as root, network='namespaces'",
            )
        links = dict(self._links)
        for source, target, conditions in changes:
            slow = conditions.latency_s or conditions.jitter_s
            if self.kind == "namespaces" and slow and CLIENT not in {source, target}:
                raise LabError("latency between members needs network='proxy'")
            links[source, target] = conditions
        self._links = {ends: conditions for ends, conditions in links.items() if conditions != CLEAR}
        await self._apply()

    async def heal(self) -> None:
        """Remove all cuts, latency and loss."""
        if self._links:
            self._links = {}
            await self._apply()

    async def _apply(self) -> None:
        listed = [
            {"source": source, "target": target, **asdict(conditions)}
            for (source, target), conditions in self._links.items()
        ]
        await self._keeper.call("links", conditions=listed)
