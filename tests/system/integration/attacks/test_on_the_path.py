"""An attacker between two hosts reads, changes, repeats, drops and relays what they send."""

import shutil
from contextlib import suppress

import pytest
from attack_hosts import KEY, Hosts

pytestmark = pytest.mark.nightly
GOLD = "gold " * 1000
"""So long that the attacker can tell the call from the handshake by its size."""


async def test_without_tls_the_attacker_reads_and_changes_calls(hosts: Hosts) -> None:
    """The control: the attacks below do reach the traffic."""
    hosts.settings |= {"cluster_key": KEY, "tls": "mesh"}
    await hosts.node("one")
    await hosts.intercept("one", change=lambda data: data.replace(b"gold", b"lead"))
    assert await hosts.deposit("gold") == ["lead"]
    assert b"Vault.deposit" in hosts.overheard


async def test_a_recording_can_be_neither_read_nor_replayed(hosts: Hosts) -> None:
    hosts.settings["cluster_key"] = KEY
    await hosts.node("one")
    await hosts.intercept("one")
    assert await hosts.deposit(GOLD) == [GOLD]
    assert len(hosts.overheard) > len(GOLD)
    assert not any(word in hosts.overheard for word in (b"gold ", b"Vault", b"spiffe"))
    reader, writer = await hosts.connect("one")
    writer.write(bytes(hosts.overheard))
    with suppress(ConnectionError):
        await reader.read()
    await hosts.logged("one", "changed, injected or replayed")
    assert await hosts.deposit("silver") == [GOLD, "silver"]


async def test_changed_injected_and_dropped_calls_have_no_effect(hosts: Hosts) -> None:
    hosts.settings["cluster_key"] = KEY
    await hosts.node("one")
    await hosts.intercept("one", change=lambda data: attack(data) if len(data) > len(GOLD) else data)
    for attack in (  # noqa: B007 - the line above uses it
        lambda data: data[:-99] + bytes([data[-99] ^ 1]) + data[-98:],
        lambda data: b"\x17\x03\x03\x00\x20" + bytes(32) + data,
        lambda data: b"",
    ):
        assert (await hosts.deposit(GOLD))["error"]["outcome"] == "unknown"
    assert await hosts.deposit("silver") == ["silver"]


async def test_a_call_to_a_dead_node_cannot_be_relayed_to_another(hosts: Hosts) -> None:
    hosts.settings["cluster_key"] = KEY
    await hosts.node("one", gossip_s="0")  # So it does not evict the dead one.
    two = await hosts.node("two")
    shutil.rmtree(hosts.directory / "vault.db-nodes-vault")  # Nor may the lock files give its death away.
    two.kill()
    await hosts.intercept("two", to="one")
    await hosts.coterie("client", "status")
    assert "node/one was presented at the address of spiffe://coterie/app/vault/node/two" in hosts.log(
        "client"
    )
    assert await hosts.deposit("gold") == ["gold"]


async def test_no_other_key_and_no_plain_connection_is_accepted(hosts: Hosts) -> None:
    await hosts.node("one", cluster_key=KEY)
    guessed = await hosts.deposit("lead", "attacker", cluster_key="correct horse battery")
    assert "not from a trusted authority" in guessed["error"]["message"]
    downgraded = await hosts.deposit("lead", cluster_key=KEY, tls="mesh")
    assert "requires mutual TLS" in downgraded["error"]["message"]
