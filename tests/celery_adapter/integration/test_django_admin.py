"""An incident in Django's admin, played in Chromium on the project in django_site/."""

import re
import shlex
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from ops.console.console_lab import PATIENCE_S, chromium, screenshot, wait_until
from playwright.sync_api import Browser, Page, Route, expect
from test_celery_in_django import Site

pytestmark = [pytest.mark.ci, pytest.mark.servers("browser")]

WORKER = (
    "-m",
    "celery",
    "-A",
    "mysite",
    "--quiet",
    "worker",
    "--pool=threads",
    "--concurrency=8",
    "--logfile=worker.log",
)
INCIDENT = """
import os
from django.contrib.auth.models import Permission, User
from library.tasks import remind

User.objects.create_superuser("root", password="secret")
clerk = User.objects.create_user("clerk", password="secret", is_staff=True)
clerk.user_permissions.add(Permission.objects.get(codename="change_run"))
for loan in range(int(os.environ["LOANS"])):
    remind.apply_async([loan, loan % 100], task_id=f"loan-{loan}")
"""
CHARGES = """
from library.tasks import charge

for order in range(300):
    charge.delay(order)
charge.apply_async([300], queue="gpu")
"""
LEND = """
from library.tasks import lend

lend.options(id="1").sync.start("Emma")
"""
RUNS = "/admin/coterie/run/"


@contextmanager
def served(site: Site) -> Iterator[str]:
    """Run a web server, and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        options = f"--bind=fd://{listening.fileno()}", "--no-control-socket", "--threads=4"
        application = "django.core.wsgi:get_wsgi_application()"
        with site.started("-m", "gunicorn", *options, application, fds=(listening.fileno(),)):
            yield f"http://127.0.0.1:{listening.getsockname()[1]}"


def open_runs(browser: Browser, url: str, user: str) -> Page:
    page = browser.new_page(base_url=url, viewport={"width": 1440, "height": 1000})
    page.set_default_timeout(1000 * PATIENCE_S)
    page.goto("/admin/")
    page.get_by_label("Username").fill(user)
    page.get_by_label("Password").fill("secret")
    page.get_by_role("button", name="Log in").click()
    page.get_by_role("link", name="Runs", exact=True).click()
    return page


@pytest.mark.nightly
@pytest.mark.parametrize("loans", [300, 3000])
def test_an_operator_works_through_an_incident_in_the_admin_without_a_node(
    tmp_path: Path, loans: int
) -> None:
    site = Site(tmp_path, LOANS=str(loans), WITH_AUDIT="1")
    site.manage("migrate")
    with served(site) as url, chromium() as browser:
        with site.started(*WORKER):
            site.manage("shell", "-c", INCIDENT)
            page = open_runs(browser, url, "root")
            wait_until(lambda: count(page, "status=failed,done") == loans)
        check_permissions(open_runs(browser, url, "clerk"))
        page.reload()
        expect(page.locator("#errors a")).to_have_text(["ConnectionError", "KeyError", "ValueError"])
        expect(page.locator("#content b")).to_have_count(0)
        page.locator("#queues tr", has_text="celery").get_by_role("button", name="Pause").click()
        expect(page.get_by_text("Paused queue: celery")).to_be_visible()
        screenshot(page, "admin-figures")
        page.get_by_role("link", name="Older").click()
        expect(page.locator("#result_list a").first).to_contain_text(f"loan-{loans - 101}")

        page.get_by_label("Task", exact=True).select_option("library.tasks.remind")
        page.get_by_label("Argument").press_sequentially("customer=42\n")
        expect(page.locator("#total")).to_have_text(f"{loans // 100} runs")
        screenshot(page, "admin-customer")
        page.get_by_role("link", name="library.tasks.remind/loan-42-").click()
        expect(page.locator("#arguments")).to_contain_text('"customer":42')
        screenshot(page, "admin-run")

        size = loans * 7 // 10
        retry_one_group(page, size)
        assert count(page, "status=queued") == size
        audit = (tmp_path / "audit.log").read_text()
        counts = re.findall(r"django:root: runs retry .*count=(\d+) .*--error ConnectionError.*: ok", audit)
        assert sum(map(int, counts)) == size

        page.goto(f"{RUNS}?error=KeyError")
        page.get_by_label("Select library.tasks.remind/").first.check()
        choose(page, "delete", "1 run?")
        expect(page.get_by_role("status")).to_have_text("Finished. Deleted 1 of 1. 0 refused.")
        assert count(page, "status=failed") == loans * 2 // 10 - 1
        page.goto(f"{RUNS}?since=yesterday")
        expect(page.locator(".errornote")).to_contain_text("Invalid time")
        page.goto("/admin/")
        expect(page.locator("#recent-actions-module")).to_contain_text("runs delete count=1")


@pytest.mark.nightly
def test_an_outage_is_retried_without_the_declined_cards(tmp_path: Path) -> None:
    site = Site(tmp_path, LOANS="0")
    site.manage("migrate")
    with served(site) as url, chromium() as browser:
        with site.started(*WORKER):
            site.manage("shell", "-c", INCIDENT + CHARGES)
            page = open_runs(browser, url, "root")
            wait_until(lambda: count(page, "status=failed,done") == 300)
            wait_until(lambda: page.reload() and page.get_by_text("The queue gpu has no worker").count())
            expect(page.locator("#workers")).to_contain_text("celery@")
            expect(page.locator("#chart")).to_contain_text("261 failed")
            expect(page.locator("#errors button")).to_have_text(["Retry 249", "Retry 12"])
            screenshot(page, "admin-outage")
        page.goto(f"{RUNS}?task=charge&error=503")
        screenshot(page, "admin-suggestion")
        page.get_by_role("link", name="task “library.tasks.charge” and error “: 503”").click()
        expect(page.locator("#chart")).to_contain_text("249 failed")
        page.goto(RUNS)
        page.get_by_role("button", name="Retry 249").click()
        page.get_by_role("button", name="Yes").click()
        expect(page.get_by_role("status")).to_have_text("Finished. Retried 249 of 249. 0 refused.")
        assert count(page, "status=failed") == count(page, "error=:402") == 12
        page.goto("/admin/coterie/schedule/")
        expect(page.locator("#content")).to_contain_text("Celery beat")


def test_a_run_shows_its_steps_and_only_some_users_see_their_values(tmp_path: Path) -> None:
    site = Site(tmp_path, LOANS="0", COTERIE_LOGS_URL="https://logs.example/?q={run}")
    site.manage("migrate")
    with served(site) as url, chromium() as browser, site.started(*WORKER):
        site.manage("shell", "-c", INCIDENT + LEND)
        page = open_runs(browser, url, "root")
        wait_until(lambda: count(page, "status=failed,done") == 2)
        page.get_by_label("Children").select_option("hidden")
        page.get_by_role("button", name="Search").click()
        expect(page.locator("#result_list .state")).to_have_text(["Failed"])
        screenshot(page, "admin-top-level")
        page.get_by_role("link", name="lend/1").click()
        expect(page.locator("#logs")).to_have_attribute("href", "https://logs.example/?q=lend%2F1")
        looked_up, stamped = page.locator("#steps tbody tr").all()
        expect(looked_up).to_contain_text(re.compile(r'Done.*"shelf of Emma".*<b>busy</b>', re.DOTALL))
        expect(stamped).to_contain_text(re.compile(r"Failed.*\(secret\).*KeyError: 'ink'", re.DOTALL))
        screenshot(page, "admin-steps")
        hidden = open_runs(browser, url, "clerk").request.get(page.url).text()
        assert "look_up" in hidden
        assert "Emma" not in hidden
        page.get_by_role("link", name="Open the child").click()
        expect(page.locator("#result")).to_have_text('"shelf of Emma"')
        page.get_by_role("link", name="lend/1").click()
        expect(page.locator("#status")).to_have_text("Failed")


def count(page: Page, query: str) -> int:
    [total] = re.findall(r'id="total">([\d,]+)', page.request.get(f"{RUNS}?{query}").text())
    return int(total.replace(",", ""))


def choose(page: Page, action: str, question: str) -> None:
    page.get_by_label("Action:").select_option(action)
    page.get_by_role("button", name="Go", exact=True).click()
    expect(page.locator("#bulk")).to_contain_text(f"want to {action} {question}")
    screenshot(page, f"admin-{action}")
    page.get_by_role("button", name="Yes").click()


def check_permissions(clerk: Page) -> None:
    """The clerk may retry runs, but may neither delete them nor read their arguments."""
    expect(clerk.get_by_label("Attribute")).to_be_visible()
    expect(clerk.get_by_label("Argument")).to_have_count(0)
    assert "customer=" not in clerk.content()
    detail = clerk.request.get(f"{RUNS}{clerk.locator('#result_list a').first.get_attribute('href')}")
    assert detail.ok
    assert "customer" not in detail.text()
    token = clerk.locator("[name=csrfmiddlewaretoken]").first.input_value()
    form = {"action": "retry", "select_across": "1", "csrfmiddlewaretoken": token}
    assert "Are you sure" in clerk.request.post(RUNS, form={**form}).text()
    assert "Select some runs" in clerk.request.post(RUNS, form={**form, "select_across": "0"}).text()
    assert clerk.request.get(f"{RUNS}?argument=customer=42").status == 403
    assert clerk.request.post(f"{RUNS}?argument=customer=42", form={**form}).status == 403
    form["progress"] = '{"total": 1}'
    assert clerk.request.post(RUNS, form={**form, "action": "delete"}).status == 403
    assert clerk.request.post(RUNS, form={**form, "csrfmiddlewaretoken": ""}).status == 403


def retry_one_group(page: Page, size: int) -> None:
    chunks = []

    def lose_second_chunk(route: Route) -> None:
        if route.request.resource_type == "fetch":
            chunks.append(route.request)
        if len(chunks) == 2:
            route.abort()
        else:
            route.continue_()

    page.goto(f"{RUNS}?since=2h")
    page.get_by_role("link", name="ConnectionError").click()
    page.wait_for_url("**error=ConnectionError%40*")
    page.get_by_label("Select all runs on this page").check()
    page.get_by_role("link", name=f"Select all {size:,} runs").click()
    page.route(re.compile("ConnectionError"), lose_second_chunk)
    choose(page, "retry", f"{size:,} runs?")
    expect(page.get_by_role("alert")).to_contain_text("may have been changed")
    screenshot(page, "admin-interrupted")
    assert count(page, "status=queued") == 200
    page.get_by_role("button", name="Continue").click()
    expect(page.get_by_role("status")).to_have_text(f"Finished. Retried {size:,} of {size:,}. 0 refused.")


PAGES_IN_TOKYO = """
from datetime import UTC, datetime
from django.contrib.auth.models import User
from django.test import Client, override_settings
from library.tasks import lend

lend.options(id="1", at=datetime(2036, 1, 1, tzinfo=UTC)).sync.start("Emma")
client = Client()
client.force_login(User.objects.create_superuser("root"))
with override_settings(TIME_ZONE="Asia/Tokyo", ALLOWED_HOSTS=["*"]):
    print(client.get("/admin/coterie/run/?run=lend/1").text)
    print(client.get("/admin/coterie/schedule/?search=<none>").text)
"""


@pytest.mark.nightly
def test_a_sentence_has_the_time_zone_of_the_project_and_schedules_have_a_search(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.manage("migrate")
    pages = site.manage("shell", "-c", PAGES_IN_TOKYO)
    assert "is scheduled for 2036-01-01 09:00:00 JST" in pages
    assert "No schedule matches." in pages
    assert "<none>" not in pages


PARK = """
from library.tasks import bind

bind.options(id="the first edition").sync.start("Emma" * 100)
"""
SCROLLS_SIDEWAYS = """[...document.querySelectorAll("html, #main, #content-start, #content")]
    .filter((each) => each.scrollWidth > each.clientWidth).map((each) => each.id || each.tagName)"""


@pytest.mark.nightly
def test_a_parked_run_fits_the_screen_and_says_where_to_terminate_it(tmp_path: Path) -> None:
    site = Site(tmp_path, LOANS="0")
    site.manage("migrate")
    with served(site) as url, chromium() as browser, site.started(*WORKER):
        site.manage("shell", "-c", INCIDENT + PARK)
        page = open_runs(browser, url, "root")
        wait_until(lambda: count(page, "status=parked") == 1)
        page.reload()
        page.get_by_role("link", name="bind/the first edition").click()
        expect(page.locator("#steps tbody tr")).to_have_count(2)
        for width in 1280, 400:
            page.set_viewport_size({"width": width, "height": 800})
            assert page.evaluate(SCROLLS_SIDEWAYS) == [], width
        hint = page.locator("p", has_text="To terminate")
        expect(hint).to_contain_text("Use the console")
        program, *words = shlex.split(hint.locator("code").inner_text())
        assert program == "manage.py"
        site.manage(*words)
        page.reload()
        expect(page.locator("#status")).to_have_text("Cancelled")
        expect(hint).to_have_count(0)


@pytest.mark.nightly
def test_the_admin_deletes_no_run_that_fails_after_its_question(tmp_path: Path) -> None:
    site = Site(tmp_path, LOANS="120")
    site.manage("migrate")
    with served(site) as url, chromium() as browser, site.started(*WORKER):
        site.manage("shell", "-c", INCIDENT)
        page = open_runs(browser, url, "root")
        wait_until(lambda: count(page, "status=failed") == 108)
        page.goto(f"{RUNS}?status=failed")
        page.get_by_label("Select all runs on this page").check()
        page.get_by_role("link", name="Select all 108 runs").click()
        page.get_by_label("Action:").select_option("delete")
        page.get_by_role("button", name="Go", exact=True).click()
        expect(page.locator("#bulk")).to_contain_text("want to delete 108 runs?")
        site.manage("shell", "-c", "from library.tasks import *\nfor n in range(5): remind.delay(n, 0)")
        wait_until(lambda: count(page, "status=failed") == 113)
        page.get_by_role("button", name="Yes").click()
        expect(page.get_by_role("status")).to_have_text("Finished. Deleted 108 of 108. 0 refused.")
        assert count(page, "status=failed") == 5


@pytest.mark.nightly
def test_the_list_has_breadcrumbs_room_for_errors_and_its_buttons_in_sight(tmp_path: Path) -> None:
    site = Site(tmp_path, LOANS="3")
    site.manage("migrate")
    with served(site) as url, chromium() as browser, site.started(*WORKER):
        site.manage("shell", "-c", INCIDENT)
        page = open_runs(browser, url, "root")
        wait_until(lambda: count(page, "status=failed"))
        page.set_viewport_size({"width": 1280, "height": 800})
        page.goto(RUNS)
        expect(page.locator(".breadcrumbs")).to_have_css("padding-left", "40px")
        assert page.locator("#result_list .note").first.evaluate("(it) => it.clientWidth") > 200
        assert page.locator(".results").evaluate("(it) => it.scrollWidth <= it.clientWidth")
        page.set_viewport_size({"width": 400, "height": 800})
        wanted = page.locator("#errors button, #errors [data-label=Runs], #queues button")
        edges = wanted.evaluate_all("(all) => all.map((it) => it.getBoundingClientRect().right)")
        assert len(edges) >= 3
        assert max(edges) <= 400
