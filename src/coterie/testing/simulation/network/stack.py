"""A host's network stack: its IP address, its bound ports, and their cleanup after a kill or power loss."""

import errno
import socket
from collections.abc import Callable
from dataclasses import dataclass
from itertools import chain

from ..errors import os_error
from ..loop.loop import VirtualLoop
from .tcp import ANY, TcpListenQueue, TcpStack
from .udp import Port

__all__ = ["ANY", "Stack", "TcpAddress"]

_EPHEMERAL = range(32768, 61000)


@dataclass(eq=False, slots=True)
class TcpAddress:
    """The address that a TCP socket is bound to."""

    host: str
    port: int
    has: Callable[[int], bool]
    """Returns whether the socket has a SOL_SOCKET option set. Options can change after `bind`."""
    listening: bool = False


class Stack(TcpStack):
    """The network of one host. All its processes share the ports."""

    def __init__(self, loop: VirtualLoop, name: str, address: str) -> None:
        super().__init__(loop, name)
        self.address = address
        self.boots: int = 0
        """How many times the host has booted. Connections do not survive a reboot."""
        self.bound: dict[TcpAddress, None] = {}
        self._ports: dict[tuple[str, int], list[Port]] = {}
        """The bound UDP ports."""
        self._next_port = _EPHEMERAL.start

    def __repr__(self) -> str:
        return f"Stack({self.name!r}, {self.address})"

    def owns(self, address: str) -> bool:
        """Whether a program of this host may bind `address`."""
        return address in {self.address, ANY, ""} or address.startswith("127.")

    def local_address(self, target: str) -> str:
        """Return the address of this host as `target` sees it."""
        return target if target.startswith("127.") else self.address

    def free_port(self, datagrams: bool = False) -> int:
        """Return a free port; raise `OSError` when there is none."""
        taken = {port for _, port in self._ports} if datagrams else {each.port for each in self.bound}
        for _ in _EPHEMERAL:
            port = self._next_port
            self._next_port = port + 1 if port + 1 in _EPHEMERAL else _EPHEMERAL.start
            if port not in taken:
                return port
        raise os_error(errno.EADDRNOTAVAIL)

    def bind_tcp(self, address: TcpAddress, *, listening: bool) -> None:
        """Bind a TCP address. Raises EADDRINUSE if it conflicts with another socket, by Linux's rules."""
        for other in self.bound:
            if other is address or other.port != address.port or not _overlap(other.host, address.host):
                continue
            if address.has(socket.SO_REUSEPORT) and other.has(socket.SO_REUSEPORT):
                continue
            both = address.has(socket.SO_REUSEADDR) and other.has(socket.SO_REUSEADDR)
            if other.listening or not (both or listening):
                raise os_error(errno.EADDRINUSE)
        address.listening = listening
        self.bound[address] = None

    def bind_udp(self, address: str, port: int, *, shared: bool = False) -> Port:
        """Bind a UDP port, or a free one if `port` is 0. Raises EADDRINUSE if it is taken and not shared."""
        for (other, taken), ports in self._ports.items():
            sharing = shared and all(each.shared for each in ports)
            if port == taken and _overlap(other, address) and not sharing:
                raise os_error(errno.EADDRINUSE)
        return Port(self._ports, (address, port or self.free_port(datagrams=True)), shared=shared)

    def port_at(self, address: str, port: int, sender: int) -> Port | None:
        """Return the UDP socket that receives at an address. If several do, the sender's port picks one."""
        found = self._ports.get((address, port)) or self._ports.get((ANY, port))
        return found[sender % len(found)] if found else None

    def process_died(self) -> None:
        """Close every socket, as the kernel does for a process that was killed."""
        self._free_ports()
        for endpoint in list(self.endpoints):
            endpoint.close()

    def lose_power(self) -> None:
        """Drop all connections without telling the peers, who then get no answer."""
        self.up: bool = False
        self._free_ports()
        for endpoint in list(self.endpoints):
            endpoint.vanish()

    def boot(self) -> None:
        """Bring the host's network up, as after a reboot."""
        self.up = True
        self.boots += 1

    def _free_ports(self) -> None:
        self.bound.clear()
        bound: list[TcpListenQueue | Port] = [*chain(*self.listeners.values()), *self.unix.values()]
        for each in [*bound, *chain(*self._ports.values())]:
            each.close()


def _overlap(one: str, other: str) -> bool:
    return one == other or ANY in {one, other}
