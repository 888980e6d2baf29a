"""Two busy apps are upgraded from the previous release of Coterie, and rolled back, without a stop.

This proves the policy: run `migrate`, then replace processes in any order. Consecutive minor releases run
together, also across apps. To roll back, deploy the previous release.

The oracle reads the row that each effect writes, which names the release that wrote it.

An app that calls a service has peers. They notice a kill at once, so no run waits for the lease.

One run of the depot waits for a carrier that never comes back. The depot is the first process to be upgraded,
so the minute after which the doctor reports that wait overlaps the upgrade and the rollback.
"""

import asyncio
import itertools
import json
import socket
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import lab
import psycopg
import pytest
from benchmarks.cluster.upgrade import LATER_ADDITIONS
from lab.servers.network import reserve_port
from lab.servers.pooler import Pooler
from long_waits import long_waits, wait_for_finding
from rolling_platform import Database, Effect, Platform, Process, Release

from coterie._core.engines.postgres.migrations import PostgresMigrations

# About 20 processes start, so a machine that is ten times slower needs more than the usual ten minutes.

pytestmark = [pytest.mark.ci, pytest.mark.timeout(1500)]

APPS = ("shop", "depot")
UNFINISHED = ("scheduled", "queued", "running", "retrying", "waiting", "parked")
START_THE_PICKUP = "from depot.tasks import pickup; pickup.options(id='0').sync.start(0)"
PICKUP_EFFECTS = {("booked", 0), ("unbooked", 0)}


def is_declined(order: int) -> bool:
    return order % 5 == 0


def effects_of(orders: Iterable[int]) -> set[tuple[str, int]]:
    always = ("placed", "reserved", "before the error", "after the error", "label", "mail", "counted")
    expected = set()
    for order in orders:
        ending = ("put back",) if is_declined(order) else ("sent", "called", "completed")
        expected |= {(kind, order) for kind in always + ending}
    return expected


class Deployment:
    web: Process
    depot: Process
    workers: list[Process]

    def __init__(self, platform: Platform) -> None:
        self.platform = platform
        self.orders: list[int] = []
        self.kills: list[int] = []
        self.is_open = True
        self._numbers = itertools.count(1)

    def books(self) -> dict[tuple[str, int], Effect]:
        """Return the effects of both apps by their kind and number. None may ever be there twice."""
        effects = [effect for database in self.platform.databases.values() for effect in database.effects()]
        counts = Counter((effect.kind, effect.number) for effect in effects)
        repeated = [effect for effect in effects if counts[effect.kind, effect.number] > 1]
        assert not repeated
        return {(effect.kind, effect.number): effect for effect in effects}

    def ticks(self) -> set[int]:
        return {number for kind, number in self.books() if kind == "tick"}

    async def wait_for(self, effects: set[tuple[str, int]]) -> None:
        try:
            await self.platform.until(lambda: effects <= self.books().keys())
        except asyncio.CancelledError:
            print("Still missing:", sorted(effects - self.books().keys()))
            raise

    def new_order(self, *, declined: bool | None = None) -> int:
        order = next(each for each in self._numbers if declined in (None, is_declined(each)))
        self.orders.append(order)
        return order

    async def place(self, *, declined: bool | None = None) -> int:
        order = self.new_order(declined=declined)
        await self.web.request(f"place {order}")
        return order

    async def pay(self, order: int) -> None:
        await self.web.request(f"pay {order}")

    async def complete_an_order(self) -> int:
        order = await self.place(declined=False)
        await self.pay(order)
        await self.wait_for(effects_of([order]))
        return order

    def backlog(self) -> int:
        """Count the orders whose Celery task has yet to run."""
        return len({("mail", order) for order in self.orders} - self.books().keys())

    async def send_load(self) -> None:
        while self.is_open:
            await self.platform.until(lambda: self.backlog() < 10)  # A slow machine gets less load.
            order = await self.place()
            await asyncio.sleep(2)
            await self.pay(order)

    async def migrate(self, release: Release) -> None:
        await asyncio.gather(*(self.platform.manage(app, release, "migrate", "--run-syncdb") for app in APPS))

    async def start(self) -> None:
        await self.migrate("old")
        self.depot = await self.platform.start_depot("old")
        self.workers = [await self.platform.start_worker("old") for _ in range(2)]
        self.web = await self.platform.start_web("old")

    @asynccontextmanager
    async def open_transaction(self) -> AsyncIterator[str]:
        """Keep a transaction with starts open in the old release, and yield its process id in PostgreSQL."""
        web = await self.platform.start_web("old")
        order = self.new_order()
        yield await web.request(f"place_slowly {order}")
        await web.request("commit")
        await web.finish()
        await self.pay(order)

    async def migrate_as_a_later_release_would(self) -> None:
        """Change the table of runs, which has to wait for an open transaction. Work must go on meanwhile."""
        database = self.platform.databases["shop"]
        database.query("UPDATE coterie.meta SET routines = routines - 1 RETURNING routines")
        migrations = PostgresMigrations(database.location, additions=LATER_ADDITIONS)
        reports: list[str] = []
        async with asyncio.TaskGroup() as group, self.open_transaction() as pid:
            migrating = group.create_task(migrations.apply(reports.append))
            await self.platform.until(lambda: migrating.done() or f"process {pid} " in "".join(reports))
            await self.complete_an_order()
            assert not migrating.done(), reports
        index = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'coterie.run_rows_later'::regclass"
        assert database.query(index) == [(True,)]

    async def replace_depot(self, release: Release) -> None:
        await self.depot.stop()  # It has no load balancer, so calls wait for its successor.
        self.depot = await self.platform.start_depot(release)

    async def replace_web(self, release: Release) -> None:
        successor = await self.platform.start_web(release)
        replaced, self.web = self.web, successor
        await replaced.finish()

    async def begin_a_task_that_hangs(self) -> tuple[int, Process]:
        """Return the task's number and its worker. Only the other release than the web's can finish it."""
        number = next(self._numbers)
        self.kills.append(number)
        await self.web.request(f"hang {number}")
        await self.wait_for({("before the kill", number)})
        name = self.books()["before the kill", number].process
        return number, next(worker for worker in self.workers if worker.name == name)

    async def roll(self, source: Release, target: Release) -> None:
        """Replace all processes. One worker is stopped, and the other is killed."""
        await self.replace_depot(target)
        early = await self.complete_an_order()
        assert self.releases(early, "called", "sent") == [source, target]

        accepted = await self.place(declined=False)
        declined = await self.place(declined=True)
        await self.wait_for({("reserved", accepted), ("reserved", declined)})
        interrupted, victim = await self.begin_a_task_that_hangs()
        [other] = [worker for worker in self.workers if worker is not victim]

        await self.replace_web(target)
        await self.complete_an_order()  # The web process is ahead of all workers.
        first = await self.platform.start_worker(target)
        await other.stop()
        await self.platform.until(lambda: first.name in {each.process for each in self.books().values()})
        await self.complete_an_order()  # A worker of each release is running.
        victim.kill()
        self.workers = [first, await self.platform.start_worker(target)]

        await self.pay(accepted)
        await self.pay(declined)
        await self.wait_for({("after the kill", interrupted), *effects_of(self.orders)})
        assert self.releases(interrupted, "before the kill", "after the kill") == [source, target]
        assert self.releases(accepted, "reserved", "completed") == [source, target]
        assert self.releases(declined, "reserved", "put back") == [source, target]

    async def start_the_pickup(self) -> None:
        await self.platform.manage("depot", "old", "shell", "-c", START_THE_PICKUP)
        await self.see_the_pickup_wait()

    async def see_the_pickup_wait(self) -> None:
        """Wait until the current depot has met the outage, and has tried again."""
        await self.platform.until(lambda: self.platform.calls_to_the_carrier(self.depot) >= 2)

    async def give_up_the_pickup(self) -> None:
        """The new doctor names the wait that its release has stored, and the old release ends the run."""
        old = partial(self.platform.manage, "depot", "old", "coterie")
        new = partial(self.platform.manage, "depot", "new", "coterie")
        finding = await wait_for_finding(new, "the end of an outage")
        assert "the run pickup/0. The last error: the carrier has closed down" in finding["summary"]
        await old("runs", "cancel", "pickup/0")
        await self.wait_for(PICKUP_EFFECTS)
        while "pickup/0" not in await old("runs", "list", "--status=cancelled"):
            assert "pickup/0" not in await old("runs", "list", "--status=parked", "--status=failed")
        assert self.releases(0, "booked", "unbooked") == ["old", "old"]
        assert await long_waits(new) == []

    def releases(self, number: int, *kinds: str) -> list[Release]:
        books = self.books()
        return [books[kind, number].release for kind in kinds]

    async def runs(self, *statuses: str) -> list[str]:
        """Return the task of each run with such a status, except for the schedule, which never ends."""
        options = [f"--status={status}" for status in statuses]
        output = await self.platform.manage("shop", "old", "coterie", "runs", "list", "--json", *options)
        tasks = [run["task"] for run in json.loads(output)["runs"]]
        return [task for task in tasks if not task.startswith("schedule.")]

    async def audit(self) -> None:
        expected = effects_of(self.orders)
        expected |= set(itertools.product(("before the kill", "after the kill"), self.kills))
        ticks = self.ticks()
        await self.wait_for(expected | {("tick", tick) for tick in range(min(ticks), max(ticks) + 2)})
        shop = self.platform.databases["shop"]
        await self.platform.until(lambda: not shop.query("SELECT id FROM coterie_outbox"))
        while await self.runs(*UNFINISHED):
            assert not await self.runs("parked")
        books = {key: effect for key, effect in self.books().items() if key not in PICKUP_EFFECTS}
        assert {(kind, number) for kind, number in books if kind != "tick"} == expected
        kinds = {kind for kind, _ in books}
        done_by = {(effect.kind, effect.release) for effect in books.values()}
        assert done_by == set(itertools.product(kinds, ("old", "new")))


@pytest.fixture
async def platform(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Platform]:
    async with AsyncExitStack() as stack:
        databases = {app: Database(str(tmp_path / f"{app}.db")) for app in APPS}
        if request.param == "postgres":
            server = await stack.enter_async_context(lab.start("postgres"))
            pooler = await stack.enter_async_context(Pooler(server.addresses[0], size=20))
            with psycopg.connect(server.url, autocommit=True) as connection:
                for app in APPS:
                    connection.execute(f"CREATE DATABASE {app}")
            databases = {app: Database(f"postgresql://postgres@{pooler.address}/{app}") for app in APPS}
        reserved: list[socket.socket] = []
        platform = Platform(tmp_path, databases, depot_port=reserve_port(reserved))
        for reservation in reserved:
            stack.enter_context(reservation)
        stack.callback(platform.close)
        yield platform


@pytest.mark.parametrize(
    "platform",
    [
        pytest.param("postgres", marks=pytest.mark.servers("postgres", "pgbouncer")),
        pytest.param("sqlite", marks=pytest.mark.nightly),
    ],
    indirect=True,
)
async def test_each_effect_happens_once_during_an_upgrade_and_its_rollback(platform: Platform) -> None:
    deployment = Deployment(platform)
    await deployment.start()
    async with asyncio.TaskGroup() as group:
        group.create_task(deployment.send_load())
        await asyncio.gather(deployment.complete_an_order(), deployment.start_the_pickup())
        await deployment.migrate("new")
        if platform.databases["shop"].is_postgres:  # On SQLite, an open transaction stops all other writers.
            for database in platform.databases.values():
                assert not (await PostgresMigrations(database.location).plan()).sql
            await deployment.migrate_as_a_later_release_would()
        await deployment.roll("old", "new")
        await deployment.see_the_pickup_wait()
        await deployment.migrate("old")  # The previous deployment runs its own `migrate` again.
        await deployment.roll("new", "old")
        await deployment.see_the_pickup_wait()
        deployment.is_open = False
    await asyncio.gather(deployment.audit(), deployment.give_up_the_pickup())
