"""The previous release and this one see the same waits, and each finishes work that waited in the other."""

import socket
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from lab.servers.network import reserve_port
from release_programs import Program
from virtual import until

pytestmark = pytest.mark.nightly


CLEARING = """
from dataclasses import dataclass
from coterie import App, receive, step
from coterie.services import export_workflow
from notes import note

app = App("clearing")
approved = app.signal("approved", bool)

@dataclass
class Receipt:
    number: int

@export_workflow(app)
@app.workflow
async def settle() -> Receipt:
    await step(note, "pay")
    await receive(approved)
    return Receipt(7)
"""

BANK = """
from dataclasses import dataclass
from coterie import App, step
from coterie.services import remote_workflow
from notes import note

app = App("bank")

@dataclass
class Receipt:
    number: int

@remote_workflow(app, app="clearing")
async def settle() -> Receipt: ...

async def refund(_: str) -> None:
    await note("refund")

@app.workflow
async def transfer() -> None:
    await step(note, "debit", undo=refund)
    receipt = await step(settle)
    await step(note, f"receipt {receipt.number}")

if __name__ == "__main__":
    transfer.options(id="1").sync.start()
"""

MAILER = """
from pathlib import Path
from coterie import App, step
from coterie.actors import Actor, actor
from coterie.errors import Unavailable
from coterie.events import Topic
from coterie.services import client
from notes import note

app = App("mailer")
signups = Topic(app, "signups", str)

async def send(mail: str) -> None:
    if not Path("cured").exists():
        raise Unavailable("the mail server is down")
    await note(mail)

@app.workflow
async def invite() -> None:
    await step(send, "invitation")

@signups.subscribe(group="greeters")
async def greet(name: str) -> None:
    await send("greeting")

@actor(app)
class Cart(Actor[int]):
    async def abandon(self) -> None:
        self.remind(self._nudge, after_s=0)

    async def _nudge(self) -> None:
        await send("nudge")

if __name__ == "__main__":
    with app.sync:
        invite.options(id="1").sync.start()
        signups.sync.publish("ada")
        app.sync(client(app, Cart).for_key("ada").abandon)()
"""


@pytest.fixture
def address() -> Iterator[str]:
    reserved: list[socket.socket] = []
    yield f"127.0.0.1:{reserve_port(reserved)}"
    for reservation in reserved:
        reservation.close()


@pytest.mark.parametrize("old", ["provider", "caller"])
async def test_a_result_that_the_provider_cannot_read_undoes_nothing(
    old: str, address: str, tmp_path: Path
) -> None:
    with_a_new_field = CLEARING.replace("number: int", "number: int\n    currency: str")
    clearing = Program(tmp_path / "clearing.py", CLEARING, old=old == "provider", COTERIE_HTTP=address)
    broken = Program(tmp_path / "clearing.py", with_a_new_field, old=old == "provider", COTERIE_HTTP=address)
    settings = {"COTERIE_HTTP": "off", "COTERIE_APP_CLEARING_URL": f"http://{address}"}
    bank = Program(tmp_path / "bank.py", BANK, old=old == "caller", **settings)

    def has_met_the_result() -> bool:
        transfer = bank.show("transfer/1")
        assert transfer["ended"] is None
        return "cannot read its result" in transfer["story"]

    with clearing.node():
        with bank.node():
            bank.start_work()
            await until(lambda: "pay" in bank.notes())
        clearing.coterie("runs signal", "approved", "true", "--all", "--yes")
        await until(lambda: "settle/" in clearing.coterie("runs list", "--status=done"))
    assert not has_met_the_result()

    with broken.node(), bank.node():
        await until(has_met_the_result)

    with clearing.node(), bank.node():
        await until(lambda: bank.show("transfer/1")["status"] == "done")
    assert bank.notes() == ["debit", "pay", "receipt 7"]


def keys_of_waits(database: Path) -> list[str]:
    with closing(sqlite3.connect(database)) as connection:
        return [key for (key,) in connection.execute("SELECT key FROM kv WHERE key LIKE '%/stall%'")]


async def test_the_old_release_shows_and_finishes_work_that_has_a_stored_wait(tmp_path: Path) -> None:
    old = Program(tmp_path / "mailer.py", MAILER, old=True, COTERIE_HTTP="off")
    new = Program(tmp_path / "mailer.py", MAILER, old=False, COTERIE_HTTP="off")

    with new.node():
        new.start_work()
        await until(lambda: "and 2 more" in new.long_waits(), 300, every_s=2)
        assert "greeters/signups has waited for the end of an outage" in new.coterie("topics")
        assert old.diagnosis()["nodes"] == 1
        assert "greeters" in old.coterie("topics")
        assert "invite/1" in old.coterie("runs show", "invite/1")
        assert "_nudge" in old.coterie("actors reminders", "--failing")

    with old.node():
        assert new.diagnosis()["nodes"] == 1
        assert "for the end of an outage" in new.long_waits()
        assert "and 2 more" in new.long_waits()
        assert keys_of_waits(new.database)

        (tmp_path / "cured").touch()
        await until(lambda: sorted(old.notes()) == ["greeting", "invitation", "nudge"])
        await until(lambda: old.show("invite/1")["status"] == "done")
        assert new.long_waits() == ""
        await until(lambda: "has waited" not in new.coterie("topics"))
    assert keys_of_waits(new.database) == []


FAMILY = """
from coterie import App, receive, step
from notes import note

app = App("family")
approved = app.signal("approved", bool)

@app.workflow
async def child() -> None:
    await receive(approved)

@app.workflow
async def parent() -> None:
    await step(child.options(id="1"))
    await step(note, "done")

if __name__ == "__main__":
    parent.options(id="1").sync.start()
"""


async def test_a_parent_that_waits_in_the_engine_continues_after_a_rollback(tmp_path: Path) -> None:
    old = Program(tmp_path / "family.py", FAMILY, old=True, COTERIE_HTTP="off")
    new = Program(tmp_path / "family.py", FAMILY, old=False, COTERIE_HTTP="off")
    with new.node():
        new.start_work()
        await until(lambda: old.show("parent/1")["status"] == "waiting")
    with old.node():
        old.coterie("runs signal", "approved", "true", "child/1")
        await until(lambda: old.notes() == ["done"])
