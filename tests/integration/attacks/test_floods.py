"""10,000 connections without a word, from more addresses than the limit for each host can stop."""

from __future__ import annotations

import asyncio
import resource
from contextlib import ExitStack

import pytest
from attack_hosts import KEY, PORT, SLOW, Hosts

pytestmark = SLOW


async def test_members_get_through_and_the_log_stays_short(hosts: Hosts) -> None:
    hosts.settings["cluster_key"] = KEY
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limits[1] < 11_000:
        pytest.skip("NOT TESTED: the attacker needs 11,000 descriptors; raise `ulimit -Hn`")
    sources = [f"{hosts.network.address('attacker')}{digit}" for digit in range(10)]
    for source in sources:
        hosts.run("attacker", f"ip address add {source}/24 dev eth0")
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (11_000, limits[1]))
        await hosts.node("one")
        calls = []
        for number in range(10_000):
            sock = stack.enter_context(hosts.socket())
            sock.bind((sources[number % 10], 0))
            await asyncio.get_running_loop().sock_connect(sock, (hosts.network.address("one"), PORT))
            if number % 500 == 0:  # Wait until the node has accepted them: this is not a test of the backlog.
                reader, writer = await hosts.connect("one")
                writer.write_eof()
                await reader.read()
            if number % 4000 == 1999:
                calls.append(asyncio.ensure_future(hosts.deposit("gold")))
        assert ["gold"] * 3 in await asyncio.gather(*calls)
    assert 1 <= hosts.log("one").count("is closed") <= 12  # Three reasons, each once a minute.
