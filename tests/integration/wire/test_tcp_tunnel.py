"""Whoever runs the carrier of a tunnel is an attacker on the path, and no more."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest
from msgspec.msgpack import decode, encode
from test_tcp_tls import HELLO, KEY, refused
from wire_tools import Pki, Wires, call, eventually, from_key

from coterie.engines.memory.network import MemoryNetwork
from coterie.engines.tcp import messages
from coterie.engines.tcp.tunnel import Tunnels
from coterie.errors import InvalidConfiguration, Outcome, Unavailable
from coterie.node import NodeConfig
from coterie.ports import Wire
from coterie.ports.codec.frames import PREFIX
from coterie.ports.system import SystemEntropy
from coterie.ports.wire import Failure


class Carrier:
    def __init__(self) -> None:
        self.network, self._numbers = MemoryNetwork(), count()

    async def wire(self) -> Wire:
        return self.network.wire(f"host-{next(self._numbers)}")

    def tunnels(self) -> Tunnels:
        return Tunnels(self.wire, "memory", SystemEntropy())


async def test_both_ends_check_identities(wires: Wires, pki: Pki) -> None:
    carrier, client = Carrier(), pki.host("client")
    await wires.listen("tunnel:0", credentials=pki.host("server"), tunnels=carrier.tunnels())
    channel = wires.channel(credentials=client, tunnels=carrier.tunnels())
    assert await call(channel, 0, "who") == "spiffe://coterie/app/shop/node/client"
    await refused(wires, wires.channel(credentials=from_key(KEY, "b"), tunnels=carrier.tunnels()), "trusted")
    client.registered_at = lambda _: ["spiffe://coterie/app/shop/node/other"]
    await refused(wires, wires.channel(credentials=client, tunnels=carrier.tunnels()), "at the address of")
    await refused(wires, wires.channel(credentials=client), "give its --tunnel")


async def test_a_tunnel_does_not_count_as_loopback_and_bounds_what_it_takes(wires: Wires) -> None:
    carrier = Carrier()
    await wires.listen("tunnel:0", credentials=from_key(KEY, "a"), cluster_key=KEY, tunnels=carrier.tunnels())
    stranger = await carrier.wire()
    channel = stranger.connect(f"memory:{wires.address.partition('.')[0]}")
    incoming = channel.stream("tunnel", encode(None), timeout_s=None)
    id_, hello = decode(await anext(incoming)), messages.encode([HELLO])
    with pytest.raises(Failure, match="without waiting"):
        await channel.request("write", encode((id_, bytes(1_000_000))), timeout_s=60)
    await channel.request("write", encode((id_, PREFIX.pack(len(hello)) + hello)), timeout_s=60)
    assert b"demands mutual TLS" in b"".join([decode(item) async for item in incoming])
    await stranger.close()


async def test_a_broken_tunnel_ends_its_calls_and_is_replaced(wires: Wires, pki: Pki) -> None:
    carrier = Carrier()
    await wires.listen("tunnel:0", credentials=pki.host("server"), tunnels=(accepting := carrier.tunnels()))
    channel: Any = wires.channel(credentials=pki.host("client"), tunnels=carrier.tunnels())
    items = channel.stream("count", encode(10**9), timeout_s=None)
    await anext(items)
    next(iter(accepting._accepted.values())).transport.abort()
    with pytest.raises(Unavailable) as caught:
        _ = [item async for item in items]
    assert caught.value.outcome is Outcome.UNKNOWN
    await eventually(lambda: not accepting._accepted)
    assert await call(channel) == 1


async def test_settings_that_cannot_work(wires: Wires) -> None:
    with pytest.raises(InvalidConfiguration, match="needs mutual TLS"):
        wires.wire(cluster_key=KEY, mesh=True, tunnels=Carrier().tunnels())
    wrong: Any = ({"listen": "tunnel:0"}, {"tunnel": "redis://a"}, {"tunnel": "nats://a", "wire": "nats://a"})
    for settings in wrong:
        with pytest.raises(InvalidConfiguration, match="tunnel"):
            NodeConfig(**settings)
