"""An attacker with a node's files."""

import asyncio
import time

import pytest
from attack_hosts import Hosts
from authority import DAY_S, Authority

from coterie._core.codec.frames import PREFIX
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.system import SystemClock
from coterie.peers.tcp.messages import MAGIC, VERSION, Hello, Pong, Welcome, decode, encode
from coterie.peers.tls.credentials import FileCredentials

pytestmark = pytest.mark.nightly


async def intrude(hosts: Hosts, admitted: asyncio.Event) -> str:
    """Connect with the attacker's files, stay for as long as possible, and return why that has ended."""
    context = FileCredentials(hosts.directory / "loot", clock=SystemClock()).contexts().client
    try:
        reader, writer = await hosts.connect("one", ssl=context, server_hostname="")
        frame = encode([Hello(MAGIC, VERSION, bytes(16))])
        while True:
            writer.write(PREFIX.pack(len(frame)) + frame)
            message = decode(await reader.readexactly(*PREFIX.unpack(await reader.readexactly(4))))[-1]
            if isinstance(message, Welcome):
                admitted.set()
            if hasattr(message, "message"):
                return message.message
            frame = encode([Pong()])
    except (OSError, EOFError) as error:
        return str(error)


async def test_a_stolen_certificate_is_shut_out_when_it_has_expired(hosts: Hosts) -> None:
    authority, loot = Authority.create(time.time() - 2 * DAY_S), hosts.directory / "loot"
    for host in ("one", "client"):
        authority.issue_files(hosts.directory / host / ".coterie/vault.tls", "vault", host, time.time())
    await hosts.node("one")
    authority.issue_files(loot, "vault", "two", time.time())
    admitted = asyncio.Event()
    staying = asyncio.ensure_future(intrude(hosts, admitted))
    await admitted.wait()
    await cancel_and_wait([staying])

    admitted.clear()
    authority.issue_files(loot, "vault", "two", time.time() - DAY_S - 60)
    await intrude(hosts, admitted)
    assert not admitted.is_set()
    assert await hosts.deposit("gold") == ["gold"]
    await hosts.logged("one", "certificate has expired")
