"""Bitcoin vouches for when the checkpoints of a ledger existed, by OpenTimestamps: no wallet, and no fee.

    pip install 'coterie[security]' opentimestamps
    coterie ledger key shop.example/records records.key
    export LEDGER_KEY=$(cat records.key)
    coterie run examples/timestamps.py
    coterie services call examples/timestamps.py Books.write '{"record": "sold: 1 bicycle"}'
    coterie runs examples/timestamps.py              checkpoints, and what they wait for

A calendar puts many digests into one transaction, which takes hours. It sees only the digest, and need not be
trusted: `verify` asks a Bitcoin node. This was tested with btcd in regtest, and with no public calendar.
"""

import logging
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, cast
from urllib.error import HTTPError

import aiohttp
from opentimestamps.calendar import CommitmentNotFoundError, RemoteCalendar
from opentimestamps.core.notary import BitcoinBlockHeaderAttestation, PendingAttestation
from opentimestamps.core.op import OpSHA256
from opentimestamps.core.serialize import BytesDeserializationContext, BytesSerializationContext
from opentimestamps.core.timestamp import DetachedTimestampFile, Timestamp

from coterie import App, sleep, step
from coterie.errors import AlreadyExists, CorruptData, Unavailable
from coterie.events import Topic
from coterie.ledger import Checkpoint, Ledger
from coterie.services import service

app = App("timestamps")
log = logging.getLogger("timestamps")

CALENDARS = ["https://alice.btc.calendar.opentimestamps.org", "https://bob.btc.calendar.opentimestamps.org"]
PAUSE_S, LOOKS = 3600.0, 72
"""A run looks for its proof once an hour, for three days."""


@dataclass(frozen=True)
class Stamp:
    """A checkpoint, and the `.ots` file for its body."""

    checkpoint: str
    ots: bytes


records = Topic(app, "records", str, partitions=1)
ledger = Ledger(app, records, origin="shop.example/records", key_env="LEDGER_KEY")
stamps = app.map("stamps", Stamp)
"""By the size of the ledger, in 16 digits."""


@service(app)
class Books:
    """Keeps records."""

    async def write(self, record: str) -> None:
        """Append a record to the ledger."""
        await records.publish(record)


def submit(digest: bytes) -> bytes:
    """Give the digest to each calendar, and return a proof that has only their promises."""
    proof = Timestamp(digest)
    for url in CALENDARS:
        try:
            proof.merge(RemoteCalendar(url).submit(digest, timeout=10))
        except Exception as error:  # noqa: BLE001 - the library raises just that
            log.warning("%s does not take the digest: %r", url, error)
    if not any(proof.all_attestations()):
        raise Unavailable("no calendar takes the digest")
    return as_ots(proof)


def complete(ots: bytes) -> bytes | None:
    """Ask the calendars for what they have promised. Return the proof if it now leads to a block."""
    proof = from_ots(ots)
    for part, promise in list(ends(proof, PendingAttestation)):
        if promise.uri in CALENDARS:  # A calendar must not send us elsewhere.
            try:
                part.merge(RemoteCalendar(promise.uri).get_timestamp(part.msg, timeout=10))
            except CommitmentNotFoundError as not_yet:
                cast("HTTPError", not_yet.__context__).close()  # The library leaves the response open.
            except Exception as error:  # noqa: BLE001
                log.warning("%s does not answer: %r", promise.uri, error)
    return as_ots(proof) if any(ends(proof, BitcoinBlockHeaderAttestation)) else None


@app.workflow
async def timestamp(text: str) -> None:
    """Store the proof for a checkpoint, once a block has it."""
    checkpoint = Checkpoint.parse(text)
    promised = await step(submit, digest_of(checkpoint))
    for _ in range(LOOKS):
        await sleep(PAUSE_S)
        if ots := await step(complete, promised):
            await step(stamps.put, f"{checkpoint.size:016}", Stamp(text, ots))
            return
    raise Unavailable("no calendar has committed the digest; a later checkpoint covers the same entries")


@app.every(3600)
async def stamp_the_latest() -> None:
    """Start one run for each checkpoint."""
    checkpoint = await ledger.checkpoint()
    if checkpoint and checkpoint.size and not await stamps.get(key := f"{checkpoint.size:016}"):
        with suppress(AlreadyExists):
            await timestamp.options(id=key).start(checkpoint.text)


async def verify(stamp: Stamp, url: str) -> datetime:
    """Return the time of a block that has the checkpoint. `url` is that of a Bitcoin node that you trust.

    Miners set that time, and it may be off by two hours. Raises `CorruptData` if the stamp proves nothing.
    """
    proof = from_ots(stamp.ots)
    if proof.msg != digest_of(Checkpoint.parse(stamp.checkpoint)):
        raise CorruptData("the proof is for another checkpoint")
    height = await ask_bitcoin(url, "getblockcount")
    for part, claim in ends(proof, BitcoinBlockHeaderAttestation):
        if claim.height <= height:
            block = await ask_bitcoin(url, "getblockhash", claim.height)
            header = bytes.fromhex(await ask_bitcoin(url, "getblockheader", block, False))
            merkle_root, time = header[36:68], int.from_bytes(header[68:72], "little")
            if merkle_root == part.msg and sha256(sha256(header).digest()).digest()[::-1].hex() == block:
                return datetime.fromtimestamp(time, UTC)
    raise CorruptData("the proof leads to no block of this Bitcoin node")


async def ask_bitcoin(url: str, method: str, *params: object) -> Any:
    """Call a node by JSON-RPC, at a URL such as `http://USER:PASSWORD@127.0.0.1:8332`."""
    request = {"jsonrpc": "1.0", "id": 1, "method": method, "params": params}
    async with aiohttp.ClientSession() as http, http.post(url, json=request) as reply:
        if reply.status != 200 or (answer := await reply.json())["error"]:
            raise Unavailable(f"the Bitcoin node answers {reply.status}: {await reply.text():.200}")
        return answer["result"]


def digest_of(checkpoint: Checkpoint) -> bytes:
    """Without the signatures, of which each copy may have others."""
    return sha256(checkpoint.body.encode()).digest()


def ends(proof: Timestamp, kind: type) -> Iterator[tuple[Timestamp, Any]]:
    """A proof is a tree of hashes. Yield each part of it at which somebody attests something of this kind."""
    yield from ((proof, each) for each in proof.attestations if isinstance(each, kind))
    for branch in proof.ops.values():
        yield from ends(branch, kind)


def as_ots(proof: Timestamp) -> bytes:
    written = BytesSerializationContext()
    DetachedTimestampFile(OpSHA256(), proof).serialize(written)
    return bytes(written.getbytes())


def from_ots(ots: bytes) -> Timestamp:
    return DetachedTimestampFile.deserialize(BytesDeserializationContext(ots)).timestamp
