"""What holds in the tests of a Django project. test_django.py runs them with `manage.py test`."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import pytest
from asgiref.sync import sync_to_async
from django.apps import apps
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models.signals import post_delete
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from orders.models import Order

from coterie._core.sql.schema import TABLES
from coterie.django import app, db
from coterie.django.testing import running_cluster
from coterie.errors import CoterieError, InvalidArgument, InvalidConfiguration, NotFound, NotRunning
from coterie.services import remote_workflow
from coterie.testing import Cluster

from . import tasks


@remote_workflow(app, app="shipping")
async def ship(word: str) -> None: ...


def notes() -> list[str]:
    return sorted(Order.objects.values_list("sku", flat=True))


class WithCluster:
    databases = "__all__"

    def setUp(self) -> None:
        self.cluster = self.enterContext(running_cluster())

    def test_started_shows_what_has_committed(self) -> None:
        tasks.note.sync.start("direct")
        db.start(tasks.note.options(after_s=3600), word="later")
        with suppress(ValueError), transaction.atomic():
            db.start(tasks.note, "rolled back")
            raise ValueError
        assert self.cluster.started(tasks.note) == [{"word": "direct"}, {"word": "later"}]
        assert self.cluster.started(tasks.note_later) == []

    def test_an_exclusive_lock_is_refused_inside_atomic(self) -> None:
        shelves = app.read_write_lock("shelves").sync
        for lock in (app.sync.lock("stock"), shelves.write, app.election("clerk").sync):
            with transaction.atomic():
                with pytest.raises(InvalidArgument, match="select_for_update"), lock:
                    pass
                with pytest.raises(InvalidArgument, match="inside a transaction"):
                    lock.acquire()

    def test_other_locks_and_a_transaction_inside_a_lock_are_allowed(self) -> None:
        with transaction.atomic(), app.sync.semaphore("mails", 1), app.read_write_lock("shelves").sync.read:
            pass
        with app.sync.lock("stock"), transaction.atomic():
            pass

    def test_only_what_commits_is_started(self) -> None:
        with transaction.atomic():
            run = db.start(tasks.note, "kept")
            db.add(tasks.news.event("event"))
            with suppress(ValueError), transaction.atomic():
                db.start(tasks.note, "savepoint")
                raise ValueError
        with suppress(ValueError), transaction.atomic():
            db.add(tasks.news.event("rolled back"))
            raise ValueError
        assert notes() == []
        self.cluster.run_until_idle()
        assert notes() == ["event", "kept"], notes()
        assert Order.objects.get(pk=run.sync.result()).sku == "kept"

    def test_blocking_starts_publishes_and_signals_join_the_transaction(self) -> None:
        def send(word: str) -> None:
            tasks.note.sync.start(f"{word} start")
            tasks.note.options(id=word).sync.start(word=f"{word} start with id")
            tasks.note.sync.start_many([(f"{word} start_many",)], id=str)
            tasks.news.sync.publish(f"{word} publish")
            tasks.news.sync.publish_many([f"{word} publish_many"])
            for _ in range(2):
                tasks.news.sync.publish(f"{word} publish with id", id="once")
            listener.signal(tasks.heard, word)

        listener = tasks.listen.sync.start()
        with suppress(ValueError), transaction.atomic():
            send("lost")
            raise ValueError
        with transaction.atomic():
            send("kept")
        self.cluster.run_until_idle()
        tasks.news.sync.publish("kept publish with id", id="once")
        self.cluster.run_until_idle()
        ways = "publish", "publish with id", "publish_many", "start", "start with id", "start_many"
        assert notes() == [f"kept {way}" for way in ways]
        assert listener.result() == "kept"

    def test_a_retried_task_publishes_once_inside_atomic(self) -> None:
        tasks.announce_until_it_works.sync("news")
        self.cluster.run_until_idle()
        assert notes() == ["news"]

    def test_what_cannot_wait_for_the_commit_says_so(self) -> None:
        with transaction.atomic():
            run = tasks.note.sync.start("early")
            with pytest.raises(NotFound, match="before the commit"):
                run.result()
            with pytest.raises(InvalidArgument, match="cannot be rolled back"):
                tasks.note.sync.map(["early"])
            with pytest.raises(InvalidArgument, match="'shipping' cannot be rolled back"):
                ship.sync.start("early")
        assert Order.objects.get(pk=run.result()).sku == "early"

    def test_a_receiver_starts_tasks_inside_the_transaction_of_a_deletion(self) -> None:
        runs = []

        def start(instance: Order, **_: object) -> None:
            runs.append(tasks.note.sync.start(f"{instance.sku} was deleted"))

        post_delete.connect(start, sender=Order)
        self.addCleanup(post_delete.disconnect, start, sender=Order)
        Order.objects.bulk_create([Order(sku="tea", quantity=1), Order(sku="tea", quantity=2)])
        Order.objects.all().delete()
        assert len({run.result() for run in runs}) == 2
        assert notes() == ["tea was deleted"] * 2

    def test_each_kind_of_task_sees_the_database_of_the_test(self) -> None:
        for task in (tasks.note_later, tasks.note_elsewhere, tasks.note_through_another):
            db.start(task, task.name)
        self.cluster.run_until_idle()
        assert notes() == ["note_elsewhere", "note_later", "note_through_another"]
        assert tasks.note_elsewhere.sync("here") == os.getpid()

    async def test_an_async_view_starts_and_publishes(self) -> None:
        await db.astart(tasks.note_later, "started")
        await db.aadd(tasks.news.event("published"))
        await sync_to_async(self.cluster.run_until_idle)()
        assert await sync_to_async(notes)() == ["published", "started"]

    def test_a_step_that_cannot_commit_once_leaves_nothing(self) -> None:
        for how in ("read elsewhere", "savepoint"):
            tasks.misbehave.sync(how)
        refusals = {"commit": "forbidden", "raise": "raise", "write elsewhere": "cannot change 'other'"}
        refusals["swallow"] = "can only roll back"
        if connection.vendor == "postgresql":
            refusals["swallow raw"] = "can only roll back"
        for how, message in refusals.items():
            with pytest.raises(CoterieError, match=message):
                tasks.misbehave.sync(how)
        self.cluster.run_until_idle()
        assert notes() == ["read elsewhere", "savepoint"]

    def test_the_wrong_transaction_is_refused(self) -> None:
        with transaction.atomic(), pytest.raises(InvalidArgument, match="within an open one"):
            tasks.isolation.sync()
        with (
            transaction.atomic("other"),
            pytest.raises(InvalidArgument, match="belongs to the database 'other'"),
        ):
            db.start(tasks.note, "elsewhere")
        with transaction.atomic("other"), pytest.raises(InvalidArgument, match="belongs to the database"):
            tasks.note.sync.start("elsewhere")
        with pytest.raises(InvalidArgument):
            db.start(tasks.note, Order())


class NeverCommits(WithCluster, TestCase):
    def test_waiting_within_a_transaction_is_refused(self) -> None:
        with transaction.atomic():
            db.start(tasks.note, "early")
            with pytest.raises(InvalidConfiguration, match="outside of atomic"):
                self.cluster.run_until_idle()
        assert notes() == []

    def test_the_hooks_of_the_project_are_left_alone(self) -> None:
        with self.captureOnCommitCallbacks() as callbacks:
            db.start(tasks.note, "quiet")
        assert callbacks == []


class Commits(WithCluster, TransactionTestCase):
    def test_a_step_has_its_isolation(self) -> None:
        assert tasks.isolation.sync() == ("serializable" if connection.vendor == "postgresql" else "")

    def test_a_retry_repeats_a_read_and_no_write(self) -> None:
        assert tasks.wait_for_an_order.sync() == 1
        with pytest.raises(CoterieError):
            tasks.fail_after_a_hidden_write.sync()
        assert notes() == ["late!"]

    def test_an_on_commit_hook_may_call_another_transaction(self) -> None:
        tasks.note_with_a_hook.sync()
        assert notes() == ["after the commit", "first"]


class WithoutCluster(SimpleTestCase):
    def test_nothing_reaches_the_engine(self) -> None:
        async def connect() -> None:
            async with app.connect():
                pass

        for reach in (lambda: tasks.note.sync.start("real"), lambda: asyncio.run(connect())):
            with pytest.raises(NotRunning, match="running_cluster"):
                reach()
        assert not Path(".coterie").exists()


class Tables(TestCase):
    databases = "__all__"

    def test_a_cluster_that_would_not_see_the_test_is_refused(self) -> None:
        with pytest.raises(InvalidConfiguration, match="running_cluster"), Cluster(app, nodes=1).sync:
            pass

    def test_the_migration_makes_the_tables_of_the_schema(self) -> None:
        call_command("makemigrations", check=True, dry_run=True, verbosity=0)
        kinds = {"serial": "BigAutoField", "integer": "BigIntegerField", "name": "CharField"}
        kinds |= {"text": "TextField", "bytes": "BinaryField"}
        assert {
            model._meta.db_table: [
                (
                    each.column,
                    type(each).__name__,
                    each.db_index,
                    each.primary_key,
                    each.null,
                    each.max_length,
                )
                for each in model._meta.fields
            ]
            for model in apps.get_app_config("coterie").get_models()
        } == {
            table: [
                (
                    name,
                    kinds[kind],
                    is_indexed,
                    not at,
                    kind in {"text", "bytes"},
                    150 if kind == "name" else None,
                )
                for at, (name, kind, is_indexed) in enumerate(columns)
            ]
            for table, columns in TABLES.items()
        }
