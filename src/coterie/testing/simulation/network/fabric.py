"""The simulated network: the hosts' network stacks, the links between them, partitions and DNS."""

import dataclasses
import errno
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import AddressValueError, IPv4Address

from coterie.errors import InvalidArgument

from ..errors import os_error
from ..loop.loop import VirtualLoop
from ..tape import Tape
from .links import LOOPBACK, PERFECT, Conditions, Cut, Disturbance, NetworkLink
from .stack import Stack
from .udp import MAX_DATAGRAM, Port


class Fabric:
    """Connects the simulated hosts: resolves names, routes datagrams, and applies faults to links."""

    def __init__(self, loop: VirtualLoop, tape: Tape) -> None:
        self.loop = loop
        self.conditions: Conditions = Conditions()
        """The default latency, loss and bandwidth of the links between hosts."""
        self.dns: dict[str, tuple[str, ...]] = {}
        """Extra DNS records: the host names or addresses that each name resolves to."""
        self.without_dns: set[str] = set()
        """The hosts that get no answer from a name server."""
        self.on_unknown: Callable[[str], None] = lambda _name: None
        """Called when a program uses a name or address that no simulated host serves. It may raise."""
        self.tape = tape
        self._stacks: dict[str, Stack] = {}
        self._by_address: dict[str, Stack] = {}
        self._links: dict[tuple[str, str], NetworkLink] = {}
        self._own: dict[tuple[str, str], Conditions] = {}
        self._cuts: list[Cut] = []
        self._disturbances: list[Disturbance] = []
        self.world: Stack = self.attach(loop.world.name, 0)

    def attach(self, name: str, number: int) -> Stack:
        """Give a new host a network stack. Its address is 10.0.0.0 plus its number, from 1."""
        address = str(IPv4Address("10.0.0.0") + (number or 0xFFFE))
        stack = Stack(self.loop, name, address)
        self._stacks[name] = self._by_address[address] = stack
        return stack

    def link(self, source: Stack, target: Stack) -> NetworkLink:
        """Return the link from `source` to `target`."""
        pair = (source.name, target.name)
        found = self._links.get(pair)
        if found is None:
            stream = self.tape._stream(f"link/{source.name}>{target.name}")
            found = self._links[pair] = NetworkLink(*pair, self.conditions, stream)
            self._refresh(found)
        return found

    def _refresh(self, *links: NetworkLink) -> None:
        """Recompute whether `links` are partitioned, and their latency and loss. The default is all links."""
        for link in links or self._links.values():
            pair = (link.source, link.target)
            link.conditions = self.undisturbed(pair)
            for each in self._disturbances:
                if pair in each.pairs:
                    link.conditions = dataclasses.replace(link.conditions, **each.changes)
            link.cut = any(cut.severs(*pair) for cut in self._cuts)

    def undisturbed(self, pair: tuple[str, str]) -> Conditions:
        """Return the conditions that the link (from, to) has without faults."""
        if pair in self._own:
            return self._own[pair]
        if pair[0] == pair[1]:
            return LOOPBACK
        return PERFECT if self.world.name in pair else self.conditions

    def set_conditions(self, conditions: Conditions, pair: tuple[str, str] | None = None) -> None:
        """Set the conditions of the link `pair` (source, target), or else the default conditions."""
        if pair is None:
            self.conditions = conditions
        else:
            self._own[pair] = conditions
        self._refresh()

    def disturb(self, disturbance: Disturbance) -> None:
        """Change the conditions of links until `settle`. The latest disturbance of a link prevails."""
        self._disturbances.append(disturbance)
        self._refresh()

    def settle(self, disturbance: Disturbance) -> None:
        """Undo a change of link conditions that `disturb` made. Idempotent."""
        if disturbance in self._disturbances:
            self._disturbances.remove(disturbance)
        self._refresh()

    def cut(self, cut: Cut) -> None:
        """Block the links that `cut` covers. A link reopens when all cuts that cover it are healed."""
        self._cuts.append(cut)
        self._refresh()

    def heal(self, cuts: Iterable[Cut] | None = None) -> None:
        """Unblock the links that `cuts` cover. By default, remove all partitions."""
        for cut in list(self._cuts if cuts is None else cuts):
            if cut in self._cuts:
                self._cuts.remove(cut)
        self._refresh()

    @property
    def cuts(self) -> tuple[Cut, ...]:
        return tuple(self._cuts)

    # Datagrams.

    def send_datagram(self, sender: Stack, port: Port, data: bytes, remote: tuple[str, int] | None) -> None:
        """Send `data` to `remote`, or to the peer; it may be lost. Raises `OSError` as `sendto` does."""
        target = remote or port.remote
        if target is None:
            raise os_error(errno.EDESTADDRREQ)
        if len(data) > MAX_DATAGRAM:
            raise os_error(errno.EMSGSIZE)
        loop = self.loop
        now = self.loop.time()
        loop.trace.mix_bytes(data)
        receiver = self.locate(sender, target[0])
        if receiver is None:
            return
        source = (sender.local_address(target[0]), port.local[1])
        link = self.link(sender, receiver)

        def arrive() -> None:
            if not receiver.up or link.cut:
                return
            receiving_port = receiver.port_at(*target, source[1])
            if receiving_port is not None:
                receiving_port.take(data, source)
                return
            back = self.link(receiver, sender)
            if not back.cut:
                loop.call_in_world(back.control(loop.time()), port.unreachable, target)

        arrivals = link.datagram(now, len(data))
        for arrival in arrivals:
            loop.call_in_world(arrival, arrive)
        if loop.trace.recording:
            detail = {
                "to": receiver.name,
                "protocol": "udp",
                "size": len(data),
                "local": source,
                "remote": target,
            }
            for arrival in arrivals:
                loop.trace.note(now, sender.name, "packet", arrive_s=arrival, **detail)
            if not arrivals:
                loop.trace.note(now, sender.name, "lost", **detail)

    # Names and addresses.

    def locate(self, source: Stack, address: str) -> Stack | None:
        """Return the stack that `source` reaches at an IP address, or None if no host has it."""
        if address.startswith("127.") or address == "0.0.0.0":  # noqa: S104 - it stands for this host
            return source
        return self._by_address.get(address)

    def resolve(self, source: Stack, name: str) -> tuple[str, ...]:
        """Return the addresses that `name` has for a program on `source`.

        Raises `socket.gaierror` for an unknown name.
        """
        if name in {"localhost", "localhost.localdomain"}:
            return ("127.0.0.1",)
        with suppress(AddressValueError):
            if self.locate(source, str(IPv4Address(name))) is None:
                self.on_unknown(name)
            return (name,)
        if name in self.dns:
            found = [self._stacks[each].address if each in self._stacks else each for each in self.dns[name]]
        elif name in self._stacks:
            found = [self._stacks[name].address]
        else:
            self.on_unknown(name)
            found = []
        if not found:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return tuple(found)

    def name_of(self, address: str) -> str:
        """Return the name of the host at `address`, or the address itself."""
        stack = self._by_address.get(address)
        return address if stack is None else stack.name

    def get(self, name: str) -> Stack:
        """Return the stack of the host `name`."""
        try:
            return self._stacks[name]
        except KeyError:
            known = ", ".join(sorted(self._stacks))
            raise InvalidArgument(f"unknown host {name!r}; the hosts are {known}") from None
