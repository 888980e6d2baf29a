"""The outbox is relayed without an election, whatever happens to the relaying node."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session
from virtual import until, virtual

from coterie import App
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class SilentCluster(Cluster):
    """A killed node stays a member until its lease ends, as behind a pooler."""

    def _report_crash(self, node: object) -> None: ...


class Sender:
    def __init__(self, folder: Path) -> None:
        self.app = App("shop")
        self.database = sa.create_engine(f"sqlite:///{folder}/shop.db", poolclass=sa.NullPool)
        metadata = sa.MetaData()
        self.db = self.app.sqlalchemy(self.database, metadata)
        metadata.create_all(self.database)
        self.ran = Counter[int]()

        @self.app.task
        async def note(number: int) -> None:
            self.ran[number] += 1

        self.note = note

    def count_rows(self) -> int:
        with self.database.connect() as connection:
            return connection.scalar(sa.text("SELECT count(*) FROM coterie_outbox"))

    async def send(self, number: int) -> float:
        """Start a task through the outbox, and return the seconds until its row has moved."""
        time = asyncio.get_running_loop().time
        began = time()
        with Session(self.database) as session, session.begin():
            self.db.start(session, self.note, number)
        await until(lambda: not self.count_rows(), every_s=0.05)
        return time() - began


@virtual
async def test_rows_move_within_five_seconds_of_a_crash_and_then_at_once(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    async with SilentCluster(sender.app, nodes=3, lease_s=3600) as cluster:
        assert await sender.send(0) < 1
        for number in (1, 2):
            await cluster.kill(-1)
            assert await sender.send(number) < 5
            await asyncio.sleep(60)
            assert await sender.send(10 + number) < 1
        await until(lambda: len(sender.ran) == 5)
    assert set(sender.ran.values()) == {1}


@virtual
async def test_the_next_node_relays_at_once_after_a_clean_stop(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    async with Cluster(sender.app, nodes=2, lease_s=3600) as cluster:
        await asyncio.sleep(10)
        await cluster.stop(-1)
        assert await sender.send(0) < 1


@virtual
async def test_rows_that_only_a_new_version_understands_move_during_its_release(tmp_path: Path) -> None:
    old = Sender(tmp_path)
    new = Sender(tmp_path)

    @new.app.task
    async def added(number: int) -> None: ...

    new.note = added
    async with Cluster(old.app, nodes=2, lease_s=3600) as cluster:
        await asyncio.sleep(10)
        cluster.app = new.app
        await cluster.add()
        for number in range(10):
            await asyncio.sleep(1)
            assert await new.send(number) < 10
