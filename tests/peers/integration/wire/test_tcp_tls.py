"""Mutual TLS: who is let in, what the others are told, and rotation under load."""

import asyncio
import logging
import shutil
import ssl
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from wire_tools import Pki, Wires, call, eventually, foreign_pki, from_key, packed

from coterie._core.engines.common.calls import CallReply, ReceivedRequest
from coterie._core.ports.wire import Channel
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import InvalidConfiguration, Outcome, PermissionDenied, Unavailable
from coterie.peers.tcp import tls
from coterie.peers.tcp.messages import MAGIC, VERSION, Extend, Hello, Reject
from coterie.peers.tls.credentials import FileCredentials

pytestmark = pytest.mark.ci

HOUR, DAY = 3600, 86400
KEY = "cluster1_" + "1" * 64
HELLO = Hello(MAGIC, VERSION, b"n" * 16)
BEYOND = ["0.0.0.0:0", "[::]:0", "192.0.2.1:0", "a-name-of-a-machine:0"]


async def refused(wires: Wires, channel: Channel, why: str) -> None:
    started = wires.answers.started
    with pytest.raises(Unavailable, match=why) as caught:
        await call(channel)
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert wires.answers.started == started


async def pair(wires: Wires, pki: Pki, **options: Any) -> tuple[Any, Any, Any]:
    """Return the credentials of a listener and of a caller, and a channel that has made a call."""
    server, client = pki.host("server"), pki.host("client")
    await wires.listen(credentials=server, **options)
    channel = wires.channel(credentials=client, **options)
    assert await call(channel) == 1
    return server, client, channel


async def hang_up(channel: Any) -> None:
    await channel._disconnect(channel._connection)


async def test_calls_streams_and_large_bodies_work_over_tls(wires: Wires, pki: Pki) -> None:
    _, _, channel = await pair(wires, pki)
    assert await call(channel, 0, "who") == "spiffe://coterie/app/shop/node/client"
    for size in (16_350, 16_384, 131_072, 5_000_000):
        body = SystemEntropy().secret(size)
        assert await call(channel, body) == body
    assert [bytes(item) async for item in channel.stream("count", b"\x02", timeout_s=20)] == [b"\0", b"\1"]
    assert wires.wires[0].guarantees.encrypted


async def test_a_caller_cannot_claim_an_identity(wires: Wires) -> None:
    await wires.listen()
    raw = await wires.raw()
    await raw.send(ReceivedRequest(1, "who", None, packed(0), identity="spiffe://coterie/app/shop/node/a"))
    assert await raw.receive() == CallReply(1, packed(""))


async def test_certificates_are_derived_from_the_cluster_key(wires: Wires) -> None:
    await wires.listen(credentials=from_key(KEY, "a"), cluster_key=KEY)
    assert (await call(wires.channel(credentials=from_key(KEY, "b")), 0, "who")).endswith("/node/b")
    await refused(wires, wires.channel(credentials=from_key(KEY[:-1] + "2", "b")), "same cluster key or CA")
    local = from_key(KEY, "c")
    assert await call(wires.channel(credentials=local, cluster_key=KEY), 0, "who") == ""
    assert local.current is None  # Loopback costs no certificate.


async def test_plaintext_callers_are_refused(wires: Wires, pki: Pki) -> None:
    await wires.listen(credentials=pki.host("server"))
    with pytest.raises(PermissionDenied, match="requires mutual TLS"):
        await call(wires.channel())


async def test_a_caller_does_not_fall_back_to_plaintext(wires: Wires, pki: Pki) -> None:
    await wires.listen()
    await refused(wires, wires.channel(credentials=pki.host("client")), "responded without TLS")


@pytest.mark.parametrize(("age_s", "why"), [(2 * DAY, "expired"), (-2 * HOUR, "not valid")])
async def test_expired_and_not_yet_valid_certificates_are_refused(
    wires: Wires, pki: Pki, age_s: float, why: str
) -> None:
    bad, good = pki.host("bad", age_s=age_s), pki.host("good")
    await wires.listen(credentials=good)
    await refused(wires, wires.channel(credentials=bad), f"node/bad .*{why}.* the time on this machine is")
    await wires.listen(credentials=bad)
    await refused(wires, wires.channel(credentials=good), f"peer's certificate .*{why}.*compare the clocks")


@pytest.mark.parametrize(
    ("kind", "why"),
    [
        ("none", "has no certificate"),
        ("foreign", "not from a trusted authority"),
        ("expired", "has expired"),
        ("early", "not valid yet"),
        ("TLS 1.2", "unsupported protocol"),
    ],
)
async def test_an_intruder_is_refused_and_logged_once(
    wires: Wires, pki: Pki, caplog: pytest.LogCaptureFixture, kind: str, why: str
) -> None:
    _, _, channel = await pair(wires, pki)
    issuer = Pki(pki.directory / "other") if kind == "foreign" else pki
    context = issuer.host("x", age_s={"expired": 2 * DAY, "early": -DAY}.get(kind, 0)).contexts().client
    if kind == "none":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if kind == "TLS 1.2":
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    for _ in range(5):
        with suppress(OSError):
            raw = await wires.stranger(ssl=context)
            await raw.send(HELLO)
            assert await raw.rest() == []
    (warning,) = [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]
    assert why in warning
    assert await call(channel) == 1


async def test_other_apps_are_refused_unless_listed_as_members(wires: Wires, pki: Pki) -> None:
    other = pki.host("x", app="blog", members=["*"])
    await wires.listen(credentials=pki.host("a"))
    await refused(wires, wires.channel(credentials=other), "blog/node/x is not among the members of")
    await wires.listen(credentials=pki.host("a", members=["spiffe://coterie/app/blog/*"]))
    assert await call(wires.channel(credentials=other)) == 1


async def test_a_member_cannot_answer_for_another(wires: Wires, pki: Pki) -> None:
    await wires.listen(credentials=pki.host("thief"))
    client = pki.host("client")
    client.registered_at = lambda address: ["the dead node"]
    await refused(
        wires, wires.channel(credentials=client), "thief was presented at the address of the dead node"
    )


async def test_a_resumed_session_is_checked_again(wires: Wires, pki: Pki) -> None:
    server, client, channel = await pair(wires, pki)
    for _ in range(3):
        await hang_up(channel)
        assert await call(channel, 0, "who") == client.identity
        assert channel._connection.tls.ssl.session_reused
    await hang_up(channel)
    server._clock.offset_s = 2 * DAY
    await refused(wires, channel, "node/client expired")


async def test_a_connection_ends_when_the_certificate_expires(wires: Wires, pki: Pki) -> None:
    server, _, channel = await pair(wires, pki, keepalive_s=0.1)
    server._clock.offset_s = 2 * DAY
    with pytest.raises(Unavailable, match="node/client expired"):
        await call(channel, 1, "wait")


@pytest.mark.parametrize("end", ["server", "client"])
async def test_certificate_rotation_drops_no_call(wires: Wires, pki: Pki, end: str) -> None:
    server, client, channel = await pair(wires, pki)
    first = channel._connection
    slow = asyncio.ensure_future(call(channel, "slow", "wait"))
    await eventually(lambda: channel.pending)
    for turn in range(1, 4):
        old = channel._connection
        pki.host(end, age_s=-10 * turn)
        (server if end == "server" else client).reload()
        while channel._connection is old:
            assert await asyncio.gather(*(call(channel, n) for n in range(8))) == list(range(8))
    assert channel._connection.tls.peer == server.contexts().certificate
    assert list(wires.listener.connections)[-1].tls.peer == client.contexts().certificate
    assert channel.pending == 1
    wires.answers.release.set()
    assert await slow == "slow"
    client.notify()
    await first.closed
    await eventually(lambda: len(wires.listener.connections) == 1)


async def test_a_long_call_outlives_its_certificates(wires: Wires, pki: Pki) -> None:
    server, client, channel = await pair(wires, pki)
    first, slow = channel._connection, asyncio.ensure_future(call(channel, "slow", "wait"))
    await eventually(lambda: channel.pending)
    for name, end in (("server", server), ("client", client)):
        pki.host(name, age_s=-HOUR)
        end.reload()
    await eventually(lambda: first.tls.peer == server.contexts().certificate)
    for end in (server, client):
        end._clock.offset_s = DAY + HOUR / 2
        end.notify()
    wires.answers.release.set()
    assert await slow == "slow"


async def test_a_peer_cannot_extend_the_connection_of_another_peer(wires: Wires, pki: Pki) -> None:
    server, _, channel = await pair(wires, pki)
    for name, connection in (("other", channel._connection.tls.name), ("client", bytes(80))):
        newer: Any = wires.channel(credentials=pki.host(name, age_s=-HOUR))
        await call(newer)
        newer._connection.send(Extend(connection))
        await call(newer)
    oldest = next(iter(wires.listener.connections))
    server._clock.offset_s = DAY + HOUR / 2
    server.notify()
    assert "expired" in str(oldest.reason)


async def test_a_peer_of_a_removed_root_cannot_stay(wires: Wires, pki: Pki) -> None:
    server, _, channel = await pair(wires, pki)
    pki.authority = pki.authority.roll(time.time())
    pki.host("server")
    await hang_up(channel)
    server.reload()
    assert await call(channel) == 1  # It knows only the old root, which vouches for the new one.
    pki.authority = pki.authority.finish_roll()
    pki.host("server")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tls, "_REVERIFY_S", 0)
        server.reload()
    await eventually(lambda: not channel._connection.open)
    await refused(wires, channel, "not from a trusted authority")


@pytest.mark.parametrize(
    ("name", "why"), [("tls.key", "not that of the certificate"), ("ca.crt", "issuer"), ("tls.crt", "key")]
)
def test_half_rotated_files_are_not_used(pki: Pki, name: str, why: str) -> None:
    mine, other = pki.host("a"), Pki(pki.directory / "other").host("a")
    before = mine.contexts()
    shutil.copy(other.directory / name, mine.directory)
    with pytest.raises(InvalidConfiguration, match=why):
        mine.reload()
    (mine.directory / name).write_text("")
    with pytest.raises(InvalidConfiguration, match="cannot be used"):
        mine.reload()
    assert mine.contexts() is before


@pytest.mark.nightly
async def test_certificates_of_an_external_pki_are_checked_against_the_members(
    wires: Wires, tmp_path: Path
) -> None:
    names = {"shop": "URI:spiffe://example.org/ns/shop", "printer": "DNS:printer.example.org"}
    foreign_pki(tmp_path, names)
    shop = FileCredentials(tmp_path / "shop", clock=SystemClock())
    printer = FileCredentials(tmp_path / "printer", clock=SystemClock(), members=["*"])
    await wires.listen(credentials=shop)
    assert await call(wires.channel(credentials=shop), 0, "who") == "spiffe://example.org/ns/shop"
    await refused(
        wires, wires.channel(credentials=printer), "printer.example.org is not among the members of"
    )


async def test_garbage_within_tls_harms_only_its_connection(wires: Wires, pki: Pki) -> None:
    _, client, channel = await pair(wires, pki)
    for data in (b"\xff" * 4, b"\x00\x00\x00\x01\xc1", b"GET / HTTP/1.1\r\n\r\n"):
        raw = await wires.stranger(ssl=client.contexts().client)
        await raw.write(data)
        assert [type(message) for message in await raw.rest()] == [Reject]
    assert await call(channel) == 1


async def test_a_peer_that_stops_within_the_handshake_is_dropped(wires: Wires, pki: Pki) -> None:
    await wires.listen(credentials=pki.host("server"), hello_timeout_s=0.1)
    raw = await wires.stranger()
    await raw.write(b"\x16\x03\x01")
    await raw.rest()
    await eventually(lambda: not wires.listener.connections)


@pytest.mark.parametrize("address", BEYOND)
async def test_listening_beyond_loopback_needs_a_cluster_key_or_tls(wires: Wires, address: str) -> None:
    for options in ({}, {"mesh": True}):
        with pytest.raises(InvalidConfiguration, match="needs a cluster key or mutual TLS") as caught:
            await wires.listen(address, **options)
        assert "coterie security cluster-key" in str(caught.value)
