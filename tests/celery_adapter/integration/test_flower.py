"""The real Flower, in a real browser, monitors and controls a worker with which it shares only PostgreSQL."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from lab.servers.process_tree import destroy
from ops.console.console_lab import chromium, wait_until
from playwright.sync_api import Page, expect

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres", "browser")]

WORKER = "celery@kitchen"
PROJECT = """
import os, pathlib, threading
from celery import Celery
from coterie import App
from coterie.celery import CeleryWorker

celery_app = Celery("jobs", broker="coterie://")
CeleryWorker(App("jobs"), celery_app)

@celery_app.task
def add(a, b):
    return a + b

@celery_app.task
def fail():
    raise KeyError("vat_id")

@celery_app.task
def hang():
    pathlib.Path(f"{os.getpid()}.pid").touch()
    threading.Event().wait()
"""
SEND = """
from jobs import add, fail, hang

add.apply_async((1, 2), task_id="tomorrow", countdown=86400)
add.apply_async((1200, 34), task_id="succeeds")
fail.apply_async(task_id="fails")
hang.apply_async(task_id="hangs")
"""


@contextmanager
def celery(command: str, *options: str) -> Iterator[Path]:
    """Run a command of Celery in the background, and yield its log."""
    log = Path(f"{command}.log")
    arguments = [sys.executable, "-m", "celery", "--app=jobs:celery_app", command, *options]
    with log.open("w") as file, subprocess.Popen(arguments, stdout=file, stderr=file) as process:
        try:
            yield log
        finally:
            destroy(process.pid)
            print(log.read_text())


def wait_for_log(log: Path, pattern: str) -> str:
    return wait_until(lambda: re.findall(pattern, log.read_text()))[0]


def wait_for_metric(page: Page, line: str) -> None:
    wait_until(lambda: line in page.request.get("/metrics").text())


def wait_for_event(page: Page, task: str, event: str) -> None:
    wait_for_metric(
        page, f'flower_events_total{{task="jobs.{task}",type="task-{event}",worker="{WORKER}"}} 1.0'
    )


def check_worker(page: Page) -> None:
    page.goto("/workers")
    expect(page.get_by_role("row").filter(has_text=WORKER)).to_contain_text("Online")
    page.get_by_role("link", name=WORKER).click()
    expect(page.get_by_role("row").filter(has_text="Max concurrency")).to_contain_text("2")


def check_tasks(page: Page) -> None:
    wait_for_event(page, "add", "succeeded")
    wait_for_event(page, "fail", "failed")
    page.goto("/tasks")
    rows = page.get_by_role("row")
    expect(rows.filter(has_text="succeeds")).to_contain_text("SUCCESS")
    expect(rows.filter(has_text="fails")).to_contain_text("FAILURE")
    expect(rows.filter(has_text="tomorrow")).to_have_count(0)  # It waits in the engine.
    page.goto("/task/succeeds")
    expect(page.get_by_text("1234", exact=True)).to_be_visible()
    page.goto("/task/fails")
    expect(page.locator("body")).to_contain_text('raise KeyError("vat_id")')


def check_termination(page: Page) -> None:
    wait_for_event(page, "hang", "started")
    [pid_file] = wait_until(lambda: list(Path().glob("*.pid")))
    page.goto("/task/hangs")
    page.get_by_role("button", name="Terminate").click()
    wait_for_event(page, "hang", "revoked")
    wait_until(lambda: not psutil.pid_exists(int(pid_file.stem)))
    page.goto("/task/hangs")
    expect(page.locator("body")).to_contain_text("REVOKED")


def test_flower_shows_a_worker_and_its_tasks_and_terminates_one(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_ENGINE", postgres_url)
    monkeypatch.setenv("FLOWER_UNAUTHENTICATED_API", "true")
    Path("jobs.py").write_text(PROJECT)
    with celery("worker", f"--hostname={WORKER}", "--concurrency=2", "--loglevel=info") as worker_log:
        wait_for_log(worker_log, f"{WORKER} ready")
        with celery("flower", "--address=127.0.0.1", "--port=0") as flower_log, chromium() as browser:
            page = browser.new_page(base_url=wait_for_log(flower_log, r"Visit me at (\S+)"))
            wait_for_log(worker_log, "enabled by remote")  # Flower turns the events on.
            wait_for_metric(page, f'flower_worker_online{{worker="{WORKER}"}} 1.0')
            subprocess.run([sys.executable, "-c", SEND], check=True)
            check_tasks(page)
            check_worker(page)
            check_termination(page)
            page.goto("/broker")
            expect(page.locator("body")).to_contain_text("broker is not supported")
