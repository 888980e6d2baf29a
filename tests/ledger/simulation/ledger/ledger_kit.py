"""A shop with a ledger, RFC 6962 as its text defines it, and a witness that shares no code with Coterie."""

import asyncio
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace
from virtual import FaultyCluster

from coterie import App
from coterie._core.ports import Durability
from coterie.events import Topic
from coterie.ledger import Ledger
from coterie.ledger.notes import Signer

ORIGIN = "shop.example/sales"


@dataclass(frozen=True)
class Sale:
    id: str
    cents: int = 100
    note: str = ""


def root_of(entries: Sequence[bytes]) -> bytes:
    if len(entries) <= 1:
        return sha256(b"".join(b"\0" + each for each in entries)).digest()
    half = 1
    while 2 * half < len(entries):
        half *= 2
    return sha256(b"\1" + root_of(entries[:half]) + root_of(entries[half:])).digest()


def continues(old: int, old_root: bytes, size: int, root: bytes, proof: list[bytes]) -> bool:
    """RFC 9162, 2.1.4.2."""
    if old in {0, size}:
        return not proof and (old == 0 or old_root == root)
    path = [old_root, *proof] if old & (old - 1) == 0 else proof
    fn, sn, first, second = old - 1, size - 1, path[0], path[0]
    while fn & 1:
        fn, sn = fn >> 1, sn >> 1
    for each in path[1:]:
        if fn & 1 or fn == sn:
            first, second = (sha256(b"\1" + each + it).digest() for it in (first, second))
            while fn and not fn & 1:
                fn, sn = fn >> 1, sn >> 1
        else:
            second = sha256(b"\1" + second + each).digest()
        fn, sn = fn >> 1, sn >> 1
    return (first, second, sn) == (old_root, root, 0)


class Witness:
    """`mood` is `honest`, or how it misbehaves. `shown` has each size and root that a ledger has signed."""

    def __init__(self, number: int) -> None:
        self.name, self.port, self.mood = f"witness{number}", 7700 + number, "honest"
        self.shown: set[tuple[str, int, bytes]] = set()
        self._last: dict[str, tuple[int, bytes]] = {}
        self._key = Ed25519PrivateKey.from_private_bytes(bytes([number + 1]) * 32)
        self._material = b"\4" + self._key.public_key().public_bytes_raw()
        self._id = sha256(f"{self.name}\n".encode() + self._material).digest()[:4]

    def __str__(self) -> str:
        key = f"{self.name}+{self._id.hex()}+{b64encode(self._material).decode()}"
        return f"witness {self.name} {key} http://ann:password@127.0.0.1:{self.port}"

    def cosign(self, body: str) -> str:
        signature = self._key.sign(f"cosignature/v1\ntime 7\n{body}".encode())
        return f"— {self.name} {b64encode(self._id + (7).to_bytes(8) + signature).decode()}\n"

    async def add_checkpoint(self, request: web.Request) -> web.Response:
        head, body, _ = (await request.text()).split("\n\n")
        (old, *proof), (origin, size, root) = head.split("\n"), body.split("\n")
        self.shown.add((origin, int(size), b64decode(root)))
        while self.mood == "hangs":
            await asyncio.sleep(1)
        lies = {
            "floods": (200, "x" * 3_000_000),
            "forges": (200, self.cosign("other\n")),
            "lies": (409, "99999\n"),
        }
        if self.mood in lies:
            return web.Response(status=lies[self.mood][0], text=lies[self.mood][1])
        last = self._last.get(origin, (0, b""))
        if old != f"old {last[0]}":
            return web.Response(status=409, text=f"{last[0]}\n")
        if not continues(*last, int(size), b64decode(root), [b64decode(each) for each in proof]):
            return web.Response(status=422)
        self._last[origin] = int(size), b64decode(root)
        return web.Response(text=self.cosign(f"{body}\n"))


@asynccontextmanager
async def witnessing(count: int = 3) -> AsyncIterator[list[Witness]]:
    witnesses, runners = [Witness(number) for number in range(count)], []
    for each in witnesses:
        served = web.Application()
        served.router.add_post("/add-checkpoint", each.add_checkpoint)
        runners.append(runner := web.AppRunner(served, access_log=None, shutdown_timeout=0.1))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", each.port).start()
    try:
        yield witnesses
    finally:
        for runner in runners:
            await runner.cleanup()


class Cluster(FaultyCluster):
    """In virtual time, the memory engine outlives all nodes, and no power is lost."""

    async def _open_engine(self) -> None:
        self._url = "memory:"
        await super()._open_engine()

    def _store_of(self, name: str, store: Any) -> Any:
        reached = super()._store_of(name, store)
        reached.guarantees = replace(store.guarantees, durability=Durability.POWER_LOSS)
        return reached


@dataclass
class Shop:
    app: App
    sales: Topic[Sale]
    ledger: Ledger[Sale]
    policy: str


def shop(
    folder: Path,
    witnesses: Sequence[Witness] = (),
    *,
    origin: str = ORIGIN,
    topic: Any = None,
    codec: Any = None,
    **options: Any,
) -> Shop:
    """Return a new program. Two of its witnesses, if it has any, are a quorum."""
    signer, app = Signer(origin, sha256(origin.encode()).digest()), App("shop", payload_codec=codec)
    quorum = (
        f"group two 2 {' '.join(each.name for each in witnesses)}\nquorum two" if witnesses else "quorum none"
    )
    policy = "\n".join([f"log {signer.verifier}", *map(str, witnesses), quorum])
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "key").write_text(signer.reveal())
    (folder / "policy").write_text(policy)
    sales = Topic(app, "sales", Sale, partitions=1, **(topic or {}))
    ledger = Ledger(app, sales, origin=origin, key_file=folder / "key", policy=folder / "policy", **options)
    return Shop(app, sales, ledger, policy)
