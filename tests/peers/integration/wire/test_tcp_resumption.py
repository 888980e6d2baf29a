"""Where OpenSSL is configured to prefer a slow curve, only resumed sessions use a cheaper one."""

import os
import ssl
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from wire_tools import Pki, Wires, call

from coterie.peers.tcp.channel import CallingConnection
from coterie.peers.tls import credentials

pytestmark = [
    pytest.mark.ci,
    pytest.mark.skipif(
        credentials._with_x25519() is None, reason="this Python cannot choose X25519, so Coterie does not try"
    ),
]

X25519_SHARE = bytes.fromhex("0033 0026 0024 001d")


@pytest.fixture
def offers(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The group of each ClientHello, on a machine that prefers P-384."""
    seen, write = [], CallingConnection.write

    def watch(self: CallingConnection, data: bytes) -> None:
        if data.startswith(b"\x16\x03\x01"):
            seen.append("X25519" if X25519_SHARE in data else "P-384")
        write(self, data)

    monkeypatch.setattr(CallingConnection, "write", watch)
    monkeypatch.setattr(credentials, "_prefers_slow_curve", lambda: True)
    return seen


@pytest.mark.parametrize(
    ("peer", "expected"),
    [
        ("resumes", ["P-384", "X25519", "X25519"]),
        ("forgets the session", ["P-384", "X25519", "P-384", "X25519"]),
        ("forbids X25519", ["P-384", "X25519", "P-384", "P-384"]),
    ],
)
async def test_no_call_fails_and_each_session_begins_with_the_preferred_group(
    wires: Wires, pki: Pki, offers: list[str], peer: str, expected: list[str]
) -> None:
    server, client = pki.host("server"), pki.host("client")
    client.contexts().client.set_ecdh_curve("secp384r1")
    if peer == "forbids X25519":
        server.contexts().server.set_ecdh_curve("secp384r1")
    await wires.listen(credentials=server)
    channel: Any = wires.channel(credentials=client)
    assert await call(channel) == 1
    if peer == "forgets the session":
        server.current = None
    for _ in range(2):
        await channel._disconnect(channel._connection)
        assert await call(channel) == 1
    assert offers == expected
    assert channel._connection.tls.ssl.session_reused


@pytest.mark.parametrize(
    ("groups", "quick"),
    [("P-384:X25519", True), ("P-521:X25519", True), ("P-384:P-256", False), ("X25519:P-384", False)],
)
def test_the_openssl_configuration_decides_whether_a_resuming_context_is_used(
    tmp_path: Path, groups: str, quick: bool
) -> None:
    file = tmp_path / "openssl.cnf"
    file.write_text(f"openssl_conf=a\n[a]\nssl_conf=b\n[b]\nsystem_default=c\n[c]\nGroups={groups}\n")
    program = """
from coterie._core.system import SystemClock, SystemEntropy
from coterie.peers.tls.credentials import KeyCredentials
made = KeyCredentials("cluster1_" + "1" * 64, "shop", "a", clock=SystemClock(), entropy=SystemEntropy())
print(made.contexts().resuming is not None)
"""
    said = subprocess.check_output(
        [sys.executable, "-c", program], env=os.environ | {"OPENSSL_CONF": str(file)}
    )
    assert said.decode().strip() == str(quick and ssl.OPENSSL_VERSION_INFO < (3, 5))
