"""The project in django_site/, which has changed two settings. Each test starts processes of its own."""

import os
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import celery
import pytest
from ops.console.console_lab import chromium, wait_until
from playwright.sync_api import expect

pytestmark = pytest.mark.ci

SITE = Path(__file__).with_name("django_site")
CELERY = ("-m", "celery", "-A", "mysite")
WORKER = (*CELERY, "--quiet", "worker", "--concurrency=1", "--hostname=celery@site")
SEED = """
from django.contrib.auth.models import Permission, User
from django_celery_beat.models import IntervalSchedule, PeriodicTask
from library.tasks import needs_a_file, shelve

User.objects.create_superuser("root", password="secret")
viewer = User.objects.create_user("viewer", password="secret", is_staff=True)
viewer.user_permissions.add(Permission.objects.get(codename="view_run"))
needs_a_file.delay("title.txt")
shelve.apply_async(["later"], countdown=3600)
every = IntervalSchedule.objects.create(every=1, period="seconds")
PeriodicTask.objects.create(name="restock", task=shelve.name, args='["tick"]', interval=every, one_off=True)
"""
SEND_FROM_ASYNC_CODE = """
import asyncio
from library.tasks import shelve

async def view():
    shelve.delay("first")
    await asyncio.sleep(0.1)  # The sending thread becomes idle, so the next call reuses it.
    shelve.delay("second")

asyncio.run(view())
"""
START_BESIDE_OTHER_APPS = """
import sys, django, mysite
from celery import Celery

others = Celery("celery_test_app"), Celery("legacy", broker={broker!r})
django.setup()
mysite.celery_app.control.revoke("some id")
assert "library.tasks" not in sys.modules

from library.tasks import shelve_natively
shelve_natively.sync.start("declared after the connection")
"""


class Site:
    def __init__(self, folder: Path, **variables: str) -> None:
        self.folder = folder
        self._environment = os.environ | variables
        self._environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
        self._environment["PYTHONPATH"] = os.pathsep.join([str(SITE), os.environ.get("PYTHONPATH", "")])

    def manage(self, *words: str, status: int = 0) -> str:
        return self.python("-m", "django", *words, status=status)

    def python(self, *words: str, status: int = 0) -> str:
        command = [sys.executable, *words]
        ran = subprocess.run(
            command, cwd=self.folder, env=self._environment, capture_output=True, text=True, check=False
        )
        assert ran.returncode == status, ran.stdout + ran.stderr
        return ran.stdout + ran.stderr

    @contextmanager
    def started(self, *words: str, fds: tuple[int, ...] = ()) -> Iterator[subprocess.Popen[bytes]]:
        command = [sys.executable, *words]
        with subprocess.Popen(command, cwd=self.folder, env=self._environment, pass_fds=fds) as process:
            try:
                yield process
            finally:
                process.terminate()

    def books(self) -> list[str]:
        with closing(sqlite3.connect(self.folder / "site.db")) as database:
            return [name for (name,) in database.execute("SELECT name FROM auth_group ORDER BY name")]


def test_the_tests_of_the_project_pass(tmp_path: Path) -> None:
    Site(tmp_path).manage("test", "library")


def test_a_client_imports_no_tasks_and_ignores_the_apps_of_other_brokers(tmp_path: Path) -> None:
    Site(tmp_path).python("-c", START_BESIDE_OTHER_APPS.format(broker="memory://"))


@pytest.mark.nightly
def test_two_apps_on_our_broker_are_refused(tmp_path: Path) -> None:
    said = Site(tmp_path).python("-c", START_BESIDE_OTHER_APPS.format(broker="coterie://"), status=1)
    assert "several Celery apps: legacy, mysite" in said


def test_two_tasks_sent_from_async_code_both_arrive(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.manage("migrate")
    site.manage("shell", "-c", SEND_FROM_ASYNC_CODE)
    with site.started(*WORKER):
        wait_until(lambda: site.books() == ["first 1", "second 1"])
        assert "pong" in site.python(*CELERY, "inspect", "--timeout=60", "ping")


@pytest.mark.nightly
def test_the_transactions_that_a_task_calls_commit_once_in_a_real_worker(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.manage("migrate")
    site.manage("shell", "-c", "from library.tasks import shelve_three_ways as task; task.delay()")
    with site.started(*WORKER):
        wait_until(lambda: "done 1" in site.books())
    assert site.books() == ["awaited 1", "blocking 1", "called 1", "done 1"]


@pytest.mark.nightly
def test_celerys_commands_work(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.manage("migrate")
    call = (*CELERY, "call", "library.tasks.shelve")
    addressed = ("--destination=celery@site", "--timeout=60")
    site.python(*call, '--args=["purged without a worker"]')
    assert "Purged 1 message " in site.python(*CELERY, "purge", "--force")
    assert "No nodes replied" in site.python(*CELERY, "inspect", "ping", status=os.EX_UNAVAILABLE)
    with site.started(*WORKER) as worker:
        site.python(*call, '--args=["called"]')
        wait_until(site.books)
        assert "library.tasks.shelve" in site.python(*CELERY, "inspect", *addressed, "registered")
        site.python(*CELERY, "control", *addressed, "cancel_consumer", "celery")
        site.python(*call, '--args=["purged"]')
        assert "Purged 1 message " in site.python(*CELERY, "purge", "--force")
        site.python(*CELERY, "control", *addressed, "add_consumer", "celery")
        site.python(*call, '--args=["last"]')
        wait_until(lambda: "last 1" in site.books())
        site.manage("shell", "-c", "from mysite import celery_app; celery_app.control.shutdown()")
        assert worker.wait() == 0 or celery.VERSION < (5, 4)  # Celery 5.3 exits with 1 on any broker.
    assert site.books() == ["called 1", "last 1"]


@pytest.mark.parametrize(("task", "status"), [("shelve_once", 0), ("shelve_at_least_once", 1)])
def test_the_simulator_finds_a_doubled_row_unless_the_task_is_a_transaction(
    tmp_path: Path, task: str, status: int
) -> None:
    options = "--universes 2 --time 10s --nodes 2 --faults kill --intensity 5 --shrink 0"
    said = Site(tmp_path, TASK=task, SHELVING_S="1").manage("coterie", "sim", *options.split(), status=status)
    assert ("always no_book_is_doubled" in said) == bool(status)


@pytest.mark.servers("browser")
def test_the_admin_shows_a_failure_and_retries_it_under_djangos_permissions(tmp_path: Path) -> None:
    site = Site(tmp_path, WITH_BEAT="1")
    (tmp_path / "results").mkdir()
    site.manage("migrate")
    site.manage("shell", "-c", SEED)
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        site.started(*WORKER),
        site.started(*CELERY, "beat"),
        chromium() as browser,
    ):
        options = f"--bind=fd://{listening.fileno()}", "--no-control-socket", "--threads=4"
        application = "django.core.wsgi:get_wsgi_application()"
        with site.started("-m", "gunicorn", *options, application, fds=(listening.fileno(),)):
            pages = {}
            for user in ("viewer", "root"):
                page = browser.new_page(base_url=f"http://127.0.0.1:{listening.getsockname()[1]}")
                page.goto("/admin/")
                page.get_by_label("Username").fill(user)
                page.get_by_label("Password").fill("secret")
                page.get_by_role("button", name="Log in").click()
                page.get_by_role("link", name="Runs", exact=True).click()
                page.get_by_label("Status").select_option("failed")
                page.get_by_role("button", name="Search").click()
                page.wait_for_url("**status=failed*")
                failed = page.get_by_role("link", name="library.tasks.needs_a_file/")
                wait_until(lambda page=page, failed=failed: page.reload() and failed.count())
                failed.click()
                expect(page.locator("#traceback")).to_contain_text("Path(name).read_text()")
                pages[user] = page
            viewer, root = pages.values()
            assert (tmp_path / "sentry.txt").read_text() == "library.tasks.needs_a_file\n"

            expect(viewer.get_by_role("button", name="Retry")).to_have_count(0)
            token = next(each["value"] for each in viewer.context.cookies() if each["name"] == "csrftoken")
            form = {"action": "retry", "csrfmiddlewaretoken": token}
            assert viewer.request.post(viewer.url, form={**form}).status == 403
            assert viewer.request.get("/admin/coterie/schedule/").status == 403

            (tmp_path / "title.txt").write_text("mended")
            expect(root.get_by_text("plain Celery task repeats its effects")).to_be_visible()
            root.get_by_role("button", name="Retry").click()
            wait_until(lambda: site.books() == ["mended 1", "tick 1"])
            root.goto("/admin/coterie/run/?status=scheduled")
            root.get_by_role("link", name="library.tasks.shelve/").click()
            run = root.locator("#content h1").inner_text()
            root.get_by_role("button", name="Cancel").click()
            root.get_by_role("button", name="sure").click()
            expect(root.get_by_role("status")).to_contain_text("1 of 1")
            root.goto(f"/admin/coterie/run/?run={run}")
            wait_until(lambda: root.reload() and root.locator("#status").inner_text().strip() == "Cancelled")
            expect(root.get_by_text("was cancelled, so it cannot be retried")).to_be_visible()
            root.get_by_role("button", name="Fork").click()
            root.get_by_role("button", name="sure").click()
            root.get_by_role("link", name="library.tasks.shelve/").click()
            expect(root.locator("#content h1")).not_to_have_text(run)
