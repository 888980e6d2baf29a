"""10,000 connections without a word, from more addresses than the limit for each host can stop."""

import asyncio
import resource
from contextlib import ExitStack, suppress
from typing import Any

import pytest
from attack_hosts import HTTP_PORT, KEY, PORT, Hosts
from lab.servers.tls import make_certificates
from requirements import not_tested

pytestmark = pytest.mark.nightly


async def flood(hosts: Hosts, port: int, start: Any, call: Any) -> list[Any]:
    """Start the victim, flood its port, and return the results of three honest calls during the flood."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limits[1] < 11_000:
        not_tested("the attacker needs 11,000 descriptors; raise `ulimit -Hn`")
    sources = [f"{hosts.network.address('attacker')}{digit}" for digit in range(10)]
    for source in sources:
        hosts.run("attacker", f"ip address add {source}/24 dev eth0")
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (11_000, limits[1]))
        await start()
        calls = []
        for number in range(10_000):
            sock = stack.enter_context(hosts.socket())
            sock.bind((sources[number % 10], 0))
            await asyncio.get_running_loop().sock_connect(sock, (hosts.network.address("one"), port))
            if number % 500 == 0:  # Wait until the node has accepted them: this is not a test of the backlog.
                reader, writer = await hosts.connect("one", port)
                with suppress(OSError):
                    writer.write_eof()
                    await reader.read()
            if number % 4000 == 1999:
                calls.append(asyncio.ensure_future(call()))
        return await asyncio.gather(*calls)


async def test_members_get_through_a_flood_and_the_log_stays_short(hosts: Hosts) -> None:
    hosts.settings["cluster_key"] = KEY
    assert ["gold"] * 3 in await flood(hosts, PORT, lambda: hosts.node("one"), lambda: hosts.deposit("gold"))
    assert 1 <= hosts.log("one").count("is closed") <= 12  # Three reasons, each once a minute.


@pytest.mark.parametrize("https", [False, True])
async def test_http_clients_get_through_a_flood(hosts: Hosts, https: bool) -> None:
    address = hosts.network.address("one")
    made = await make_certificates(hosts.directory / "one", [address])
    files = f"certificate = '{made.certificate}'\nprivate_key = '{made.key}'" if https else ""
    (hosts.directory / "one/coterie.toml").write_text(f"[gateway]\nhead_timeout_s = 600\n{files}")
    hosts.settings |= {"cluster_key": KEY, "http": f"{address}:{HTTP_PORT}", "http_token": "t" * 16}
    slow_clients = []

    async def start() -> None:
        await hosts.node("one")
        slow_clients.append(await hosts.connect("one", HTTP_PORT, "client"))

    async def call() -> int:
        web = await hosts.http("client", "one", https and made.client_context())
        return (await web.get("/healthz")).status_code

    assert await flood(hosts, HTTP_PORT, start, call) == [200] * 3
    assert not slow_clients[0][0].at_eof()  # It was the oldest silent connection, but not of a flooding host.
    assert 1 <= hosts.log("one").count("is refusing connections") <= 5
