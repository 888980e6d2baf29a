"""A Django project: examples/django_shop, and the app in django_project/ that tries everything else.

Django's settings belong to a whole process, so each test starts processes of its own.
"""

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import sqlalchemy as sa
from core.sql.commit_faults import FAULTS, Fault, Nodes
from virtual import until

pytestmark = pytest.mark.ci

ROOT = Path(__file__).parents[4]
SHOP, PROBE = ROOT / "examples" / "django_shop", Path(__file__).with_name("django_project")
MANAGE = str(SHOP / "manage.py")

POSTGRES = pytest.param("postgresql+psycopg", marks=pytest.mark.servers("postgres"))
on_both = pytest.mark.parametrize("urls", ["sqlite+pysqlite", POSTGRES], indirect=True)
on_postgres = pytest.mark.parametrize("urls", [POSTGRES], indirect=True)


class Project:
    """Runs the commands of the project in a folder, with the database at `url`."""

    def __init__(self, url: sa.URL, folder: Path) -> None:
        self.url, self.folder = url, folder

    def environment(self, url: sa.URL | None = None) -> dict[str, str]:
        url = url or self.url
        paths = os.pathsep.join(map(str, (SHOP, PROBE, ROOT / "src")))
        chosen = {**os.environ, "PYTHONPATH": paths, "DJANGO_SETTINGS_MODULE": "probe_settings"}
        if url.get_backend_name() == "postgresql":
            parts = {"HOST": url.host, "PORT": url.port, "USER": url.username, "PASSWORD": url.password}
            parts |= {"DATABASE": url.database, "SSLMODE": "disable"}
            chosen |= {f"PG{name}": str(value) for name, value in parts.items() if value}
        return chosen

    def run(self, *words: str, status: int = 0) -> str:
        command, environment = [sys.executable, *words], self.environment()
        ran = subprocess.run(
            command, cwd=self.folder, env=environment, capture_output=True, text=True, check=False
        )
        assert ran.returncode == status, ran.stdout + ran.stderr
        return ran.stdout if status == 0 else ran.stderr

    @contextmanager
    def started(self, *words: str, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
        with subprocess.Popen(
            [sys.executable, *words], cwd=self.folder, env=self.environment(), **options
        ) as process:
            try:
                yield process
            finally:
                process.terminate()

    def node(self) -> Any:
        return self.started(MANAGE, "coterie", "run", "--http", "off", "--processes", "1", "--lease-s", "2")

    @asynccontextmanager
    async def served(self, application: str) -> AsyncIterator[httpx.AsyncClient]:
        with socket.create_server(("127.0.0.1", 0)) as listening:
            options = f"--bind=fd://{listening.fileno()}", "--preload", "--workers=2", "--timeout=0"
            options += ("--no-control-socket",)
            with self.started("-m", "gunicorn", *options, application, pass_fds=[listening.fileno()]):
                address = f"http://127.0.0.1:{listening.getsockname()[1]}"
                async with httpx.AsyncClient(base_url=address, timeout=None) as http:
                    yield http

    def sql(self, statement: str) -> list[Any]:
        with sa.create_engine(self.url, poolclass=sa.NullPool).connect() as connection:
            return [tuple(row) for row in connection.execute(sa.text(statement))]


@pytest.fixture
def project(urls: tuple[sa.URL, sa.URL], tmp_path: Path) -> Project:
    url = urls[0]
    if url.get_backend_name() == "sqlite":
        return Project(url.set(database=str(tmp_path / "shop.sqlite3")), tmp_path)
    # The database is also the engine, so the tests cannot share one.
    server = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    with server.connect() as connection:
        connection.execute(sa.text(f"CREATE DATABASE {url.username}"))
    return Project(url.set(database=url.username), tmp_path)


SCHEMAS = "SELECT nspname FROM pg_namespace WHERE nspname = 'coterie'"


@on_postgres
def test_the_database_is_the_default_engine_and_migrate_prepares_it(project: Project) -> None:
    project.run(MANAGE, "migrate")
    assert project.sql(SCHEMAS) == [("coterie",)]
    shown = json.loads(project.run(MANAGE, "coterie", "config", "--json"))["engine"]
    assert shown == {"value": f"postgresql:///{project.url.database}", "source": "the database 'default'"}
    project.run(MANAGE, "shell", "-c", "from probe.tasks import *; note.sync.options(id='first').start('a')")
    assert "first" in project.run(MANAGE, "coterie", "runs", "--json")
    assert not list(project.folder.glob(".coterie/*.db"))

    copy = Project(project.url.set(database=f"{project.url.database}_copy"), project.folder)
    server = sa.create_engine(project.url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    with server.connect() as connection:
        connection.execute(sa.text(f"CREATE DATABASE {copy.url.database} TEMPLATE {project.url.database}"))
    copy.run(MANAGE, "coterie", "queues", "pause", "--all", status=2)
    copy.run(MANAGE, "coterie", "data", "reset-engine", "--yes")
    copy.run(MANAGE, "coterie", "queues", "pause", "--all")
    listed = copy.run(MANAGE, "coterie", "runs")
    assert "is paused" in listed
    assert listed.endswith("  python manage.py coterie run\n")


EXHAUSTED_POOL = """
import asyncio, time
from django.conf import settings
from django.db import connection, transaction
from coterie import Node, NodeConfig
from coterie.django import app, db
from probe.tasks import note

def start_and_keep_all_connections():
    taken = connection.pool.getconn()
    with transaction.atomic():
        db.start(note, "a")
    deadline = time.monotonic() + 15
    while connection.cursor().execute("SELECT count(*) FROM coterie_outbox").fetchone()[0]:
        assert time.monotonic() < deadline, "the relay has no connection"
        time.sleep(0.05)
    connection.pool.putconn(taken)
    connection.close()

async def main():
    node = Node(app, NodeConfig(engine="sqlite:///engine.db", http="off"))
    await node.start()
    try:
        await asyncio.to_thread(start_and_keep_all_connections)
    finally:
        await node.close()

settings.DATABASES["default"]["CONN_MAX_AGE"] = 0
settings.DATABASES["default"]["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 2}
asyncio.run(main())
"""


@on_postgres
def test_the_relay_goes_on_while_the_pool_is_exhausted(project: Project) -> None:
    project.run(MANAGE, "migrate")
    project.run(MANAGE, "shell", "-c", EXHAUSTED_POOL)


TOO_MANY_PARAMETERS = """
from django.db import OperationalError, connection
from coterie.django import db

connection.settings_dict["OPTIONS"]["server_side_binding"] = True
connection.close()

@db.transaction
def look_up() -> None:
    connection.cursor().execute(f"SELECT 1 WHERE 1 IN ({', '.join(['%s'] * 66_000)})", [1] * 66_000)

try:
    look_up()
except OperationalError as error:
    print("refused:", error)
"""


@pytest.mark.nightly
@on_postgres
def test_a_statement_that_the_driver_refuses_is_no_outage(project: Project) -> None:
    project.run(MANAGE, "migrate")
    assert "refused: sending query" in project.run(MANAGE, "shell", "-c", TOO_MANY_PARAMETERS)


DIRECT_STARTS = """
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from coterie.django import db
from probe.tasks import note

with transaction.atomic():
    db.start(note, "rolled back")
    transaction.set_rollback(True)
with transaction.atomic(), CaptureQueriesContext(connection) as statements:
    db.start(note, "a")
    db.start_many(note, [("b",), ("c%s",)])
assert len(statements) == 2, statements[:]

# An open transaction with a start holds this lock. A start beside it must still wake the nodes.
listener = connection.copy()
listener.cursor().execute("LISTEN coterie; SELECT pg_advisory_lock(coterie.lock_id('notify', ''))")
db.start(note, "d")
assert list(listener.connection.notifies(timeout=60, stop_after=1))
"""


@on_postgres
async def test_a_start_inserts_its_run_once_a_node_has_recorded_the_engine(project: Project) -> None:
    project.run(MANAGE, "migrate")
    with project.node():
        await until(lambda: project.sql("SELECT 1 FROM coterie_engine"))
    project.run(MANAGE, "shell", "-c", DIRECT_STARTS)
    words = [("a",), ("b",), ("c%s",), ("d",)]
    assert project.sql("SELECT 1 FROM coterie_outbox") == []
    assert project.sql("SELECT arguments ->> 'word' FROM coterie.runs ORDER BY 1") == words
    with project.node():
        await until(lambda: project.sql("SELECT sku FROM orders_order ORDER BY 1") == words)


SETTINGS = """
from django.db import connection
from coterie import Node
from coterie.django import app

def show(**settings):
    connection.settings_dict.update(settings)
    print(Node(app).config.engine)

show(NAME="", OPTIONS={"service": "shop", "pool": True, "isolation_level": 1, "assume_role": "owner"})
show(NAME="a b", PORT=6432, OPTIONS={})
show(NAME="shop", HOST="/run/pg", USER="a@b", PASSWORD="/?#:")
show(HOST="one,::1", PORT="1,2", USER="", PASSWORD="", OPTIONS={"sslmode": "require"})
"""


def test_the_default_engine_follows_the_settings_of_the_database(tmp_path: Path) -> None:
    project = Project(sa.make_url("postgresql://127.0.0.1:1/shop"), tmp_path)
    assert project.run("-c", SETTINGS).split() == [
        "postgresql://?service=shop&role=owner",
        "postgresql:///a%20b?port=6432",
        "postgresql://a%40b:%2F%3F%23%3A@%2Frun%2Fpg:6432/shop",
        "postgresql://one:1,%3A%3A1:2/shop?sslmode=require",
    ]


@pytest.mark.parametrize(
    "urls", [pytest.param("sqlite+pysqlite", marks=pytest.mark.end_to_end), POSTGRES], indirect=True
)
def test_the_tests_of_a_project_run_on_its_test_database(project: Project) -> None:
    project.run("-Werror", MANAGE, "test", "orders", "probe")
    assert not (project.folder / ".coterie").exists()
    if project.url.get_backend_name() == "postgresql":
        assert project.sql(SCHEMAS) == []


AUDITED = """
from coterie.django.backend import Backend

class Audited(Backend): ...
"""
WITH_A_SUBCLASS = """
from probe_settings import *

TASKS = {"default": {"BACKEND": "audited.Audited", "QUEUES": ["default", "single", "audits"]}}
"""


@pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)
def test_a_subclass_of_the_backend_declares_its_queues(project: Project) -> None:
    (project.folder / "audited.py").write_text(AUDITED)
    (project.folder / "with_a_subclass.py").write_text(WITH_A_SUBCLASS)
    code = "from coterie import Queue; from coterie.django import app; print(*app.declared(Queue))"
    assert "audits" in project.run("-m", "django", "shell", "--settings=with_a_subclass", "-c", code)


@on_both
def test_django_tasks_under_pytest_django(project: Project) -> None:
    tests = PROBE / "probe" / "with_pytest.py", PROBE / "probe" / "tests.py"
    project.run(
        "-m",
        "pytest",
        "-q",
        "-c",
        os.devnull,
        "-pno:cacheprovider",
        f"--confcutdir={PROBE}",
        *map(str, tests),
    )


@on_postgres
def test_a_retry_in_a_worker_process_repeats_no_start(project: Project) -> None:
    project.run(MANAGE, "migrate")
    shell = partial(project.run, MANAGE, "shell", "-v0", "-c")
    with project.node():
        assert "ValueError: twice" in shell(
            "from probe.tasks import *; fail_after_a_start.sync('twice')", status=1
        )
        shell("from probe.tasks import *; db.start(note, 'last').sync.result()")
    assert shell("from probe.tasks import *; print(len(note.sync.find()))") == "2\n"


@on_postgres
def test_a_task_of_django_runs_again_after_a_crash(project: Project) -> None:
    project.run(MANAGE, "migrate")
    shell = partial(project.run, MANAGE, "shell", "-v0", "-c")
    id_ = shell("from probe.jobs import *; print(crash_once.enqueue().id)").strip()
    with project.node() as first:
        assert first.wait() == -9
    with project.node():
        shell(f"from coterie.django.backend import django_task; django_task.handle({id_!r}).sync.result()")
    seen = shell(
        f"from probe.jobs import *; r = crash_once.get_result({id_!r}); "
        "print(r.status, r.return_value, r.attempts, r.errors, r.started_at < r.last_attempted_at)"
    )
    assert seen == "SUCCESSFUL 2 2 [] True\n"


@pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)
def test_the_commands_find_the_app_of_a_django_project(project: Project) -> None:
    assert "manage.py migrate" in project.run(MANAGE, "coterie", "run", "--http", "off", status=2)
    project.run(MANAGE, "migrate")
    project.run(MANAGE, "shell", "-c", "from probe.tasks import *; note.sync.options(id='first').start('a')")
    for words in (["runs"], ["runs", "list"], ["runs", "show", "note/first"]):
        assert "first" in json.dumps(json.loads(project.run(MANAGE, "coterie", *words, "--json")))
    assert "--universes" in project.run(MANAGE, "coterie", "sim", "--help")
    pasted = "import os, coterie._ops.cli; del os.environ['DJANGO_SETTINGS_MODULE']; coterie._ops.cli.main()"
    assert "manage.py coterie" in project.run("-c", pasted, "status", "coterie.django.setup", status=2)


FAILOVER = """
from django.db import DatabaseError, connection, transaction
from orders.models import Order
from coterie import Retry
from coterie.django import app, db
from coterie.testing import Cluster

connection.settings_dict["CONN_MAX_AGE"] = None
demoted = {}

def write(how: str) -> bool:
    with transaction.atomic(), connection.cursor() as cursor:
        if demoted.setdefault(how, connection.connection) is connection.connection:
            cursor.execute("SET TRANSACTION READ ONLY")
        Order.objects.create(sku=how, quantity=1)
    return demoted[how].closed

plain = app.task(name="plain", retry=Retry(attempts=2, base_s=0.01))(write)
atomic = app.task(name="atomic")(db.transaction(write))
with Cluster(app, nodes=1, lease_s=20).sync:
    assert plain.sync("plain")
    assert atomic.sync("atomic")
"""


@on_postgres
def test_a_connection_that_a_failover_has_made_read_only_is_discarded(project: Project) -> None:
    project.run(MANAGE, "migrate")
    project.run("-c", f"import django; django.setup(){FAILOVER}")
    assert sorted(project.sql("SELECT sku FROM orders_order")) == [("atomic",), ("plain",)]


@on_postgres
async def test_a_node_keeps_its_connections_and_replaces_lost_ones(project: Project) -> None:
    """The views run under `gunicorn --preload`, and wait for runs through `.sync`."""
    project.run(MANAGE, "migrate")
    others = "FROM pg_stat_activity WHERE usename = current_user AND pid <> pg_backend_pid()"
    names = ["note", "note_elsewhere", "note_later"]
    with project.node() as node:
        async with project.served("probe.web") as http:
            for _ in range(2):
                answers = [(await http.get(f"/run/{name}")).raise_for_status().json() for name in names]
                assert answers[1]["result"] not in {node.pid, answers[1]["pid"]}
                polls = set()
                while len(polls) < 8:  # The relay has four threads.
                    polls |= {
                        *project.sql(
                            f"SELECT pid, query_start {others} AND query LIKE '%FROM coterie_outbox%'"
                        )
                    }
                    await asyncio.sleep(0.05)
                assert len({pid for pid, _ in polls}) <= 4
                project.sql(f"SELECT pg_terminate_backend(pid, 10000) {others}")
    assert sorted(project.sql("SELECT sku FROM orders_order")) == [
        (each,) for each in sorted([*names * 2, "preloaded"])
    ]


@on_postgres
@pytest.mark.parametrize("fault", FAULTS, ids=str)
async def test_the_books_balance_after_a_fault_at_each_commit(
    project: Project, fault: Fault, postgres_url: str
) -> None:
    project.run(MANAGE, "migrate")
    statuses: dict[int, str] = {}

    async def order(ending: str) -> None:
        id_ = (await http.post("/orders", data={"sku": "tea", "quantity": 2})).json()["order"]
        for status in ("reserved", ending):
            while (await http.get(f"/orders/{id_}")).json()["status"] != status:
                await asyncio.sleep(0.1)
            if status == "reserved":
                await http.post(
                    f"/orders/{id_}/payment", data={"paid": "yes" if ending == "shipped" else "no"}
                )
        while project.sql("SELECT id FROM coterie_outbox"):
            await asyncio.sleep(0.1)
        statuses[id_] = ending

    nodes = Nodes("coterie.django.setup", project.url, postgres_url, project.folder, project.environment)
    async with nodes.running(), project.served("django.core.wsgi:get_wsgi_application()") as http:
        struck = await nodes.strike_each_commit(
            [partial(order, each) for each in ("shipped", "cancelled")], fault
        )
        await order("shipped")  # The last frozen node has had its say by now.
    shipped = [(id_,) for id_, status in statuses.items() if status == "shipped"]
    assert dict(project.sql("SELECT id, status FROM orders_order")) == statuses
    assert project.sql("SELECT order_id FROM orders_parcel ORDER BY order_id") == shipped
    assert project.sql("SELECT stock FROM orders_product") == [(100 - 2 * len(shipped),)]
    assert len(struck) >= 5, struck  # The relay's for a start and for a signal; reserve, ship and release.


def test_the_django_guide_runs(tmp_path: Path) -> None:
    """Each block is added to the file that its first line names."""
    run = partial(subprocess.run, cwd=tmp_path, check=True)
    run([sys.executable, "-m", "django", "startproject", "mysite", "."])
    run([sys.executable, "manage.py", "startapp", "polls"])
    pages = ("frameworks/django.md", "testing/django.md")
    guides = "".join((ROOT / "docs/how-to" / page).read_text() for page in pages)
    blocks = re.findall(r"^```python\n(.*?)^```$", guides, re.DOTALL | re.MULTILINE)
    for block in blocks:
        name = block.partition("\n")[0].removeprefix("# ").partition(", ")[0]
        with (tmp_path / name).open("a") as file:
            file.write(block)
    run([sys.executable, "manage.py", "makemigrations", "polls"])
    run([sys.executable, "manage.py", "test", "polls.tests"])
    run([sys.executable, "-m", "pytest", "-q", "--ds=mysite.settings", "polls/test_votes.py"])


RAW_CURSORS = """
from django.db import connection
from coterie._core.sql.once import committing_once
from coterie.django import db

def by_callproc():
    with connection.cursor() as cursor:
        cursor.callproc("nextval", ["invoices"])
        return cursor.fetchone()

def by_the_driver():
    return connection.connection.execute("SELECT nextval('invoices')").fetchone()

def by_the_cursor_of_the_driver():
    with connection.cursor() as cursor:
        return cursor.cursor.execute("SELECT nextval('invoices')").fetchone()

def by_reading():
    with connection.cursor() as cursor:
        cursor.execute("SELECT clock_timestamp()")
        return cursor.fetchone()

ways = [by_callproc, by_the_driver, by_the_cursor_of_the_driver, by_reading]

@db.transaction
def select(way: int) -> str:
    return str(ways[way]())

connection.cursor().execute("CREATE SEQUENCE invoices")
for way in range(len(ways)):
    results = set()
    for attempt in range(2):
        with committing_once(str(way), "task/1"):
            results.add(select(way))
    print(len(results))
"""


@on_postgres
def test_a_retry_repeats_a_read_but_no_raw_cursor(project: Project) -> None:
    project.run(MANAGE, "migrate")
    assert project.run(MANAGE, "shell", "-v0", "-c", RAW_CURSORS).split() == ["1", "1", "1", "2"]


RELOADED = """
import asyncio
from django.core.management import call_command
from coterie import Node, NodeConfig
from coterie.django import app
from probe.tasks import note

async def work():
    node = Node(app, NodeConfig(http="off"))
    await node.start()
    try:
        await note("a")
    finally:
        await node.close()

asyncio.run(work())
call_command("dumpdata", "--all", "--output=site.json")
for command in (["flush", "--noinput"], ["loaddata", "site.json"]):
    call_command(*command, verbosity=0)
    with app.sync.connect():
        pass
    asyncio.run(work())
"""


@on_both
def test_a_site_works_after_flush_and_loaddata(project: Project) -> None:
    project.run(MANAGE, "migrate")
    project.run(MANAGE, "shell", "-c", RELOADED)
