"""A Django project with default settings survives what happens to it in production.

Its containers share only PgBouncer in transaction mode, in front of an ordinary PostgreSQL with its JIT. The
oracle uses the project's own tables, and a file in which the tasks record when they begin and end.
For locks, leaders, limits, actors, events and services, see `warehouse_oracle.py`.

One task waits through the outages and the kill for a quota that is used up, and the doctor must name it.
"""

import asyncio
import itertools
import json
import re
import time
from collections import Counter, defaultdict
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import httpx
import lab
import psycopg
import pytest
from containers import Container, Platform, until
from lab.servers.pooler import Pooler
from long_waits import wait_for_finding
from requirements import require_network_namespaces
from warehouse_oracle import Warehouse

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres", "pgbouncer")]

UNFINISHED = ("scheduled", "queued", "retrying", "running", "waiting")
TRANSACTIONS = ("charge", "slow_charge", "refund")
PLAIN_CELERY = ("mail", "long_import")
"""As in Celery, these tasks fail if their worker is killed. All others run again."""


@pytest.fixture(autouse=True)
def _ignore_the_chosen_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """The servers of `make test-all POSTGRES=14` have no JIT."""
    monkeypatch.delenv("COTERIE_LAB_POSTGRES", raising=False)


def ordinary_postgres() -> lab.Cluster:
    """Return Debian's PostgreSQL. Like most managed servers, it keeps statistics of its statements."""
    settings = {"shared_preload_libraries": "pg_stat_statements", "pg_stat_statements.track": "all"}
    return lab.start("postgres", full_build=True, settings=settings)


class Event(NamedTuple):
    kind: str
    container: str
    time: float


class Deployment:
    web: Container

    def __init__(self, folder: Path, database: lab.Cluster, platform: Platform) -> None:
        self.folder = folder
        self.database = database
        self.platform = platform
        self.workers: list[Container] = []
        self.endless_job = ""
        self.killed = ""
        self.killed_at = 0.0
        self.thawed_at = 0.0
        self.restarted_at = 0.0
        self._numbers = itertools.count()
        (folder / "events").touch()

    def events(self) -> defaultdict[str, list[Event]]:
        events = defaultdict(list)
        for line in (self.folder / "events").read_text().splitlines():
            job, kind, container, at = line.split()
            events[job].append(Event(kind, container, float(at)))
        return events

    def column(self, query: str) -> list[str]:
        with psycopg.connect(self.database.url) as connection:
            return [value for (value,) in connection.execute(query)]

    async def request(self, kind: str, query: str = "") -> str:
        job = f"{kind}-{next(self._numbers)}"
        transport = httpx.AsyncHTTPTransport(uds=str(self.web.folder / "socket"), verify=False)
        async with httpx.AsyncClient(transport=transport, timeout=None) as client:
            response = await client.get(f"http://store/{kind}/{job}?{query}")
        response.raise_for_status()
        return job

    async def begin(self, kind: str) -> str:
        """Start a task as soon as the site works, and wait until the task has begun."""
        while True:
            with suppress(httpx.HTTPError):
                job = await self.request(kind)
                await until(lambda job=job: self.events()[job])
                return job
            await asyncio.sleep(0.5)

    async def send_load(self) -> None:
        for number, kind in enumerate(itertools.cycle(("mail", "charge", "notify", "refund"))):
            with suppress(httpx.HTTPError):  # The table of jobs says whether the request has committed.
                await self.request(kind, "rollback" if number % 7 == 0 else "")
            await asyncio.sleep(0.2)

    async def start_worker(self) -> Container:
        return await self.platform.start_worker(gateway=True)

    async def start(self) -> None:
        platform = self.platform
        await platform.manage("migrate", "--run-syncdb")
        started = await asyncio.gather(platform.start_web(), self.start_worker(), self.start_worker())
        self.web, *self.workers = started

    async def exhaust_a_quota(self) -> None:
        """A worker waits for its tasks before it stops, so the worker of this one can only be killed."""
        self.endless_job = await self.begin("declare")

    async def replace_every_process(self) -> None:
        old_web = self.web
        self.web = await self.platform.start_web()
        await old_web.stop()
        # No worker runs for a while, so whatever was not in the database is lost.
        await asyncio.gather(*(worker.stop() for worker in self.workers))
        self.workers = [await self.start_worker(), await self.start_worker()]

    async def add_and_remove_a_worker(self) -> None:
        extra = await self.start_worker()
        await until(lambda: any(events[0].container == extra.name for events in self.events().values()))
        await extra.stop()

    async def stall_the_database(self) -> None:
        await self.database.pause(0)
        await asyncio.sleep(10)
        await self.database.resume(0)
        await self.begin("notify")

    async def freeze_the_database(self) -> None:
        await self.begin("slow_charge")
        await self.database.pause(0)
        await asyncio.sleep(45)
        self.thawed_at = time.time()
        await self.database.resume(0)
        await self.begin("notify")

    async def restart_the_database(self) -> None:
        await self.begin("slow_charge")
        await self.database.stop(0)
        self.restarted_at = time.time()
        await self.database.restart(0)
        await self.begin("notify")

    async def keep_threads_computing(self) -> None:
        job = await self.begin("render")
        await until(lambda: len(self.events()[job]) > 1)

    async def kill_the_worker_of(self, job: str) -> None:
        self.killed = self.events()[job][0].container
        self.platform.containers[self.killed].kill()
        self.killed_at = time.time()
        await until(lambda: len(self.events()[job]) > 1)

    async def final_statuses(self) -> dict[str, str]:
        """Wait until only the endless job is left, and return the status of each run that has stopped."""
        await until(lambda: not self.column("SELECT id FROM coterie_outbox"))
        while set(await self.runs(*UNFINISHED)) - {self.endless_job}:
            await asyncio.sleep(1)
        return await self.runs("done", "failed", "parked", "cancelled")

    async def runs(self, *statuses: str) -> dict[str, str]:
        options = [f"--status={status}" for status in statuses]
        printed = await self.platform.manage("coterie", "runs", "--json", "--limit=100000", *options)
        runs = json.loads(printed)["runs"]
        return {re.search(r"/(\w+-\d+)", run["run"])[1]: run["status"] for run in runs}


async def check_operators_tools(deployment: Deployment) -> None:
    platform = deployment.platform
    nodes = json.loads(await platform.manage("coterie", "status", "--json"))["nodes"]
    assert [node["facts"]["ready"] for node in nodes] == [True, True]
    assert "No problems found. 2 nodes answered." in await platform.manage("coterie", "doctor")
    for worker in deployment.workers:
        assert "cannot reach" not in worker.log.read_text()


async def check_that_the_doctor_names_the_endless_job(deployment: Deployment) -> None:
    coterie = partial(deployment.platform.manage, "coterie")
    finding = await wait_for_finding(coterie, "the rate limit 'customs'")
    assert f"the run declare/{deployment.endless_job}. The last error: " in finding["summary"]


def check_that_nothing_was_compiled(deployment: Deployment) -> None:
    """Compiling a statement takes the server longer than running it a thousand times."""
    with psycopg.connect(deployment.database.url) as connection:
        assert connection.execute("SELECT pg_jit_available()").fetchone() == (True,)
        connection.execute("CREATE EXTENSION pg_stat_statements")
    assert deployment.column("SELECT query FROM pg_stat_statements WHERE jit_functions > 0") == []


def is_excused(deployment: Deployment, job: str, attempt: Event, following: Event) -> bool:
    """Return whether a task may begin again: its worker was killed, or an outage hit its own SQL."""
    if attempt.container == deployment.killed and following.time > deployment.killed_at:
        return True
    outages_end_at = (deployment.thawed_at, deployment.restarted_at)
    is_across_an_outage = any(attempt.time < at < following.time for at in outages_end_at)
    return job.startswith(TRANSACTIONS) and is_across_an_outage


def was_aborted_by_the_freeze(deployment: Deployment, job: str) -> bool:
    """Return whether a Celery task's own SQL failed: PostgreSQL ends a transaction that was idle for 30 s."""
    events = deployment.events()[job]
    if "charge" not in job or [event.kind for event in events] != ["began"]:
        return False
    return deployment.thawed_at - 55 < events[0].time < deployment.thawed_at


def check_outcomes(deployment: Deployment, statuses: dict[str, str]) -> None:
    committed = set(deployment.column("SELECT name FROM store_job"))
    events = deployment.events()
    committed.remove(deployment.endless_job)
    del events[deployment.endless_job]
    assert set(statuses) == committed, "each committed task has a run, and no other task has"
    assert set(events) <= committed
    payments = Counter(deployment.column("SELECT job FROM store_payment"))
    assert payments == Counter(
        job for job in committed if job.startswith(TRANSACTIONS) and statuses[job] == "done"
    )
    for job in committed:
        attempts = [event for event in events[job] if event.kind == "began"]
        for attempt, following in itertools.pairwise(attempts):
            assert is_excused(deployment, job, attempt, following), f"{job} began again: {events[job]}"
        if statuses[job] == "done":
            assert job in payments or events[job][-1].kind == "ended", job
        else:
            assert statuses[job] == "failed", job
            if was_aborted_by_the_freeze(deployment, job):
                continue
            assert job.startswith(PLAIN_CELERY), f"{job} has failed"
            assert {attempt.container for attempt in attempts} <= {deployment.killed}, f"{job} has failed"


async def test_no_task_is_lost_or_repeated(tmp_path_factory: pytest.TempPathFactory) -> None:
    require_network_namespaces()
    folder = tmp_path_factory.mktemp("d")  # The path of a Unix socket must be short.
    async with ordinary_postgres() as database, Pooler(database.addresses[0], size=20) as pooler:
        # Six exports keep their threads until the end, but `--concurrency=2` would give each node only two.
        with closing(Platform(folder, pooler, more_apps="warehouse", COTERIE_THREADS="32")) as platform:
            deployment = Deployment(folder, database, platform)
            await deployment.start()
            warehouse = Warehouse(folder, platform, deployment.column)
            async with asyncio.TaskGroup() as group:
                load = group.create_task(deployment.send_load())
                group.create_task(warehouse.keep_paying(lambda: deployment.workers))
                await check_operators_tools(deployment)
                await deployment.replace_every_process()
                await deployment.exhaust_a_quota()
                exports = await asyncio.gather(*(deployment.begin("long_export") for _ in range(6)))
                await deployment.begin("long_import")
                await asyncio.gather(
                    deployment.add_and_remove_a_worker(), warehouse.check_the_rate_limit(deployment.request)
                )
                async with warehouse.undisturbed():
                    await deployment.begin("newsletter")
                    await deployment.stall_the_database()
                    await deployment.restart_the_database()
                async with warehouse.holding_the_lock():
                    await deployment.freeze_the_database()
                await deployment.keep_threads_computing()
                for job in await deployment.runs("failed", "parked"):
                    assert was_aborted_by_the_freeze(deployment, job), "no worker has been killed yet"
                await deployment.kill_the_worker_of(exports[0])
                load.cancel()
                await warehouse.finish()
            await deployment.web.stop()
            (folder / "finish").touch()
            check_outcomes(deployment, await deployment.final_statuses())
            await warehouse.check_outcomes()
            await check_that_the_doctor_names_the_endless_job(deployment)
            check_that_nothing_was_compiled(deployment)


TOUR = """
from store.tasks import city, lines, long_import, tour

long_import.apply_async(["long_import-0"], task_id="long_import-0")
run = tour.sync.start()
run.signal(city, "Rome")
for item in run.read(lines):
    print(item.value)
"""


async def check_remote_control(deployment: Deployment) -> None:
    """Both commands have Celery's default timeout of one second."""
    platform = deployment.platform
    await until(lambda: deployment.events()["long_import-0"])
    pongs, _ = await asyncio.gather(
        platform.celery("inspect", "ping", "--json"),
        platform.celery("control", "terminate", "SIGTERM", "long_import-0"),
    )
    assert list(json.loads(pongs).values()) == [{"ok": "pong"}] * 2
    query = "SELECT status FROM coterie.runs WHERE id LIKE 'long_import-0%'"
    await until(lambda: deployment.column(query) != ["running"])
    assert deployment.column(query) == ["cancelled"]
    # A worker waits for its tasks before it stops, and this one would never end by itself.
    await asyncio.gather(*(worker.stop() for worker in deployment.workers))
    assert [event.kind for event in deployment.events()["long_import-0"]] == ["began"]


async def test_signals_outputs_the_console_and_remote_control_work_across_containers(tmp_path: Path) -> None:
    require_network_namespaces()
    async with ordinary_postgres() as database, Pooler(database.addresses[0], size=20) as pooler:
        with closing(Platform(tmp_path, pooler)) as platform:
            await platform.manage("migrate", "--run-syncdb")
            deployment = Deployment(tmp_path, database, platform)
            deployment.workers += await asyncio.gather(
                platform.start_worker(gateway=True),
                platform.start_worker(),
            )
            assert "Greetings from Rome" in await platform.manage("shell", "--command", TOUR)
            login = "coterie", "security", "login", "ada", "--role=coterie-observer"
            bearer = {"authorization": "Bearer " + (await platform.manage(*login)).partition("#")[2].strip()}
            cookie = deployment.workers[0].post("/login/link", None, bearer).headers["set-cookie"]
            session = {"cookie": cookie.partition(";")[0]}
            nodes = deployment.workers[0].post("/console/api/nodes", {}, session).raise_for_status().json()
            assert [node["answers"] for node in nodes] == [True, True]
            assert not deployment.workers[1].listening_ports()
            assert not list(deployment.workers[1].folder.iterdir())
            await check_remote_control(deployment)
            check_that_nothing_was_compiled(deployment)


def rotate_password(pooler: Pooler, old: str, new: str) -> None:
    """Change the password, and end the sessions that have used the old one."""
    url = f"postgresql://postgres:{old}@{pooler.address}/pgbouncer"
    with psycopg.connect(url, autocommit=True) as console:
        pooler.set_password(new)
        for command in ("RELOAD", "KILL coterie", "RESUME coterie"):
            console.execute(command)


async def test_beat_and_a_worker_survive_a_restart_and_a_rotated_password(tmp_path: Path) -> None:
    require_network_namespaces()
    (tmp_path / "password").write_text("first")

    async def let_a_job_fall_due() -> None:
        (tmp_path / "due").touch()
        await until(lambda: not (tmp_path / "due").exists())

    def jobs_ended() -> int:
        return sum(event.kind == "ended" for event in deployment.events()["digest"])

    async with ordinary_postgres() as database, Pooler(database.addresses[0], password="first") as pooler:
        with closing(Platform(tmp_path, pooler, DATABASE_BACKEND="vault")) as platform:
            await platform.manage("migrate", "--run-syncdb")
            deployment = Deployment(tmp_path, database, platform)
            beat = platform.start_beat()
            await beat.wait_for((tmp_path / "beat-is-ticking").exists)
            worker = await platform.start_worker(gateway=True)

            rotate_password(pooler, "first", "second")
            await let_a_job_fall_due()
            await worker.wait_for(lambda: "cannot log in to the engine" in worker.log.read_text())
            assert worker.readiness().status_code == 503
            (tmp_path / "password").write_text("second")
            await until(lambda: jobs_ended() == 1 and worker.readiness().is_success)

            await database.stop(0)
            await let_a_job_fall_due()
            await asyncio.sleep(3)  # Longer than Celery's own retries.
            await database.restart(0)
            await until(lambda: jobs_ended() >= 2)
            assert len(deployment.column("SELECT id FROM coterie.runs")) == 2
