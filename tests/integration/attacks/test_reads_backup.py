"""An attacker has the engine's files."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest

from coterie import App, Retry, Transaction, idempotency_key, idempotent, step
from coterie.access import EncryptionKeys
from coterie.errors import CorruptData, InvalidArgument, InvalidConfiguration, Unavailable
from coterie.kernel.results import EncryptedResults
from coterie.node.compatibility import compare
from coterie.ports.log import Record
from coterie.ports.store import Commit, Put
from coterie.security.rekey import rekey
from coterie.testing import Cluster

pytestmark = pytest.mark.exhaustive

OLD = "o" * 32


class Clinic:
    """An app with encrypted values."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.url = folder, f"sqlite:///{folder}/clinic.db"
        self.app = App("clinic")
        self.keys = EncryptionKeys(OLD)
        self.notes = self.app.map("notes", str, encrypt=self.keys)
        self.visits = self.app.topic("visits", str, partitions=1, encrypt=self.keys)

    def stolen(self) -> bytes:
        return b"".join(each.read_bytes() for each in self.folder.glob("clinic.db*") if each.is_file())


@pytest.fixture
def clinic(tmp_path: Path) -> Clinic:
    return Clinic(tmp_path)


async def test_the_files_show_keys_but_no_values(clinic: Clinic) -> None:
    app, notes, visits = clinic.app, clinic.notes, clinic.visits
    clinic.keys.accept_plaintext = True  # So that a leak is caught by the files, and not by a read.

    @app.transactional
    async def admit(txn: Transaction, illness: str) -> None:
        txn.put(notes, "bob", illness)
        assert await txn.get(notes, "bob") == (await txn.scan(notes, "bob"))[0].value == illness
        txn.publish(visits, illness)

    @visits.subscribe(group="filing", retry=Retry(attempts=1), start="earliest")
    async def file(illness: str) -> None:
        await notes.update("cid", lambda _: illness)  # Its result also goes into the handler's journal.
        raise ValueError

    @app.workflow(encrypt=clinic.keys)
    async def treat(illness: str) -> str:
        await step(admit, illness)
        return illness

    async with Cluster(app, nodes=1, engine=clinic.url, lease_s=60):
        await notes.put("lovelace", "measles")
        await visits.publish("measles", after_s=3600)
        assert await treat("measles") == "measles"
        async for letter in visits.dead_letters.read(start="earliest"):
            assert letter.value == "measles"
            break
        assert [item.value async for item in notes.scan()] == ["measles"] * 3
        stolen = clinic.stolen()
    assert [word.encode() in stolen for word in ("lovelace", "measles", OLD)] == [True, False, False]


async def test_stored_results_are_encrypted_too(clinic: Clinic) -> None:
    app, attempts, done = clinic.app, list[str](), asyncio.Queue[str]()
    app.encrypt_results(clinic.keys)
    clinic.keys.accept_plaintext = True

    @app.transactional
    async def look_up(txn: Transaction) -> str:
        return await txn.get(clinic.notes, "ada", "")

    @app.service
    class Desk:
        @idempotent
        async def ask(self) -> str:
            attempts.append(await look_up())
            if len(attempts) == 1:  # The second attempt reads the journal.
                raise Unavailable
            return attempts[-1]

    @clinic.visits.subscribe(group="filing", start="earliest")
    async def file(_: str) -> None:
        done.put_nowait(await look_up())

    desk = app.client(Desk)
    async with Cluster(app, nodes=1, engine=clinic.url, lease_s=60):
        await clinic.notes.put("ada", "measles")
        await clinic.visits.publish("")
        with idempotency_key("once"):
            with suppress(Unavailable):
                await desk.ask()
            assert await desk.ask() == await desk.ask() == await done.get() == "measles"
        leaked = b"measles" in clinic.stolen()
    assert (attempts, leaked) == (["measles"] * 2, False)


async def test_a_value_cannot_be_moved_or_changed(clinic: Clinic) -> None:
    async with clinic.app.connect("memory:") as connection:
        store = connection.runtime.ports.store
        await clinic.notes.put("ada", "measles")
        (entry,) = (await store.scan("clinic/map/")).entries
        await store.commit(Commit((Put(f"{entry.key}m", entry.value), Put(entry.key, entry.value[:-1]))))
        for key in ("adam", "ada"):
            with pytest.raises(CorruptData, match="wrong place"):
                await clinic.notes.get(key)
        assert [(each.state, each.values) for each in await rekey(connection.runtime)] == [("unreadable", 2)]
        with pytest.raises(InvalidArgument, match="wrong place"):
            clinic.visits.decode(Record(clinic.visits.outgoing("measles", "ada").value, "eve"))


async def test_plaintext_in_the_engine_is_refused(clinic: Clinic) -> None:
    async def treat(illness: str) -> str:
        return illness

    forger = App("clinic")  # It has the engine's password, but no key.
    notes, visits = forger.map("notes", str), forger.topic("visits", str, partitions=1)
    forged, real = forger.workflow(treat), clinic.app.workflow(encrypt=clinic.keys)(treat)
    handled: asyncio.Queue[str] = asyncio.Queue()

    @clinic.visits.subscribe(group="filing", start="earliest")
    async def file(illness: str) -> None:
        handled.put_nowait(illness)

    async with Cluster(forger, nodes=1, engine=clinic.url, lease_s=60):
        await notes.put("ada", "forged")
        await visits.publish("forged")
        await forged.options(id="large").run("forged" * 10_000)
        await forged.options(id="small").run("forged")
    async with forger.connect(clinic.url):
        await forged.options(id="due").start("forged")
    async with clinic.app.connect(clinic.url) as connection:
        await real.options(id="real").start("real" * 10_000)
        await clinic.visits.publish("real")
        assert [(each.place, each.state, each.values) for each in await rekey(connection.runtime)] == [
            ("map notes", "unreadable", 1),  # Encrypting it would make it look genuine.
            ("topic visits", "remaining", 1),
            ("workflow treat", "remaining", 3),
        ]
        with pytest.raises(Unavailable, match="not encrypted"):
            await EncryptedResults(clinic.keys, connection.runtime.ports.entropy).read(b"\xa6forged")
    async with Cluster(clinic.app, nodes=1, engine=clinic.url, lease_s=60):
        for read in (
            lambda: clinic.notes.get("ada"),
            real.handle("small").result,
            real.handle("large").result,
        ):
            with pytest.raises(CorruptData, match="not encrypted"):
                await read()
        assert await handled.get() == "real"
        await real.handle("real").result()  # The forged run before it holds nobody up.
        assert not (await real.runs().read("treat/due")).began


async def test_encryption_is_turned_on_and_off_in_steps(clinic: Clinic) -> None:
    apps = [App("clinic") for _ in range(4)]
    between = EncryptionKeys(OLD, decrypt_only=True), EncryptionKeys(OLD, accept_plaintext=True)
    for app, keys in zip(apps, (None, *between, clinic.keys), strict=True):
        app.map("notes", str, encrypt=keys)
    for old, new in ((0, 2), (0, 3), (1, 3), (2, 0), (3, 0), (3, 1)):
        assert [str(each.verdict) for each in compare(apps[old], apps[new])] == ["two steps"]
    for writer, reader in pairwise(apps + apps[-2::-1]):
        assert not compare(writer, reader)
        async with writer.connect(clinic.url) as connection:
            await writer.maps["notes"].put(str(apps.index(writer)), "measles")
            await rekey(connection.runtime)
        async with reader.connect(clinic.url):
            assert {item.value async for item in reader.maps["notes"].scan()} == {"measles"}


def test_what_would_store_plaintext_is_refused(clinic: Clinic) -> None:
    with pytest.raises(InvalidConfiguration, match="neither encrypted"):
        clinic.app.view(clinic.visits, into=clinic.app.map("last", str), fold=max, initial="", key=str)
