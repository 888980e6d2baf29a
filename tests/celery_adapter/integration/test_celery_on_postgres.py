"""How a Django project on PostgreSQL sends messages.

A message skips the outbox only if it cannot have been sent before.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import servers
import sqlalchemy as sa
from celery_adapter.integration.test_celery_in_django import CELERY, WORKER, Site
from ops.console.console_lab import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

UNFINISHED = "(SELECT FROM coterie_outbox UNION ALL SELECT FROM coterie.runs WHERE ended_at IS NULL) AS work"
SEND_NEW = """
from django.db import transaction
from library.tasks import shelve, shelve_once

with transaction.atomic():
    shelve.delay("rolled back")
    transaction.set_rollback(True)
with transaction.atomic():
    shelve.delay("generated")
    shelve_once.delay("retried", retries=1)
"""
# A task that runs again after its transaction has committed has the same origin as before.
RESEND_CHOSEN = """
from types import SimpleNamespace
from coterie.celery.messages import ORIGIN, Origin
from library.tasks import shelve

signature = shelve.s("frozen")
signature.freeze()
shelve.push_request(id="failed", args=["retry"], called_directly=False)
for _ in range(2):
    ORIGIN.set(Origin("task", {"id": "sender"}, SimpleNamespace(has_committed=True)))
    shelve.apply_async(["chosen"], task_id="chosen")
    signature.delay()
    shelve.retry(countdown=0, throw=False)
"""
RESEND_GENERATED = """
from types import SimpleNamespace
from coterie.celery.messages import ORIGIN, Origin
from library.tasks import shelve

for _ in range(2):
    ORIGIN.set(Origin("tick", {"id": "sender"}, SimpleNamespace(has_committed=True)))
    shelve.delay("tick")
"""
SEND_AND_ROLL_BACK = """
from django.db import transaction
from library.tasks import shelve, shelve_regardless

with transaction.atomic("archive"):
    shelve.delay("other database")
with transaction.atomic("archive"):
    shelve.delay("rolled back in the other database")
    with transaction.atomic():
        shelve.delay("rolled back")
        shelve_regardless.delay("regardless")
        transaction.set_rollback(True)
    transaction.set_rollback(True, "archive")
"""
SEND_IN_A_DECLARED_DATABASE = """
from django.core.management import call_command
from django.db import connections, transaction
from coterie.django import DjangoTables, app
from library.tasks import shelve

DjangoTables(app, using="archive")
call_command("migrate", database="archive", verbosity=0)
for is_rolled_back in (True, False):
    with transaction.atomic("archive"):
        shelve.delay("archived")
        transaction.set_rollback(is_rolled_back, "archive")
assert connections["archive"].cursor().execute("SELECT count(*) FROM coterie_outbox").fetchone() == (1,)
"""
SEND_UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()

import django, gevent
django.setup()
from django.db import transaction
from library.tasks import shelve

def view(title):
    with transaction.atomic():
        result = shelve.delay(title)
        gevent.sleep(0)
        transaction.set_rollback(title == "rolled back")
    if title == "revoked":
        result.revoke()

views = [gevent.spawn(view, title) for title in ("a", "rolled back", "revoked", "b")]
gevent.joinall(views, raise_error=True)
"""
SEND_FROM_IDLE_GREENLETS = """
from gevent import monkey
monkey.patch_all()

import django, gevent
django.setup()
from django.db import connection
from library.tasks import shelve

def crawl():
    shelve.delay("page")
    assert connection.connection is None

gevent.joinall([gevent.spawn(crawl) for _ in range(10)], raise_error=True)
"""
SEND_CHAIN = """
from library.tasks import shelve, wait_for_file

(wait_for_file.si("outage") | shelve.si("second link")).delay()
"""
SEND_IN_AN_OUTAGE = """
from library.tasks import shelve

shelve.apply_async(["lost"], retry_policy={"max_retries": 2, "errback": lambda *_: print("trying again")})
"""
SEND_AFTER_AN_IDLE_TIMEOUT = """
import time
from django.db import connection
from library.tasks import shelve

shelve.delay("early")
connection.cursor().execute("SET idle_session_timeout = 10")
time.sleep(0.5)
shelve.delay("late")
"""
SEND_ON_A_KILLED_CONNECTION = """
from django.db import connection
from library.tasks import shelve

shelve.delay("early")
pid = connection.connection.info.backend_pid
connection.copy().cursor().execute("SELECT pg_terminate_backend(%s, 5000)", [pid])
shelve.delay("late")
"""
SEND_THREE_KINDS = """
from library.tasks import needs_a_file, shelve, shelve_once

(shelve_once.si("random id") | shelve.si("sent again after a crash")).delay()
needs_a_file.delay("missing")
"""
SEND_A_BURST = """
from coterie.django import db
from library.tasks import shelve, shelve_natively

for number in range(200):
    shelve.delay(f"celery {number}")
    db.start(shelve_natively, f"native {number}")
"""
RETAINED = """
coterie.run_rows JOIN coterie.leases ON leases.id = lease
WHERE task = 'library.tasks.{task}' AND ttl_us / 86400e6 BETWEEN {days} AND {days} * 1.3
"""
SESSIONS = "pg_stat_activity WHERE datname = current_database() AND usesysid > 0 AND application_name = ''"


class PostgresSite(Site):
    def __init__(self, folder: Path) -> None:
        name = servers.fresh_name("library")
        url = sa.make_url(servers.shared("postgres").url).set(drivername="postgresql+psycopg")
        self._server = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
        with self._server.connect() as server:
            server.execute(sa.text(f"CREATE DATABASE {name}"))
        self._database = sa.create_engine(
            url.set(database=name, query={"application_name": "test"}), poolclass=sa.NullPool
        )
        login = {"PGHOST": str(url.host), "PGPORT": str(url.port), "PGUSER": str(url.username)}
        super().__init__(folder, WITH_POSTGRES="1", PGDATABASE=name, **login)

    @contextmanager
    def refusing_connections(self) -> Iterator[None]:
        allow = f"ALTER DATABASE {self._database.url.database} ALLOW_CONNECTIONS"
        with self._server.connect() as server:
            server.execute(sa.text(f"{allow} false"))
            try:
                yield
            finally:
                server.execute(sa.text(f"{allow} true"))

    @contextmanager
    def limited(self, *, to: int, used: int) -> Iterator[None]:
        with self._server.connect() as server, ExitStack() as stack:
            server.execute(sa.text(f"ALTER DATABASE {self._database.url.database} CONNECTION LIMIT {to}"))
            for _ in range(used):
                stack.enter_context(self._database.connect())
            yield

    def switch_to_a_new_role(self, grants: str) -> None:
        role = servers.fresh_name("site")
        with self._database.begin() as connection:
            connection.exec_driver_sql(f"CREATE ROLE {role} LOGIN")
            connection.exec_driver_sql(grants.replace("site", role).replace("owner", "CURRENT_USER"))
        self._environment["PGUSER"] = role

    def count(self, rows: str) -> int:
        with self._database.connect() as connection:
            return int(connection.scalar(sa.text(f"SELECT count(*) FROM {rows}")))

    def work_until_idle(self) -> list[str]:
        """Run a worker, and then remove and return the books that it has added."""
        with self.started(*WORKER):
            wait_until(lambda: self.count("coterie_engine"))
            wait_until(lambda: not self.count(UNFINISHED))
        with self._database.begin() as connection:
            return sorted(connection.scalars(sa.text("DELETE FROM auth_group RETURNING name")))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> PostgresSite:
    site = PostgresSite(tmp_path_factory.mktemp("site"))
    site.manage("migrate")
    site.work_until_idle()
    return site


def test_a_generated_id_skips_the_outbox(site: PostgresSite) -> None:
    site.manage("shell", "-c", SEND_NEW)
    assert site.count("coterie_outbox") == 0
    assert site.count("coterie.runs WHERE status = 'queued'") == 2
    assert site.count("""coterie.runs WHERE arguments = '{"title": "retried", "retries": 1}'""") == 1
    assert site.work_until_idle() == ["generated 1", "retried 1"]


def test_a_chosen_id_a_frozen_signature_and_a_retry_are_deduplicated(site: PostgresSite) -> None:
    site.manage("shell", "-c", RESEND_CHOSEN)
    assert site.count("coterie_outbox") == 6
    assert site.work_until_idle() == ["chosen 1", "frozen 1", "retry 1"]


@pytest.mark.nightly
def test_a_generated_id_is_deduplicated_if_its_sender_runs_again(site: PostgresSite) -> None:
    site.manage("shell", "-c", RESEND_GENERATED)
    assert site.work_until_idle() == ["tick 1"]


def test_a_rollback_in_any_database_takes_back_only_a_transactional_task(site: PostgresSite) -> None:
    site.manage("shell", "-c", SEND_AND_ROLL_BACK)
    assert site.work_until_idle() == ["other database 1", "regardless 1"]


def test_a_task_joins_the_transaction_of_another_declared_database(site: PostgresSite) -> None:
    site.manage("shell", "-c", SEND_IN_A_DECLARED_DATABASE)
    assert site.work_until_idle() == []


@pytest.mark.nightly
def test_greenlets_send_and_revoke_tasks(site: PostgresSite) -> None:
    site.python("-c", SEND_UNDER_GEVENT)
    assert site.work_until_idle() == ["a 1", "b 1"]


@pytest.mark.nightly
def test_beat_keeps_no_connection_that_could_be_lost(site: PostgresSite) -> None:
    ticks = "coterie.runs WHERE status = 'queued'"
    others = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    with site.started(*CELERY, "beat", "--logfile=beat.txt"):
        wait_until(lambda: site.count(ticks))
        wait_until(lambda: not site.count(others))
        before = site.count(ticks)
        wait_until(lambda: site.count(ticks) > before + 1)
    assert "ERROR" not in (site.folder / "beat.txt").read_text()
    assert len(site.work_until_idle()) > before + 1


@pytest.mark.nightly
def test_greenlets_keep_no_connection_only_to_send(site: PostgresSite) -> None:
    site.python("-c", SEND_FROM_IDLE_GREENLETS)
    assert len(site.work_until_idle()) == 10


@pytest.mark.nightly
def test_a_task_can_be_sent_while_django_starts(site: PostgresSite) -> None:
    site.python("-c", "import os, django; os.environ['SEND_ON_IMPORT'] = '1'; django.setup()")
    assert site.work_until_idle() == ["on import 1"]


@pytest.mark.nightly
def test_a_sender_follows_its_retry_policy_and_raises_kombus_error(site: PostgresSite) -> None:
    with site.refusing_connections():
        lines = site.manage("shell", "-c", SEND_IN_AN_OUTAGE, status=1).splitlines()
    assert lines.count("trying again") == 2
    assert lines[-1].startswith("kombu.exceptions.OperationalError")


@pytest.mark.nightly
def test_a_chain_survives_an_outage_between_its_links(site: PostgresSite) -> None:
    site.manage("shell", "-c", SEND_CHAIN)
    with site.started(*WORKER, "--logfile=chain.txt"):
        wait_until(lambda: site.count("coterie.runs WHERE status = 'running'"))
        with site.refusing_connections():
            (site.folder / "outage").touch()
            wait_until(lambda: "ForkPoolWorker" in (site.folder / "chain.txt").read_text())
    assert site.work_until_idle() == ["second link 1"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "script", [SEND_AFTER_AN_IDLE_TIMEOUT, SEND_ON_A_KILLED_CONNECTION], ids=["idle", "killed"]
)
def test_a_sender_survives_the_loss_of_its_connection(site: PostgresSite, script: str) -> None:
    site.manage("shell", "-c", script)
    assert site.work_until_idle() == ["early 1", "late 1"]


@pytest.mark.nightly
@pytest.mark.parametrize("options", [(), ("--all",)])
def test_a_copy_of_the_site_works_after_loading_a_dump(
    site: PostgresSite, tmp_path: Path, options: tuple[str, ...]
) -> None:
    dump = tmp_path / "dump.json"
    site.manage("dumpdata", "coterie", "auth", f"--output={dump}", *options)
    assert ("coterie.engine" in dump.read_text()) == bool(options)
    staging = PostgresSite(tmp_path)
    staging.manage("migrate")
    staging.manage("loaddata", str(dump))
    staging.manage("shell", "-c", "from library.tasks import shelve; shelve.delay('staged')")
    assert staging.work_until_idle() == ["staged 1"]


@pytest.mark.nightly
@pytest.mark.parametrize(("keep_runs_s", "success_days", "failure_days"), [("", 1, 180), ("604800", 7, 7)])
def test_only_a_success_with_a_random_id_expires_after_a_day(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keep_runs_s: str, success_days: int, failure_days: int
) -> None:
    if keep_runs_s:
        monkeypatch.setenv("COTERIE_KEEP_RUNS_S", keep_runs_s)
    site = PostgresSite(tmp_path)
    site.manage("migrate")
    site.manage("shell", "-c", SEND_THREE_KINDS)
    site.work_until_idle()
    for task, days in {"shelve_once": success_days, "shelve": 7, "needs_a_file": failure_days}.items():
        assert site.count(RETAINED.format(task=task, days=days)) == 1, task


@pytest.mark.nightly
def test_a_worker_with_two_slots_stays_within_twelve_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CONN_MAX_AGE", "600")
    site = PostgresSite(tmp_path)
    site.manage("migrate")
    site.manage("shell", "-c", SEND_A_BURST)
    counts = []
    with site.started(*WORKER, "--concurrency=2"):
        while site.count(UNFINISHED):
            counts.append(site.count(SESSIONS))
    print(f"The worker has held up to {max(counts)} connections.")
    assert site.count("auth_group") == 400
    assert 4 < max(counts) <= 12


@pytest.mark.nightly
def test_the_doctor_warns_before_the_connection_limit(tmp_path: Path) -> None:
    site = PostgresSite(tmp_path)
    site.manage("migrate")
    with site.limited(to=40, used=10):
        assert "few_connections" not in site.manage("coterie", "doctor", "--json", status=1)
    with site.limited(to=40, used=30):
        assert "of the 40 connections of the database" in site.manage("coterie", "doctor", "--json", status=1)


@pytest.mark.nightly
def test_the_grants_in_the_guide_are_enough_for_a_separate_role(tmp_path: Path) -> None:
    guide = Path(__file__).parents[3] / "docs/how-to/frameworks/django.md"
    (grants,) = re.findall(r"```sql\n(GRANT.*?)```", guide.read_text(), re.DOTALL)
    site = PostgresSite(tmp_path)
    site.manage("migrate")
    site.switch_to_a_new_role(grants)
    site.manage("shell", "-c", SEND_NEW)
    assert site.work_until_idle() == ["generated 1", "retried 1"]
