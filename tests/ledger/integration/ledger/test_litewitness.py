"""Three real witnesses cosign a ledger, and refuse it after a restore from a backup."""

import json
import shutil
import subprocess
from base64 import b64encode
from hashlib import sha256
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from foreign_programs import Programs, ask_go, running, sell
from free_ports import free_ports
from ledger_kit import ORIGIN, Sale, Shop, Witness, shop
from virtual import until

from coterie.errors import CorruptData, Unavailable
from coterie.ledger import verify_receipt

pytestmark = pytest.mark.nightly


class Witnesses:
    """Servers of `litewitness` with the keys of the simulated witnesses, which an `ssh-agent` holds."""

    def __init__(self, programs: Programs) -> None:
        self.all = [Witness(number) for number in range(3)]
        self._programs = programs
        self._servers: dict[int, subprocess.Popen[bytes]] = {}
        self._agent = f"{programs.stack.enter_context(TemporaryDirectory())}/agent"  # It must be short.

    async def open(self) -> None:
        await self._programs.serve(self._agent, "ssh-agent", "-D", "-a", self._agent)
        for number, each in enumerate(self.all):
            (file := self._programs.folder / f"{each.name}.key").touch(0o600)
            file.write_bytes(each._key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
            self._programs.run("ssh-add", "-q", str(file), SSH_AUTH_SOCK=self._agent)
            each.port = free_ports()
            await self.start(number)

    async def start(self, number: int) -> None:
        each = self.all[number]
        public = b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + each._key.public_key().public_bytes_raw()
        fingerprint = b64encode(sha256(public).digest()).decode().rstrip("=")
        words = [f"-name={each.name}", f"-db={each.name}.db", f"-listen=127.0.0.1:{each.port}"]
        words += [f"-ssh-agent={self._agent}", f"-key=SHA256:{fingerprint}"]
        self._servers[number] = await self._programs.serve(each.port, "litewitness", *words)

    def kill(self, number: int) -> None:
        self._servers[number].kill()
        self._servers[number].wait()

    def shop(self, origin: str = ORIGIN) -> Shop:
        """Return a program whose key all of them know."""
        it = shop(self._programs.folder / origin, self.all, origin=origin, id=attrgetter("id"))
        for each in self.all:
            log = [f"-db={each.name}.db", f"-origin={origin}"]
            self._programs.run("witnessctl", "add-log", *log)
            self._programs.run("witnessctl", "add-key", *log, f"-key={it.policy.split()[1]}")
        return it

    def sizes(self, origin: str = ORIGIN) -> list[int]:
        """Return what each has cosigned last."""
        listed = "".join(
            self._programs.run("witnessctl", "list-logs", f"-db={it.name}.db") for it in self.all
        )
        return [log["size"] for log in map(json.loads, listed.splitlines()) if log["origin"] == origin]


@pytest.fixture
async def witnesses(programs: Programs) -> Witnesses:
    await (opened := Witnesses(programs)).open()
    return opened


async def cosigners(it: Shop, id_: str) -> list[str]:
    """Return who vouches for an event, in a receipt that both torchwood and Coterie accept."""
    receipt = await it.ledger.prove(id_, wait_s=120)
    question = {"ask": "receipt", "policy": it.policy, "data": receipt.data, "proof": receipt.proof.encode()}
    assert ask_go([question])[0].refusal == ""
    return [line.split()[1] for line in verify_receipt(receipt, it.policy).checkpoint.text.splitlines()[5:]]


async def test_all_witnesses_cosign_the_empty_tree_and_checkpoints_after_a_restart(
    witnesses: Witnesses, tmp_path: Path
) -> None:
    it = witnesses.shop()
    (tmp_path / ORIGIN / "policy").write_text(it.policy.replace("group two 2", "group two all"))
    async with running(it.app, tmp_path / "data"):
        await until(it.ledger.checkpoint)
        empty = await it.ledger.checkpoint()
        assert empty is not None
        assert (empty.size, empty.text.count("— witness")) == (0, 3)
    for first, end in ((0, 5), (5, 600)):  # A new leader signs nothing before the last is cosigned again.
        async with running(it.app, tmp_path / "data"):
            await sell(it, first, end)
            assert await cosigners(it, "0") == ["witness0", "witness1", "witness2"]
            assert witnesses.sizes() == [end] * 3


async def test_sealing_continues_with_one_witness_down_and_waits_with_two(
    witnesses: Witnesses, tmp_path: Path
) -> None:
    it = witnesses.shop()
    async with running(it.app, tmp_path / "data"):
        await sell(it, 0, 5)
        await until(lambda: witnesses.sizes() == [5, 5, 5])
        witnesses.kill(0)
        await sell(it, 5, 300)
        assert await cosigners(it, "299") == ["witness1", "witness2"]
        witnesses.kill(1)
        await it.sales.publish(Sale("300"))

        await until(lambda: witnesses.sizes() == [5, 300, 301])
        with pytest.raises(Unavailable, match="not sealed"):
            await it.ledger.prove("300", wait_s=1)
        await witnesses.start(0)
        assert await cosigners(it, "300") == ["witness0", "witness2"]


@pytest.mark.parametrize(
    ("sold_meanwhile", "why"), [(0, "10 entries, not 5"), (5, "other entries"), (20, "other entries")]
)
async def test_a_restored_backup_raises_the_alarm_and_a_new_origin_continues(
    witnesses: Witnesses, tmp_path: Path, sold_meanwhile: int, why: str
) -> None:
    """After the restore, the tree is smaller than the witnesses know, as large, or larger."""
    it, data, backup = witnesses.shop(), tmp_path / "data", tmp_path / "backup"
    async with running(it.app, data):
        await sell(it, 0, 5)
    shutil.copytree(data, backup, ignore=shutil.ignore_patterns("*.sock"))
    async with running(it.app, data):
        await sell(it, 5, 10)
        await until(lambda: witnesses.sizes() == [10] * 3)

    if sold_meanwhile:  # Only a ledger that asks no witnesses signs a fork.
        alone = shop(tmp_path / "alone", id=attrgetter("id"))
        async with running(alone.app, backup):
            await sell(alone, 50, 50 + sold_meanwhile)
    async with running(it.app, backup):
        with pytest.raises(CorruptData, match=f"different history.*has seen {why}"):
            await it.ledger.prove(5 + sold_meanwhile, wait_s=120)
        assert (await it.ledger.status()).sealed == 5 + sold_meanwhile

    anew = witnesses.shop(f"{ORIGIN}-2")
    async with running(anew.app, backup):
        await sell(anew, 100, 101)
        assert len(await cosigners(anew, "0")) >= 2
        assert await anew.ledger.verify() == 6 + sold_meanwhile
    assert witnesses.sizes() == [10] * 3
