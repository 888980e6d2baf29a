"""examples/timestamps.py, with btcd in regtest and a calendar that commits in a real transaction."""

import os
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path

import pytest
import timestamps
from aiohttp import web
from bitcoin.base58 import CBase58Data
from bitcoin.core import CBlock, COutPoint, CTransaction, CTxIn, CTxOut, Hash160
from bitcoin.core.script import OP_RETURN, OP_TRUE, CScript
from foreign_programs import Programs, running
from free_ports import free_ports
from opentimestamps.bitcoin import make_timestamp_from_block
from opentimestamps.core.notary import PendingAttestation
from opentimestamps.core.op import OpAppend, OpSHA256
from opentimestamps.core.serialize import BytesSerializationContext
from opentimestamps.core.timestamp import Timestamp
from virtual import until

from coterie import CoterieError
from coterie.errors import CorruptData
from coterie.ledger.notes import Signer

pytestmark = pytest.mark.nightly

ANYONE = CScript([OP_TRUE])
"""Coins that need no wallet."""
SIGNER = Signer("shop.example/records", bytes(32))


class Calendar:
    """Speaks the protocol of OpenTimestamps. At `/rpc` it repeats what btcd says, but for `changed_byte`."""

    def __init__(self) -> None:
        self.port, self.bitcoin_port = free_ports(), free_ports()
        self.url = f"http://127.0.0.1:{self.port}"
        self.bitcoin = f"http://ann:password@127.0.0.1:{self.bitcoin_port}"
        self.commitments: dict[bytes, Timestamp | None] = {}
        self.too_early = 0
        self.changed_byte: int | None = None

    async def digest(self, request: web.Request) -> web.Response:
        stamp = Timestamp(await request.read())
        commitment = stamp.ops.add(OpAppend(os.urandom(16))).ops.add(OpSHA256())
        commitment.attestations.add(PendingAttestation(self.url))
        self.commitments[commitment.msg] = None
        return response_of(stamp)

    async def timestamp(self, request: web.Request) -> web.Response:
        stamp = self.commitments[bytes.fromhex(request.match_info["commitment"])]
        self.too_early += stamp is None
        return web.Response(status=404, text="Pending") if stamp is None else response_of(stamp)

    async def rpc(self, request: web.Request) -> web.Response:
        asked = await request.json()
        result = await timestamps.ask_bitcoin(self.bitcoin, asked["method"], *asked["params"])
        if asked["method"] == "getblockheader" and self.changed_byte is not None:
            header = bytearray.fromhex(result)
            header[self.changed_byte] ^= 1
            result = header.hex()
        return web.json_response({"result": result, "error": None})

    async def mine(self, count: int) -> CBlock:
        """Return the first of the new blocks."""
        first, *_ = await timestamps.ask_bitcoin(self.bitcoin, "generate", count)
        return CBlock.deserialize(
            bytes.fromhex(await timestamps.ask_bitcoin(self.bitcoin, "getblock", first, 0))
        )

    async def commit(self) -> CBlock:
        """Put the one commitment into a transaction, and return the block that has it."""
        [commitment], coin = self.commitments, (await self.mine(101)).vtx[0]
        change = CTxOut(coin.vout[0].nValue - 10_000, ANYONE.to_p2sh_scriptPubKey())
        spent = CTxIn(COutPoint(coin.GetTxid(), 0), CScript([ANYONE]))
        transaction = CTransaction([spent], [change, CTxOut(0, CScript([OP_RETURN, commitment]))])
        await timestamps.ask_bitcoin(self.bitcoin, "sendrawtransaction", transaction.serialize().hex())
        block = await self.mine(1)
        self.commitments[commitment] = make_timestamp_from_block(commitment, block, 102)
        return block


def response_of(stamp: Timestamp) -> web.Response:
    stamp.serialize(written := BytesSerializationContext())
    return web.Response(body=written.getbytes())


@pytest.fixture
async def calendar(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Calendar]:
    it, served = Calendar(), web.Application()
    served.router.add_post("/digest", it.digest)
    served.router.add_get("/timestamp/{commitment}", it.timestamp)
    served.router.add_post("/rpc", it.rpc)
    await (runner := web.AppRunner(served, access_log=None)).setup()
    await web.TCPSite(runner, "127.0.0.1", it.port).start()
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("LEDGER_KEY", SIGNER.reveal())
    monkeypatch.setattr(timestamps, "CALENDARS", [f"http://127.0.0.1:{free_ports()}", it.url])  # One is down.
    monkeypatch.setattr(timestamps, "PAUSE_S", 0.25)
    yield it
    await runner.cleanup()


async def test_a_checkpoint_is_proven_by_the_header_of_a_block(
    calendar: Calendar, programs: Programs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timestamps, "LOOKS", 1000)
    words = ["--regtest", "--nolisten", "--notls", f"--rpclisten=127.0.0.1:{calendar.bitcoin_port}"]
    words += ["--rpcuser=ann", "--rpcpass=password", "--debuglevel=warn"]
    words += [f"--miningaddr={CBase58Data.from_bytes(Hash160(ANYONE), 196)}"]
    await programs.serve(calendar.bitcoin_port, "btcd", *words)
    async with running(timestamps.app, tmp_path / "data"):
        await timestamps.records.publish("sold: 1 bicycle", id="a")
        await timestamps.ledger.prove("a", wait_s=120)
        await timestamps.stamp_the_latest.trigger()
        await until(lambda: calendar.too_early >= 2)
        await timestamps.stamp_the_latest()  # It is under way.
        block = await calendar.commit()
        await until(lambda: timestamps.stamps.get(f"{1:016}"))
        await timestamps.stamp_the_latest()  # It is done.
        [stamp] = [each.value async for each in timestamps.stamps.scan()]
        checkpoint = await timestamps.ledger.checkpoint()
    assert checkpoint is not None
    assert (stamp.checkpoint, len(calendar.commitments)) == (checkpoint.text, 1)
    assert sha256(checkpoint.body.encode()).digest() in stamp.ots
    for bitcoin in (calendar.bitcoin, f"{calendar.url}/rpc"):
        assert await timestamps.verify(stamp, bitcoin) == datetime.fromtimestamp(block.nTime, UTC)

    other = SIGNER.sign(1, bytes(32))
    with pytest.raises(CorruptData, match="another checkpoint"):
        await timestamps.verify(timestamps.Stamp(other.text, stamp.ots), calendar.bitcoin)
    forged = stamp.ots.replace(*(sha256(each.body.encode()).digest() for each in (checkpoint, other)))
    with pytest.raises(CorruptData, match="no block"):
        await timestamps.verify(timestamps.Stamp(other.text, forged), calendar.bitcoin)
    for calendar.changed_byte in range(80):
        with pytest.raises(CorruptData, match="no block"):
            await timestamps.verify(stamp, f"{calendar.url}/rpc")


async def test_a_run_ends_if_no_calendar_ever_commits(
    calendar: Calendar, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timestamps, "LOOKS", 3)
    async with running(timestamps.app, tmp_path / "data"):
        with pytest.raises(CoterieError, match="no calendar has committed"):
            await timestamps.timestamp.run(SIGNER.sign(1, bytes(32)).text)
        assert (calendar.too_early, [each async for each in timestamps.stamps.scan()]) == (3, [])
