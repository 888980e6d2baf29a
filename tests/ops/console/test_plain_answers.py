"""Pages say what has happened, and refusals stand at their field, in Chromium, on `workshop.py`."""

import re
from collections.abc import Iterator

import pytest
from console_lab import (
    Shop,
    act,
    button,
    check_accessible,
    chromium,
    fact,
    panel,
    row,
    running_shop,
    screenshot,
    set_filter,
    status,
    strict_page,
)
from playwright.sync_api import Browser, Locator, Page, expect

pytestmark = [pytest.mark.nightly, pytest.mark.servers("browser")]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with running_shop(tmp_path_factory.mktemp("workshop"), 1, program="workshop.py", app="workshop") as shop:
        shop.shell("python shop.py")
        yield shop


@pytest.fixture
def page(browser: Browser, shop: Shop) -> Iterator[Page]:
    with strict_page(browser, shop) as page:
        page.set_viewport_size({"width": 1280, "height": 800})
        yield page


def pictures(page: Page, name: str) -> None:
    for width in 400, 1280:
        page.set_viewport_size({"width": width, "height": 800})
        screenshot(page, f"{name}-{width}")


def field(page: Page, label: str) -> Locator:
    return page.get_by_role("dialog").locator("label", has_text=label)


def test_all_groups_of_errors_are_in_sight_on_a_laptop(page: Page) -> None:
    page.goto("#runs")
    groups = panel(page, "Error groups").get_by_role("listitem")
    expect(groups).to_have_count(10)
    for group in groups.all():
        expect(group).to_be_in_viewport(ratio=0.99)
    pictures(page, "groups")


def test_a_step_in_its_backoff_is_shown_and_retried_like_a_task(page: Page, shop: Shop) -> None:
    page.goto("#runs?error=OSError")
    pay = row(page, "pay/1")
    expect(pay.locator("td.detail .line")).to_have_text(
        ["OSError: the bank is down", re.compile(r"^Next attempt in \d+")]
    )
    expect(pay.locator("td.numeric").first).to_have_text("1")
    assert re.search(r"^attempts +1$", shop.shell("coterie runs show shop.py pay/1"), re.MULTILINE)
    pictures(page, "backoff")
    page.set_viewport_size({"width": 400, "height": 800})
    expect(pay.locator(".narrow")).to_have_text("OSError: the bank is down", use_inner_text=True)
    button(page, "Retry all").click()
    page.get_by_role("dialog").locator("button.primary").click()
    expect(pay.locator("td.numeric").first).to_have_text("2")


@pytest.mark.parametrize(
    ("typed", "found"),
    [
        ('user="ada", when=null, tags=[], ratio=1.0', "remind/1"),
        ("ValueError: line one line two", "parse/1"),
        ("line one line two", "parse/1"),
        (r'text="line one\nline two"', "parse/1"),
    ],
)
def test_a_value_is_found_as_the_list_shows_it(page: Page, typed: str, found: str) -> None:
    page.goto("#runs")
    set_filter(page, typed)
    runs = panel(page, "Runs").locator("tbody .pick")
    expect(runs).to_have_text([found])
    box = page.get_by_role("searchbox", name="Filter")
    page.reload()
    box.press("Enter")  # The box shows a filter that means the same.
    expect(runs).to_have_text([found])


def test_a_filter_that_finds_nothing_says_what_would(page: Page) -> None:
    page.goto("#runs")
    for typed in "ZeroDivision", "zerodivisionerror":
        set_filter(page, typed)
        page.get_by_role("link", name="error:ZeroDivisionError").click()
        expect(panel(page, "Runs").locator("tbody .pick")).to_have_text(["divide/1"])
    set_filter(page, 'url="https://crm.example/hook?…"')
    expect(panel(page, "Runs")).to_contain_text("cannot be compared: url")
    set_filter(page, "status:faild")
    expect(panel(page, "Runs")).to_contain_text(re.compile(r"Unknown status 'faild'\s+Choose from: .*failed"))


def test_a_refusal_stands_at_its_field_until_that_is_edited(page: Page) -> None:
    dialog = page.get_by_role("dialog")
    page.goto("#queues")
    button(row(page, "syncs"), "Set limits").click()
    rate = field(page, "Starts per second and key")
    rate.locator("input").fill("0")
    button(dialog, "Set limits").click()
    expect(rate.get_by_role("alert")).to_contain_text("It must be between")
    expect(dialog.get_by_role("alert")).to_have_count(1)
    pictures(page, "limit")
    rate.locator("input").fill("1")
    expect(dialog.get_by_role("alert")).to_have_count(0)
    button(dialog, "Close").click()

    page.goto("#state?map=stock")
    button(page, "Add entry").click()
    field(page, "Key").locator("input").fill("coffee")
    for typed, refusal in ("abc", "This is not JSON."), ('"abc"', "Enter a whole number."):
        field(page, "Value").locator("textarea").fill(typed)
        button(dialog, "Add entry").click()
        expect(field(page, "Value").get_by_role("alert")).to_contain_text(refusal)


def test_only_a_task_with_a_queue_is_asked_for_a_key(page: Page) -> None:
    page.goto("#runs?task=sync")
    button(page, "Start run").click()
    key = page.get_by_label("Key in its queue")
    expect(key).to_have_attribute("required", "true")
    key.fill("acme")
    page.get_by_role("dialog").get_by_label("Task").select_option("ship")
    expect(key).to_have_count(0)
    button(page.get_by_role("dialog"), "Start").click()
    expect(status(page)).to_have_text("Waiting")
    expect(fact(page, "Waits for")).to_have_text("Attempt 2 of label and 1 more")


def test_a_conflict_shows_the_new_value_and_keeps_what_was_typed(page: Page, shop: Shop) -> None:
    page.goto("#state?map=stock&prefix=tea")
    button(page, "Edit").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Value").fill("5")
    for other in "98", "99":
        shop.ask("put_entry", name="stock", key="tea", value=other)
        button(dialog, "Edit").click()
        expect(fact(dialog, "Value now")).to_have_text(other)
        expect(dialog.get_by_role("alert")).to_contain_text("The entry stock['tea'] has changed")
    pictures(page, "conflict")
    button(dialog, "Edit").click()
    expect(row(page, "tea").locator("code")).to_have_text("5")


def test_a_paused_key_is_named_by_its_queue_and_by_its_runs(page: Page, shop: Shop) -> None:
    shop.ask("pause_queue", name="syncs", key="cask")
    shop.ask("start_run", name="sync", id="1", key="cask")
    page.goto("#runs?run=sync/1")
    expect(fact(page, "Held back")).to_contain_text("the key 'cask' in the queue 'syncs' is paused")
    expect(fact(page, "Waits for")).to_have_count(0)
    pictures(page, "held")
    fact(page, "Key").get_by_role("link").click()
    expect(panel(page, "Keys with limits of their own in syncs")).to_contain_text("cask")
    expect(fact(page, "Paused keys")).to_have_text("1")
    expect(row(panel(page, "All queues"), "syncs").get_by_role("link", name="1 paused key")).to_be_visible()
    pictures(page, "keys")
    check_accessible(page)


def test_a_run_is_rescheduled_to_a_time_as_the_page_prints_it(browser: Browser, shop: Shop) -> None:
    with browser.new_context(base_url=f"{shop.url()}/console/", timezone_id="Asia/Tokyo") as context:
        page = context.new_page()
        shop.log_in(page)
        page.goto("#runs?run=remind/2")
        act(page, "Reschedule", New="7 Sept 2037 04:07:35")
        expect(fact(page, "Due")).to_contain_text("7 Sept 2037 04:07:35")
        act(page, "Run now")
        expect(page.get_by_text("The run is due now.")).to_be_visible()


@pytest.mark.parametrize(("address", "kind"), [("workers?node", "node"), ("state?map", "strong map")])
def test_an_unknown_node_or_map_is_not_found(page: Page, address: str, kind: str) -> None:
    page.goto(f"#{address}=nope")
    expect(panel(page, "Not found")).to_contain_text(f"There is no {kind} nope.")


def test_a_hung_run_is_reached_from_health_and_shows_what_each_action_has_left(page: Page) -> None:
    page.goto("#health")
    page.locator(".finding", has_text="'stuck'").get_by_role("link", name="See the run").click()
    expect(page.locator(".run-header h1")).to_have_text("hang/1")
    act(page, "Cancel run")
    expect(fact(page, "Being undone")).to_contain_text("was cancelled")
    expect(fact(page, "To end it")).to_contain_text("kill and restart the node workshop-1")
    pictures(page, "cancelled")
    act(page, "Terminate")
    expect(fact(page, "May still be running")).to_contain_text("the node workshop-1 is restarted")
    pictures(page, "terminated")
