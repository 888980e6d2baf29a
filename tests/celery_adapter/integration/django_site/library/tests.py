from celery import chain
from django.contrib.auth.models import Group
from django.db import transaction
from django.test import TestCase

from coterie.django.testing import running_cluster
from coterie.errors import InvalidArgument

from . import tasks


class TaskTests(TestCase):
    def books_after(self, send):
        with running_cluster() as cluster:
            send()
            cluster.run_until_idle()
        return sorted(Group.objects.values_list("name", flat=True))

    def test_only_what_commits_is_sent(self):
        def send():
            with transaction.atomic():
                tasks.shelve.delay("kept")
            with transaction.atomic():
                tasks.shelve.delay("rolled back")
                transaction.set_rollback(True)

        assert self.books_after(send) == ["kept 1"]

    def test_no_rollback_takes_a_retry_back(self):
        def send():
            tasks.retry_in_atomic.delay()
            tasks.shelve_once.delay("a", retries=2, then="b")

        assert self.books_after(send) == ["a 1", "b 1", "retried 1"]

    def test_a_transaction_is_still_a_function_and_checks_its_arguments(self):
        tasks.shelve_once("called")
        with transaction.atomic():
            tasks.shelve_once.apply(["eager"], throw=True)
        with self.assertRaises(TypeError):  # noqa: PT027
            tasks.shelve_once.delay(colour="red")
        assert self.books_after(tasks.shelve_once.delay) == ["called 1", "eager 1", "untitled 1"]

    def test_a_transaction_may_return_what_celery_accepts(self):
        assert tasks.replace_all("called") == (0, {})
        assert self.books_after(lambda: tasks.replace_all.delay("sent")) == ["sent 1"]

    def test_waiting_within_the_transaction_raises(self):
        with transaction.atomic():
            for result in (
                tasks.shelve.delay("a"),
                chain(tasks.shelve.si("a"), tasks.shelve.si("b")).delay(),
            ):
                with self.assertRaisesMessage(InvalidArgument, "would never end"):
                    result.get()
