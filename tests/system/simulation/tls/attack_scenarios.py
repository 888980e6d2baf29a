"""An attacker's host carries all traffic to the nodes, while certificates and roots rotate under faults.

The oracle compares what honest hosts sent and heard, what the nodes executed, and what the attacker saw.
"""

import asyncio
import itertools
import json
import random
import socket
import ssl
import time
from collections import Counter
from contextlib import closing, nullcontext, suppress
from functools import partial, partialmethod
from pathlib import Path
from typing import Any

import msgspec
from authority import Authority
from tls_scenarios import FAULTS, LIFETIME_S, NODES, Cluster, app

from coterie import CoterieError, Principal
from coterie._core.node import connect
from coterie._core.ports.wire import Failure
from coterie._core.storage.reading import read_all
from coterie._core.system import SystemClock, SystemEntropy
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import Role, allow, grant, restrict
from coterie.errors import Outcome
from coterie.peers.tcp import TcpWire, WireConfig
from coterie.peers.tls.credentials import FileCredentials
from coterie.services import service
from coterie.testing.simulation import Violation, World

SECRET = "gold bars"
PORTS = dict(zip(NODES, itertools.count(7401)))
"""Where the attacker relays to each node."""
MOVES = ("flip", "drop", "repeat", "inject", "splice", "cut")
CERTIFICATES = ("foreign", "expired", "premature", "other-app", "old-root")

CUSTOMER = grant(app, Role("customer"), to=["service:*"])
boxes = restrict(app, app.map("boxes", str), write=CUSTOMER)
executed = Counter[str]()


@service(app)
class Vault:
    async def deposit(self, what: str) -> tuple[str, str]:
        executed[what] += 1
        return what, socket.gethostname()

    @allow(CUSTOMER)
    async def swap(self, what: str) -> str | None:
        executed[what] += 1
        before = await boxes.get("box")
        await boxes.put("box", what)
        return before


class Siege(Cluster):
    """The rotating cluster, a further honest host, and the attacker."""

    def __init__(self, world: World, *, faults: bool) -> None:
        super().__init__(world)
        self.faults, self.tampering = faults, False
        self.overheard: list[bytes] = []
        self.moves = Counter[str]()
        self.expected: dict[str, range] = {"old-root": range(1, 9999)}
        """How often the nodes may have executed each argument. All others are forbidden."""
        self.keys: dict[str, str] = {}
        self.wrong_answers: list[str] = []

    def settings(self, name: str) -> dict[str, Any]:
        if name not in NODES:
            return super().settings(name)
        return {"advertise": f"attacker:{PORTS[name]}", "http": f"{name}:80", "gateway": {"api_keys": True}}

    # The honest host

    async def honest(self) -> None:
        async with self.host() as (config, ports), connect(app, config=config, ports=ports) as connection:
            runtime = connection.runtime
            keys = ApiKeys(runtime)
            for name in ("honest", "revoked"):
                self.keys[name] = await keys.create(Principal("service", name), 3600)
            self.keys["forged"] = self.keys["honest"][:20] + "0" * 64
            await keys.revoke(self.keys["revoked"].split("_")[1])
            self.expected[SECRET] = range(1, 2)
            await post("a", self.keys["honest"], SECRET)
            await asyncio.sleep(10)
            for number, node in enumerate(itertools.cycle(NODES)):
                await self._deposit(runtime.channels[f"attacker:{PORTS[node]}"], node, f"{SECRET} {number}")
                await asyncio.sleep(0.5)

    async def _deposit(self, channel: Any, node: str, what: str) -> None:
        self.expected[what] = range(2)
        try:
            answer, where = await deposit(channel, what)
        except (CoterieError, Failure) as error:
            if error.outcome is Outcome.NOT_APPLIED:
                self.expected[what] = range(1)
        else:
            self.expected[what] = range(1, 2)
            # A fault can end a node's registration, and then its address names no identity.
            if answer != what or (where != node and not self.faults):
                self.wrong_answers.append(f"{where} answered {answer!r} to {what!r}, which was for {node}")

    # The attacker

    async def sit_on_the_path(self) -> None:
        for node, port in PORTS.items():
            await asyncio.start_server(partial(self._relay, node), "0.0.0.0", port)
        await asyncio.Event().wait()

    async def _relay(self, node: str, caller: asyncio.StreamReader, to_caller: asyncio.StreamWriter) -> None:
        if self.tampering and random.random() < 0.3:
            self.moves["divert"] += 1
            node = random.choice([each for each in NODES if each != node])
        with closing(to_caller), suppress(OSError):
            listener, to_listener = await asyncio.open_connection(node, 7400)
            recording, _ = await asyncio.gather(
                self._pump(caller, to_listener), self._pump(listener, to_caller)
            )
            self.moves["replay"] += 1
            await send(node, 7400, recording)

    async def _pump(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> bytes:
        recording = b""
        with closing(target), suppress(OSError):
            while data := await source.read(65536):
                recording += data
                self.overheard.append(data)
                target.write(self._tamper(data) if self.tampering and random.random() < 0.1 else data)
        return recording

    def _tamper(self, data: bytes) -> bytes:
        move = MOVES[sum(self.moves[each] for each in MOVES) % len(MOVES)]
        self.moves[move] += 1
        if move == "cut":
            raise ConnectionResetError
        return {
            "flip": data[:-1] + bytes([data[-1] ^ 1]),
            "drop": b"",
            "repeat": data + data,
            "inject": b"\x17\x03\x03\x00\x20" + random.randbytes(32) + data,
            "splice": random.choice(self.overheard) + data,
        }[move]

    async def intrude(self, kind: str) -> None:
        """Keep calling each node with one of `CERTIFICATES`, on the same connection if that stays open."""
        entropy, folder = SystemEntropy(), Path("/", kind)
        issued = time.time() + {"expired": -1000, "premature": 7200}.get(kind, 0)
        authority = Authority.create(issued) if kind == "foreign" else self.authority
        owner = "blog" if kind == "other-app" else app.name
        authority.issue_files(folder, owner, kind, issued, lifetime_s=900)
        credentials = FileCredentials(folder, clock=SystemClock())
        credentials.check = lambda *_: None
        credentials.contexts().client.verify_mode = ssl.CERT_NONE
        wire = TcpWire(entropy=entropy, config=WireConfig(credentials=credentials))
        for channel in itertools.cycle([wire.connect(f"{node}:7400") for node in NODES]):
            with suppress(CoterieError, Failure):
                await deposit(channel, kind)
            await asyncio.sleep(6 if kind in self.expected else 30)

    async def abuse_http(self) -> None:
        while True:
            for node, kind in itertools.product(NODES, ("revoked", "forged")):
                with suppress(OSError):
                    self.overheard.append(await post(node, self.keys[kind], kind))
                await asyncio.sleep(1)

    # The oracle

    def forbid(self, what: str) -> None:
        """Demand that a credential has worked so far, and never works again."""
        self.expected[what] = range(max(1, executed[what]), executed[what] + 1)

    async def judge_for(self, seconds: int) -> None:
        for _ in range(seconds // 10):
            await asyncio.sleep(10)
            for what in {**executed, **self.expected}:
                if executed[what] not in self.expected.get(what, range(1)):
                    raise Violation(f"{what!r} was executed {executed[what]} times")
            if SECRET.encode() in b"".join(self.overheard):
                raise Violation("the attacker has read a secret")
            if any(SECRET.encode() in each.value for each in await read_all(self.engine.memory.store, "")):
                raise Violation("the engine holds a secret in plaintext")
            if self.wrong_answers:
                raise Violation(self.wrong_answers[0])


async def deposit(channel: Any, what: str) -> Any:
    body = msgspec.msgpack.encode([what])
    return msgspec.msgpack.decode(await channel.request("Vault.deposit(what)", body, timeout_s=1))


async def send(node: str, port: int, data: bytes) -> bytes:
    async with asyncio.timeout(3):
        reader, writer = await asyncio.open_connection(node, port)
        with closing(writer):
            writer.write(data)
            return await reader.read()


async def post(node: str, key: str, what: str) -> bytes:
    body = json.dumps({"what": what})
    head = f"Authorization: Bearer {key}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
    return await send(node, 80, f"POST /Vault/swap HTTP/1.0\r\n{head}\r\n\r\n{body}".encode())


def siege(faults: bool) -> Any:
    return partial(_siege, faults)


async def _siege(faults: bool, world: World) -> None:
    cluster = Siege(world, faults=faults)
    await world.start("attacker", cluster.sit_on_the_path)
    await cluster.start()
    await world.start("honest", cluster.honest)
    await asyncio.sleep(3)
    await world.start("attacker", cluster.abuse_http)
    for kind in CERTIFICATES:
        await world.start("attacker", cluster.intrude, kind)
    await cluster.judge_for(10)

    cluster.tampering = True
    async with world.storm(LIFETIME_S, classes=FAULTS, hosts=NODES) if faults else nullcontext():
        await cluster.judge_for(30)
        await cluster.roll()
        await cluster.judge_for(LIFETIME_S - 30)
    cluster.tampering = False
    await cluster.judge_for(LIFETIME_S if faults else 20)

    cluster.failures.clear()
    await cluster.finish_roll_and_judge()
    cluster.forbid("old-root")
    await cluster.judge_for(20)
    if cluster.moves.keys() != {*MOVES, "divert", "replay"}:
        raise RuntimeError(f"the attacker has made too few moves: {cluster.moves}")


async def siege_without_tls(world: World) -> None:
    """The control: with the key's handshake alone, the attacker reads calls, and changes or repeats them."""
    TcpWire.__init__ = partialmethod(_plain, TcpWire.__init__)
    cluster = Siege(world, faults=False)
    await world.start("attacker", cluster.sit_on_the_path)
    await cluster.start()
    await world.start("honest", cluster.honest)
    cluster.tampering = True
    await asyncio.sleep(LIFETIME_S)
    assert SECRET.encode() in b"".join(cluster.overheard)
    assert any(count not in cluster.expected.get(what, ()) for what, count in executed.items())


def _plain(wire: TcpWire, init: Any, **options: Any) -> None:
    init(wire, **options | {"config": WireConfig(cluster_key="k" * 32, mesh=True)})
