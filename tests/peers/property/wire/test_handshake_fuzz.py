"""Damaged handshakes: no end crashes, and none takes a stranger for a member.

`COTERIE_FUZZ_INPUTS=10000000` sets the number of inputs, and `COTERIE_TEST_SEED` repeats a run. Whole
connections cost more, so plain ones get a fiftieth of that number, and those with TLS a five-hundredth.
"""

import asyncio
import logging
import os
import random
from collections import Counter
from typing import Any

import msgspec
import pytest
from seeds import SEED

from coterie._core.codec.frames import PREFIX, FrameSplitter
from coterie._core.ports.wire import Handlers
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import CoterieError
from coterie.peers.tcp import WireConfig
from coterie.peers.tcp._handshake import CallerHandshake, ListenerHandshake
from coterie.peers.tcp.channel import CallingConnection, TcpChannel
from coterie.peers.tcp.listener import AcceptedConnection, TcpListener
from coterie.peers.tcp.messages import decode, encode
from coterie.peers.tls.credentials import KeyCredentials

INPUTS = int(os.environ.get("COTERIE_FUZZ_INPUTS", "100000"))
KEY, OTHER = "cluster1_" + "1" * 64, "cluster1_" + "2" * 64
A, B = b"a" * 16, b"b" * 16
EDGES = [
    bytes.fromhex(each)
    for each in ("00", "c0", "c400", "a0", "91" * 40, "dcffff", "c6ffffffff", "a1ff", "16")
]


pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600 + INPUTS / 1000)]


@pytest.fixture
def rng() -> random.Random:
    return random.Random(SEED)


def damaged(data: bytes, rng: random.Random) -> bytes:
    for _ in range(1 + rng.getrandbits(2) % 3):
        at, size, kind = int(rng.random() * len(data)), 1 + rng.getrandbits(2), rng.getrandbits(3)
        if kind < 4:
            new = rng.randbytes(size)
        else:
            new = (b"", data[at:], rng.choice(EDGES), rng.randbytes(1))[kind - 4]
        data = data[:at] + new + data[at + size :]
    return data


def test_only_the_true_proof_completes_a_handshake(rng: random.Random) -> None:
    hello = CallerHandshake(KEY, A).hello()
    welcome: Any = ListenerHandshake(KEY, B).receive(hello)
    proof: Any = CallerHandshake(KEY, A).receive(welcome)
    to_listener, to_caller = encode([hello, proof]), encode([welcome])
    endings: Counter[str] = Counter()
    for number in range(INPUTS):
        end: Any = ListenerHandshake(KEY, B) if number % 2 else CallerHandshake(KEY, A)
        data = damaged(to_listener if number % 2 else to_caller, rng)
        try:
            for frame in FrameSplitter(4096).feed(PREFIX.pack(len(data)) + data):
                for message in decode(frame):
                    end.receive(message)
                    if getattr(end, "complete", True):
                        needed = (A, proof.proof) if number % 2 else (B, welcome.proof)
                        assert all(part in data for part in needed), data
        except (CoterieError, msgspec.DecodeError, UnicodeDecodeError) as error:
            endings[type(error).__name__] += 1
    print(endings)
    assert {"PermissionDenied", "ProtocolError", "DecodeError"} <= endings.keys()


class Line(asyncio.Transport):
    """A transport that keeps what is written to it."""

    def __init__(self, here: int, there: int) -> None:
        super().__init__({"sockname": ("127.0.0.1", here), "peername": ("127.0.0.1", there)})
        self.written, self.closed = b"", False

    def write(self, data: Any) -> None:
        self.written += data

    def set_write_buffer_limits(self, *_: Any, **__: Any) -> None:
        pass

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self.closed = True

    abort = close


def converse(caller: Any, accepted: Any, rng: random.Random) -> None:
    """Carry a handshake to and fro in pieces, and damage one of its flights, or none."""
    ends, bad = [(caller, Line(1, 2)), (accepted, Line(2, 1))], rng.randrange(5)
    for end, line in ends:
        end.connection_made(line)
    for flight in range(4):
        (source, line), (target, _) = ends[flight % 2], ends[1 - flight % 2]
        source.flush()
        data, line.written = damaged(line.written, rng) if flight == bad else line.written, b""
        cut = rng.randint(0, len(data))
        for piece in filter(None, (data[:cut], data[cut:])):
            target.data_received(piece)
    for end, _ in ends:
        end.connection_lost(None)


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
async def test_fuzzed_connections_admit_only_members_and_leak_nothing(
    rng: random.Random, tls: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def config(key: str) -> WireConfig:
        credentials = KeyCredentials(key, "shop", "a", clock=SystemClock(), entropy=SystemEntropy())
        return WireConfig(credentials=credentials) if tls else WireConfig(cluster_key=key)

    caplog.set_level(logging.ERROR)
    member, stranger = config(KEY), config(OTHER)
    if stranger.credentials is not None:
        stranger.credentials.contexts().client.verify_mode = 0  # It does not care whom it talks to.
    listener = TcpListener(member, Handlers(request=None, stream=None))
    admitted: Counter[str] = Counter()
    for number in range(INPUTS // (500 if tls else 50)):
        who, own = ("member", member) if number % 2 else ("stranger", stranger)
        accepted = AcceptedConnection(listener, B)
        converse(CallingConnection(TcpChannel("127.0.0.1:2", own, SystemEntropy()), own, A), accepted, rng)
        admitted[who] += accepted.greeted
        await asyncio.sleep(0)
    assert admitted["stranger"] == 0 < admitted["member"]
    assert not listener.connections
    assert not listener.handshakes
    assert not caplog.records  # The loop logs what a callback raises.
