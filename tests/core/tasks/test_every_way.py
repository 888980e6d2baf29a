"""The same holds for a task however it is started and wherever it runs."""

import asyncio
import decimal
import importlib.util
import logging
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from coterie import Authorizer, Principal, RunInfo, acting_as
from coterie.errors import NotFound, PermissionDenied, RemoteError, TooLarge
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

ADA, BOB = Principal("user", "ada"), Principal("user", "bob")
STARTS = ["direct", "sync", "outbox", "map", "schedule"]
PLACES = ["loop", "thread", "process"]
LIMITS = {"schedule": 4096, "http": 2**20}
"""Sizes of arguments in bytes, where they are lower than the 64 MiB of a run. The guides name them."""


class OnlyAda(Authorizer):
    def check(self, who: Principal, action: str, *rest: Any) -> str:
        return "only Ada may" if action == "start" and who != ADA else super().check(who, action, *rest)


class Shop:
    """A fresh copy of the program in `every_way.py`, and one method for each way to start a task."""

    cluster = Cluster

    def __init__(self, folder: Path, program: ModuleType, place: str) -> None:
        self.folder, self.app, self.task = folder, program.app, getattr(program, place)
        self.customer = program.customer
        self.engine, metadata = sa.create_engine(f"sqlite:///{folder}/shop.db"), sa.MetaData()
        self.db = self.app.sqlalchemy(self.engine, metadata)
        metadata.create_all(self.engine)
        self.schedules = self.app.schedules(self.task)
        self.failures: list[tuple[BaseException, RunInfo]] = []
        self.app.on_failure(lambda error, run: self.failures.append((error, run)))
        self.count = 0
        self.restrict()

    def restrict(self) -> None:
        self.app.authorizer = OnlyAda()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with self.cluster(
            self.app, nodes=1, engine=f"sqlite:///{self.folder}/engine.db", lease_s=60, processes=1
        ) as cluster:
            self.node = cluster.nodes[0]
            yield
        self.engine.dispose()

    async def run(self, start: str, order: str, who: Principal = ADA) -> Any:
        """Start the task in one way, from code with a context of its own, and return the result."""

        async def as_caller() -> Any:
            self.customer.set("the caller")
            with acting_as(who), decimal.localcontext(prec=5):
                return await getattr(self, start)(order, who)

        self.count += 1
        return await asyncio.create_task(as_caller())

    async def direct(self, order: str, _: Principal) -> Any:
        return await self.task(order)

    async def sync(self, order: str, _: Principal) -> Any:
        return await asyncio.to_thread(lambda: self.task.sync(order))

    async def outbox(self, order: str, _: Principal) -> Any:
        def commit() -> Any:
            with Session(self.engine) as session, session.begin():
                return self.db.start(session, self.task, order)

        return await (await asyncio.to_thread(commit)).result()

    async def map(self, order: str, _: Principal) -> Any:
        batch = await self.task.map(["an earlier input", order], chunk=2)
        return await batch.reduce(lambda _, last: last, None)

    async def schedule(self, order: str, _: Principal) -> Any:
        await self.schedules.add(name := f"often-{self.count}", order, every_s=0.2)
        while not (runs := [each for each in await self.task.find() if each.id.startswith(f"{name}@")]):
            await asyncio.sleep(0.01)
        await self.schedules.remove(name)
        return await self.task.handle(runs[0].id).result()


def load(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    spec = importlib.util.spec_from_file_location("every_way", Path(__file__).with_name("every_way.py"))
    assert spec is not None
    assert spec.loader is not None
    monkeypatch.setitem(sys.modules, spec.name, program := importlib.util.module_from_spec(spec))
    spec.loader.exec_module(program)
    return program


@pytest.fixture(params=PLACES)
def shop(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    return Shop(tmp_path, load(monkeypatch), request.param)


async def behaves_as_always(shop: Shop, start: str, caplog: pytest.LogCaptureFixture) -> None:
    async with shop.running():
        for order, attempt in (("first secret", "1"), ("flaky", "2")):
            seen = await shop.run(start, order)
            assert (seen["customer"], seen["precision"]) == ("nobody", "28"), "its context is clean"
            assert (seen["order"], seen["principal"]) == (order, "user:ada")
            assert (seen["name"], seen["attempt"]) == (shop.task.name, attempt)
            assert (await shop.task.handle(seen["id"]).status()).status == "done"
        assert shop.failures == [], "an attempt that is retried is no failure"

        with pytest.raises(PermissionDenied):
            await shop.run(start, "first", BOB)

        assert await shop.run(start, "x" * min(100_000, LIMITS.get(start, 2**26) // 2))
        if start in LIMITS or shop.task.name == "loop":  # The check comes before the choice of a place.
            with pytest.raises(TooLarge):
                await shop.run(start, "x" * (LIMITS.get(start, 2**26) + 1))

        for order, kind, name in (
            ("bug", RemoteError, "ZeroDivisionError"),
            ("missing", NotFound, "NotFound"),
        ):
            with pytest.raises(kind) as raised:
                await shop.run(start, order)
            stored = "".join(raised.value.__notes__)
            assert ("look_up_the_rate" in stored, name in stored) == (True, True)
            run = next(run for error, run in shop.failures if raised.value.message in str(error))
            subject = f"the task {shop.task.handle(run.id).path} failed"
            [line] = [each for each in caplog.records if each.getMessage().startswith(subject)]
            assert "look_up_the_rate" in logging.Formatter().format(line)
            assert (line.levelname, line.coterie_principal) == ("ERROR", "user:ada")

        # Another process reads the files: closing one in this process would drop the locks of SQLite.
        names = [str(each) for each in shop.folder.iterdir() if each.is_file()]
        # A rollback journal may have been deleted by now.
        cat = await asyncio.to_thread(subprocess.run, ["cat", *names], capture_output=True, check=False)
        files = cat.stdout
        assert f"/run/{shop.task.name}/".encode() in files
        assert (b"first secret" in files, b"look_up_the_rate" in files) == (False, False)


@pytest.mark.parametrize("start", STARTS)
async def test_a_task_behaves_the_same_however_it_is_started(
    shop: Shop, start: str, caplog: pytest.LogCaptureFixture
) -> None:
    await behaves_as_always(shop, start, caplog)


@pytest.mark.parametrize("shop", ["process"], indirect=True)
async def test_a_worker_logs_as_its_node_does(shop: Shop, capfd: pytest.CaptureFixture[str]) -> None:
    async with shop.running():
        await shop.run("direct", "tea")
    assert re.search(r" WARNING ways: working run=process/\w+ principal=user:ada", capfd.readouterr().err)
