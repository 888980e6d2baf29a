"""An attacker with a node's files or with the cluster's old key."""

from __future__ import annotations

import asyncio
import shutil
import time

import pytest
from attack_hosts import KEY, Hosts

from coterie.engines.tcp.messages import MAGIC, VERSION, Hello, Pong, Welcome, decode, encode
from coterie.ports.codec.frames import PREFIX
from coterie.ports.system import SystemClock, SystemEntropy
from coterie.security.pki.authority import Authority
from coterie.security.pki.credentials import FileCredentials

pytestmark = pytest.mark.slow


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


async def test_a_stolen_node_is_shut_out_when_denied_or_expired(hosts: Hosts) -> None:
    await hosts.certify("two", "client")
    shutil.copytree(hosts.directory / "two/.coterie/vault.tls", hosts.directory / "loot")
    admitted = asyncio.Event()
    staying = asyncio.ensure_future(intrude(hosts, admitted))
    await admitted.wait()
    await hosts.coterie("one", "security ca deny", "two")
    assert "node/two was revoked" in await staying

    admitted.clear()
    await intrude(hosts, admitted)
    authority = Authority.load(hosts.directory / "one/.coterie/vault.ca")
    authority.issue_files(hosts.directory / "loot", "vault", "old", time.time() - 86460, SystemEntropy())
    await intrude(hosts, admitted)
    assert not admitted.is_set()
    assert await hosts.deposit("gold") == ["gold"]
    await hosts.logged("one", "certificate has expired")


@pytest.mark.exhaustive
async def test_the_old_key_is_worthless_after_a_move_to_the_ca(hosts: Hosts) -> None:
    old = await hosts.node("two", cluster_key=KEY)
    await hosts.coterie("one", "security ca init", "--from-key", "--name", "one", cluster_key=KEY)
    await hosts.node("one")
    await hosts.coterie("one", "security ca roll")
    assert "two" in (await hosts.coterie("one", "security ca roll", "--finish"))["error"]["message"]
    await asyncio.to_thread(old.communicate)
    assert await hosts.deposit("gold", cluster_key=KEY) == ["gold"]
    await hosts.issue("one")
    while "error" in await hosts.coterie("one", "security ca roll", "--finish"):
        pass
    await hosts.issue("one")
    while "error" not in (answer := await hosts.deposit("lead", "attacker", cluster_key=KEY)):
        pass  # The node has yet to read its new files.
    assert "not from a trusted authority" in answer["error"]["message"]
    await hosts.issue("client")
    assert "silver" in await hosts.deposit("silver")
