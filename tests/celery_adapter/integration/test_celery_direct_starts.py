"""With Django on PostgreSQL, a message skips the outbox only if it cannot have been sent before."""

from __future__ import annotations

from pathlib import Path

import pytest
import servers
import sqlalchemy as sa
from celery_adapter.integration.test_celery_in_django import NODE, Site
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
# A task, or a tick of beat, that runs again after a crash has the same origin as before.
RESEND_CHOSEN = """
from coterie.celery.messages import ORIGIN, Origin
from library.tasks import shelve

signature = shelve.s("frozen")
signature.freeze()
shelve.push_request(id="failed", args=["retry"], called_directly=False)
for _ in range(2):
    ORIGIN.set(Origin("task", lambda: True))
    shelve.apply_async(["chosen"], task_id="chosen")
    signature.delay()
    shelve.retry(countdown=0, throw=False)
"""
RESEND_GENERATED = """
from coterie.celery.messages import ORIGIN, Origin
from library.tasks import shelve

for _ in range(2):
    ORIGIN.set(Origin("tick", lambda: True))
    shelve.delay("tick")
"""


class PostgresSite(Site):
    def __init__(self, folder: Path) -> None:
        name = servers.fresh_name("library")
        url = sa.make_url(servers.shared("postgres").url).set(drivername="postgresql+psycopg")
        with sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as server:
            server.execute(sa.text(f"CREATE DATABASE {name}"))
        self._database = sa.create_engine(url.set(database=name), poolclass=sa.NullPool)
        login = {"PGHOST": str(url.host), "PGPORT": str(url.port), "PGUSER": str(url.username)}
        super().__init__(folder, WITH_POSTGRES="1", PGDATABASE=name, **login)

    def count(self, rows: str) -> int:
        with self._database.connect() as connection:
            return int(connection.scalar(sa.text(f"SELECT count(*) FROM {rows}")))

    def work_until_idle(self) -> list[str]:
        """Run a node, and then remove and return the books that it has added."""
        with self.started(*NODE):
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
    assert site.work_until_idle() == ["generated 1", "retried 1"]


def test_a_chosen_id_a_frozen_signature_and_a_retry_are_deduplicated(site: PostgresSite) -> None:
    site.manage("shell", "-c", RESEND_CHOSEN)
    assert site.count("coterie_outbox") == 6
    assert site.work_until_idle() == ["chosen 1", "frozen 1", "retry 1"]


def test_a_generated_id_is_deduplicated_if_its_sender_runs_again(site: PostgresSite) -> None:
    site.manage("shell", "-c", RESEND_GENERATED)
    assert site.work_until_idle() == ["tick 1"]
