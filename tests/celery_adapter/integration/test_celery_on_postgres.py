"""How a Django project on PostgreSQL sends messages.

A message skips the outbox only if it cannot have been sent before.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import servers
import sqlalchemy as sa
from celery_adapter.integration.test_celery_in_django import CELERY, WORKER, Site
from ops.console.console_lab import wait_until

pytestmark = pytest.mark.servers("postgres")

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
    with transaction.atomic():
        shelve.delay("rolled back")
        shelve_regardless.delay("regardless")
        transaction.set_rollback(True)
    transaction.set_rollback(True, "archive")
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


class PostgresSite(Site):
    def __init__(self, folder: Path) -> None:
        name = servers.fresh_name("library")
        url = sa.make_url(servers.shared("postgres").url).set(drivername="postgresql+psycopg")
        self._server = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
        with self._server.connect() as server:
            server.execute(sa.text(f"CREATE DATABASE {name}"))
        self._database = sa.create_engine(url.set(database=name), poolclass=sa.NullPool)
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


@pytest.mark.exhaustive
def test_a_generated_id_is_deduplicated_if_its_sender_runs_again(site: PostgresSite) -> None:
    site.manage("shell", "-c", RESEND_GENERATED)
    assert site.work_until_idle() == ["tick 1"]


@pytest.mark.exhaustive
def test_only_the_default_database_takes_back_only_a_transactional_task(site: PostgresSite) -> None:
    site.manage("shell", "-c", SEND_AND_ROLL_BACK)
    assert site.work_until_idle() == ["other database 1", "regardless 1"]


@pytest.mark.exhaustive
def test_greenlets_send_and_revoke_tasks(site: PostgresSite) -> None:
    site.python("-c", SEND_UNDER_GEVENT)
    assert site.work_until_idle() == ["a 1", "b 1"]


@pytest.mark.exhaustive
def test_beat_survives_the_loss_of_its_connection(site: PostgresSite) -> None:
    ticks = "coterie.runs WHERE status = 'queued'"
    others = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    with site.started(*CELERY, "beat", "--logfile=beat.txt"):
        wait_until(lambda: site.count(ticks))
        assert site.count(f"(SELECT pg_terminate_backend(pid) FROM {others}) AS killed")
        before = site.count(ticks)
        wait_until(lambda: site.count(ticks) > before + 1)
    assert "ERROR" not in (site.folder / "beat.txt").read_text()
    assert len(site.work_until_idle()) > before + 1


@pytest.mark.exhaustive
def test_greenlets_keep_no_connection_only_to_send(site: PostgresSite) -> None:
    site.python("-c", SEND_FROM_IDLE_GREENLETS)
    assert len(site.work_until_idle()) == 10


@pytest.mark.exhaustive
def test_a_task_can_be_sent_while_django_starts(site: PostgresSite) -> None:
    site.python("-c", "import os, django; os.environ['SEND_ON_IMPORT'] = '1'; django.setup()")
    assert site.work_until_idle() == ["on import 1"]


@pytest.mark.exhaustive
def test_a_sender_follows_its_retry_policy_and_raises_kombus_error(site: PostgresSite) -> None:
    with site.refusing_connections():
        lines = site.manage("shell", "-c", SEND_IN_AN_OUTAGE, status=1).splitlines()
    assert lines.count("trying again") == 2
    assert lines[-1].startswith("kombu.exceptions.OperationalError")


@pytest.mark.exhaustive
def test_a_chain_survives_an_outage_between_its_links(site: PostgresSite) -> None:
    site.manage("shell", "-c", SEND_CHAIN)
    with site.started(*WORKER, "--logfile=chain.txt"):
        wait_until(lambda: site.count("coterie.runs WHERE status = 'running'"))
        with site.refusing_connections():
            (site.folder / "outage").touch()
            wait_until(lambda: "ForkPoolWorker" in (site.folder / "chain.txt").read_text())
    assert site.work_until_idle() == ["second link 1"]
