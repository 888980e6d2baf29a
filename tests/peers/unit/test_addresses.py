"""What a node advertises, and how callers find it."""

import asyncio
import socket

import pytest

from coterie import App
from coterie._core.cluster.node_requests import PING
from coterie._core.kernel.settings.addresses import advertised
from coterie._core.node import Node, NodeConfig, connect
from coterie._ops.cli.up import node_config
from coterie.errors import InvalidConfiguration
from coterie.peers import PeersBlock

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    ("bound", "advertise", "expected"),
    [
        ("10.0.0.1:7", "", "10.0.0.1:7"),
        ("unix:/run/0", "", "unix:/run/0"),
        ("0.0.0.0:7", "shop-0.shop.", "shop-0.shop.:7"),
        ("0.0.0.0:7", "10.0.0.1:9", "10.0.0.1:9"),
        ("[::]:7", "fd00::5", "[fd00::5]:7"),
        ("[::]:7", "[fd00::5]:9", "[fd00::5]:9"),
    ],
)
def test_the_advertised_address_follows_from_the_bound_address_and_the_setting(
    bound: str, advertise: str, expected: str
) -> None:
    assert advertised(bound, advertise) == expected


@pytest.mark.parametrize(
    "text",
    ["0.0.0.0", "0:7", "::", "[::0]:7", ":7", "7400", "a:70000", "http://a", "a..b", "[1:2]", "$(POD_IP)"],
)
def test_an_unreachable_advertised_address_is_refused(text: str) -> None:
    with pytest.raises(InvalidConfiguration, match="advertise must be"):
        NodeConfig(advertise=text)


@pytest.mark.parametrize(("first", "second"), [("a:7", "a:8"), ("a", "a"), ("fd00::5", "fd00::5")])
def test_each_node_of_up_advertises_its_own_port(first: str, second: str) -> None:
    assert node_config("shop", NodeConfig(advertise=first), 1).advertise == second


def test_a_name_is_resolved_for_each_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # uvloop resolves names in C.
        runner.run(move_a_node(monkeypatch))


async def move_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    app, port, dns, resolve = App("moving"), "0", {}, socket.getaddrinfo
    app.use(PeersBlock)
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *rest: resolve(dns.get(host, host), *rest))
    async with connect(app, engine="memory:") as caller:
        for ip in ("127.0.0.1", "127.0.0.2"):
            dns["localhost"] = ip
            config = NodeConfig(engine="memory:", listen=f"{ip}:{port}", advertise="localhost", http="off")
            node = Node(app, config)
            await node.start()
            port = node.wire_address.removeprefix("localhost:")
            assert await PING.ask(caller.runtime.channels[node.wire_address], None, timeout_s=60) == node.id
            await node.drain()
            await node.close()
