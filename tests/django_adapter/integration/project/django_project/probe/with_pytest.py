"""The backend for `django.tasks`, under pytest-django. test_django.py runs these with Django 6."""

from contextlib import suppress
from datetime import timedelta
from unittest.mock import patch

import pytest
from django.db import transaction
from django.tasks import default_task_backend, signals
from django.tasks.exceptions import TaskResultDoesNotExist
from django.utils import timezone
from orders.models import Order

from coterie.django import backend
from coterie.django.testing import running_cluster
from coterie.errors import NotRunning

from . import jobs, tasks


@pytest.fixture
def cluster(db):
    with running_cluster() as running:
        yield running


def words():
    return [*Order.objects.order_by("pk").values_list("sku", flat=True)]


@pytest.mark.parametrize(
    "_", [pytest.param(each, marks=pytest.mark.django_db(transaction=each)) for each in (False, True)]
)
def test_a_task_runs_if_its_transaction_commits(cluster, _):
    with transaction.atomic():
        kept = jobs.add.enqueue("kept", quantity=2)
        with suppress(ValueError), transaction.atomic():
            lost = jobs.add.enqueue("lost")
            raise ValueError
        assert jobs.add.get_result(kept.id) == kept
    assert (kept.status, kept.attempts, kept.started_at) == ("READY", 0, None)
    cluster.run_until_idle()
    done = jobs.add.get_result(kept.id)
    assert (done.status, done.args, done.kwargs, done.errors) == ("SUCCESSFUL", ["kept"], {"quantity": 2}, [])
    assert (done.return_value, done.worker_ids) == ({"word": "kept", "large": 10**30}, ["probe-1"])
    assert kept.enqueued_at == done.enqueued_at <= done.started_at == done.last_attempted_at
    assert done.finished_at is not None
    assert words() == ["kept"]
    for unknown in (lost.id, "", "\0", "x" * 1000, 7):
        with pytest.raises(TaskResultDoesNotExist):
            default_task_backend.get_result(unknown)


def test_an_async_task_gets_its_context(cluster):
    Order.objects.create(sku="there", quantity=1)
    result = jobs.introspect.enqueue()
    cluster.run_until_idle()
    result.refresh()
    assert result.return_value == [result.id, 1, "RUNNING", 1]


@pytest.mark.parametrize(("how", "error"), [("raise", KeyError), ("exit", SystemExit), ("result", TypeError)])
def test_an_exception_is_not_retried(cluster, how, error):
    result = jobs.fail.enqueue(how)
    cluster.run_until_idle()
    result.refresh()
    assert (result.status, result.attempts, words()) == ("FAILED", 1, [how])
    assert [each.exception_class for each in result.errors] == [error]
    assert "Traceback" in result.errors[0].traceback
    assert backend.django_task.handle(result.id).sync.status().status == "failed"


@pytest.mark.parametrize("use_tz", [True, False])
def test_a_task_waits_for_its_time_and_can_be_cancelled(cluster, settings, use_tz):
    settings.USE_TZ = use_tz
    result = jobs.add.using(run_after=timezone.now() + timedelta(hours=1)).enqueue("later")
    cluster.run_until_idle()
    assert (jobs.add.get_result(result.id), words()) == (result, [])
    backend.django_task.handle(result.id).sync.cancel()
    cluster.run_until_idle()
    assert jobs.add.get_result(result.id).status == "FAILED"


def test_the_higher_priority_goes_first(cluster):
    priorities = [0, -100, 2, 100, -1, 1, 30]
    for priority in priorities:
        jobs.add.using(priority=priority, queue_name="single").enqueue(str(priority))
    cluster.run_until_idle()
    assert words() == [str(each) for each in sorted(priorities, reverse=True)]


def test_the_signals_of_django_are_sent(cluster):
    seen = []

    def receive(task_result, **_):
        seen.append(task_result.status)

    for each in (signals.task_enqueued, signals.task_started, signals.task_finished):
        each.connect(receive)
    jobs.add.enqueue("seen")
    cluster.run_until_idle()
    assert seen == ["READY", "RUNNING", "SUCCESSFUL"]


def test_only_registered_tasks_run(cluster):
    result = jobs.add.enqueue("unknown")
    run = backend.django_task.handle(result.id).sync
    with patch.dict(backend._registered, clear=True):
        cluster.run_until_idle()
    assert "has not imported a task" in run.status().error
    assert words() == []
    run.retry()
    assert run.result()


@pytest.mark.parametrize("queues", [["default", "late"], []])
def test_a_test_may_override_the_queues_of_a_running_cluster(cluster, settings, queues):
    settings.TASKS = {"default": {"BACKEND": "coterie.django.backend.Backend", "QUEUES": queues}}
    result = jobs.add.using(queue_name="late").enqueue("late")
    cluster.run_until_idle()
    result.refresh()
    assert (result.status, result.task.queue_name) == ("SUCCESSFUL", "late")


def test_without_a_cluster_nothing_reaches_the_engine(db):
    assert jobs.add.get_result(jobs.add.enqueue("waits").id).status == "READY"
    with pytest.raises(NotRunning, match="running_cluster"):
        tasks.note.sync.start("real")
