"""Links lead to what they name, and pages are easy to read, in Chromium, on the app in `inn.py`."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest
from console_lab import (
    PATIENCE_S,
    Shop,
    act,
    button,
    check_accessible,
    chromium,
    fact,
    panel,
    row,
    running_shop,
    status,
    strict_page,
    wait_loaded,
    wait_until,
)
from playwright.sync_api import Browser, Locator, Page, expect

pytestmark = [pytest.mark.nightly, pytest.mark.servers("browser")]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def inn(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with running_shop(tmp_path_factory.mktemp("inn"), 1, program="inn.py", app="inn") as inn:
        inn.shell("python shop.py")
        yield inn


@pytest.fixture
def page(browser: Browser, inn: Shop) -> Iterator[Page]:
    with strict_page(browser, inn) as page:
        yield page


@pytest.fixture
def mended(inn: Shop) -> Iterator[Path]:
    """The file that ends the inn's troubles. It does not outlast the test."""
    yield inn.folder / "mended"
    (inn.folder / "mended").unlink(missing_ok=True)


def finding(page: Page, text: str) -> Locator:
    return page.locator(".finding").filter(has_text=text)


def check_readable(element: Locator) -> None:
    """Fail unless all of an element's text can be seen without scrolling sideways."""
    element.scroll_into_view_if_needed()
    expect(element).to_be_in_viewport(ratio=0.99)
    assert element.evaluate("(it) => it.scrollWidth <= it.clientWidth && it.scrollHeight <= it.clientHeight")
    assert not element.evaluate("(it) => it.closest('.scroll')?.scrollLeft || scrollX")


@pytest.mark.parametrize(
    ("address", "unknown"),
    [
        ("schedules?schedule=open_the_year", "schedule open_the_year"),
        ("topics?topic=refunds", "topic refunds"),
        ("topics?topic=bookings&letter=0:9", "open dead letter 0:9"),
        ("topics?topic=bookings&letter=0:0&group=cook", "open dead letter 0:0"),
        ("services?method=Desk.refund", "method Desk.refund"),
        ("maps?map=dreams", "map with copies dreams"),
    ],
)
def test_a_link_to_something_unknown_opens_nothing_else(page: Page, address: str, unknown: str) -> None:
    page.goto(f"#{address}")
    expect(panel(page, "Not found")).to_contain_text(f"There is no {unknown}.")
    wait_loaded(page)
    expect(page.get_by_role("button", name=re.compile(r"^(Run now|Pause|Replay|Drop|Call)$"))).to_have_count(
        0
    )


def test_a_parked_tick_shows_its_time_and_is_retried_from_its_run(
    page: Page, inn: Shop, mended: Path
) -> None:
    page.goto("#schedules")
    listed = row(panel(page, "All schedules"), "close_the_year")
    expect(listed).to_contain_text("none yet")
    act(panel(page, "close_the_year"), "Run now")
    expect(listed).to_contain_text("Parked")
    [tick] = inn.ask("schedules")["schedules"][0]["history"]
    started = datetime.fromtimestamp(tick["started"], UTC).astimezone()
    expect(listed.locator("[data-label='Last run']")).to_contain_text(f"{started:%H:%M:%S}")
    page.get_by_role("link", name="Retry or cancel its run").click()
    expect(fact(page, "Error")).to_contain_text("the printer has no paper")
    mended.touch()
    act(page, "Retry")
    expect(status(page)).to_have_text("Done")
    page.go_back()
    expect(listed).to_contain_text("Done")
    page.get_by_role("link", name="See the run").click()
    expect(status(page)).to_have_text("Done")


def test_a_date_has_its_year(page: Page) -> None:
    page.goto("#runs?run=wake/far")
    expect(fact(page, "Due")).to_contain_text(re.compile(r"1[56] Jul 2036 \d\d:\d\d:00"))
    page.goto("#schedules")
    expect(row(panel(page, "All schedules"), "close_the_year")).to_contain_text(
        re.compile(r"(1 Jan|31 Dec) 20\d\d")
    )


def test_the_finding_of_a_paused_queue_leads_to_where_it_is_resumed(page: Page, inn: Shop) -> None:
    inn.ask("pause_queue", name="default")
    try:
        page.goto("#health")
        finding(page, "coterie queues resume").get_by_role("link", name="See the queues").click()
        act(row(panel(page, "All queues"), "default"), "Resume")
        assert not any(each["paused"] for each in inn.ask("list_queues")["queues"])
    finally:
        inn.ask("resume_queue", name="default")


def test_a_failing_method_links_to_its_errors(page: Page, inn: Shop) -> None:
    page.goto("#services")
    share = row(page, "Desk.pay").get_by_role("link", name="100%")
    wait_until(lambda: httpx.post(f"{inn.url()}/Desk/pay", json={}, timeout=PATIENCE_S) and share.count())
    share.click()
    expect(panel(page, "Logged errors").locator("tbody .pick")).to_have_text(["KeyError"])


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("2027-01-31T09:00", "2027-01-31T09:00:00+00:00"),
        ("2027-01-31", "2027-01-31T00:00:00+00:00"),
        ("2027-01-31 09:00 +02:00", "2027-01-31T09:00:00+02:00"),
    ],
)
def test_a_form_reads_a_time_as_the_filter_does(page: Page, typed: str, meant: str) -> None:
    page.goto("#runs?task=wake")
    button(page, "Start run").click()
    form = page.get_by_role("dialog")
    field = form.locator("label", has_text="datetime")
    field.get_by_role("textbox").fill("tomorrow")
    button(form, "Start").click()
    expect(field.get_by_role("alert")).to_have_text("This is not a valid datetime.")
    expect(field.get_by_role("textbox")).to_have_value("tomorrow")
    field.get_by_role("textbox").fill(typed)
    button(form, "Start").click()
    expect(status(page)).to_have_text("Done")
    expect(page.get_by_role("main")).to_contain_text(f'"{meant}"')


def test_a_step_that_a_retry_has_skipped_is_shown(page: Page, inn: Shop, mended: Path) -> None:
    inn.ask("start_run", name="stay", id="1")
    page.goto("#runs?run=stay/1")
    expect(status(page)).to_have_text("Parked")
    mended.touch()
    act(page, "Retry")
    expect(status(page)).to_have_text("Done")
    expect(page.locator(".waterfall .pick", has_text="book")).to_have_text(["book, Skipped", "book, Done"])
    check_accessible(page)


def test_an_error_is_not_cut_on_a_laptop(page: Page) -> None:
    page.set_viewport_size({"width": 1280, "height": 800})
    page.goto("#runs")
    expect(panel(page, "Error groups")).to_be_visible()
    error = row(page, "order_linen/1").locator("td.detail .line").first
    expect(error).to_contain_text("does not answer its telephone")
    check_readable(error)


def test_a_phone_shows_every_column_that_an_operator_needs(page: Page) -> None:
    page.set_viewport_size({"width": 400, "height": 800})
    page.goto("#actors")
    reminder = row(panel(page, "Failing reminders"), "OSError")
    for column, text in ("Actor", "ada"), ("Failures", "OSError"):
        expect(reminder.locator(f"[data-label={column}]")).to_contain_text(text)
        check_readable(reminder.locator(f"[data-label={column}]"))
    page.goto("#maps")
    check_readable(row(panel(page, "All maps"), "wishes").locator("[data-label=Keys]"))
    page.goto("#queues")
    for label in "Pause", "Set limits":
        check_readable(button(row(page, "default"), label))
    check_accessible(page)


def test_an_edit_saves_what_it_shows_after_a_login_in_another_tab(page: Page, inn: Shop) -> None:
    page.goto("#state?map=towels&prefix=attic")
    button(page, "Edit").click()
    value = page.get_by_role("dialog").get_by_label("Value")
    value.fill("444")
    page.context.clear_cookies()
    expect(page.locator("h1")).to_have_text("Log in to see the console.")
    inn.log_in(page)
    page.evaluate("dispatchEvent(new Event('focus'))")
    expect(value).to_have_value("444")
    button(page.get_by_role("dialog"), "Edit").click()
    expect(row(page, "attic").locator("code")).to_have_text("444")


def test_a_lock_is_found_among_more_than_are_listed(browser: Browser, tmp_path: Path) -> None:
    with running_shop(tmp_path, 1, program="inn.py", app="inn") as inn, strict_page(browser, inn) as page:
        inn.ask("start_run", name="lock_rooms", arguments='{"rooms": 205}')
        page.goto("#state")
        locks = panel(page, "Locks and leaders")
        expect(fact(page, "Locks held")).to_have_text("205")
        expect(locks).to_contain_text("the oldest 200")
        expect(row(locks, "room-204")).to_have_count(0)
        locks.get_by_role("searchbox").press_sequentially("m-204")
        expect(locks.locator("tbody [data-label=Name]")).to_have_text(["room-204"])
        locks.get_by_role("searchbox").press_sequentially("0")
        expect(locks).to_contain_text("No lock matches.")


def test_health_tells_a_critical_finding_from_a_warning(browser: Browser, tmp_path: Path) -> None:
    with running_shop(tmp_path, 1, program="inn.py", app="inn") as inn, strict_page(browser, inn) as page:
        inn.ask("start_run", name="stay")
        page.goto("#health")
        expect(page.locator(".finding .badge")).to_have_text(["Warning"])
        expect(fact(page, "Problems").locator(".badge")).to_contain_class("warning")
        for first, second in ("ab", "ba"):
            inn.ask("start_run", name="share_keys", arguments=f'{{"first": "{first}", "second": "{second}"}}')
        expect(page.locator(".finding .badge")).to_have_text(["Critical", "Warning"])
        expect(fact(page, "Problems").locator(".badge")).to_contain_class("failed")
