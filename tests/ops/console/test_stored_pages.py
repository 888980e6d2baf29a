"""Values that no longer decode, long lists and a dead node, in Chromium, on the app in `changed_shop.py`."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest
from console_lab import (
    MARKUP,
    Shop,
    button,
    check_accessible,
    chromium,
    fact,
    panel,
    row,
    running_shop,
    screenshot,
    strict_page,
    wait_until,
)
from playwright.sync_api import Page, expect

pytestmark = [pytest.mark.nightly, pytest.mark.servers("browser")]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("changed")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("EARLIER", MARKUP)
        with running_shop(folder, 1, program="changed_shop.py", app="changed") as earlier:
            earlier.shell("python shop.py")
    with running_shop(folder, 1, program="changed_shop.py", app="changed") as shop:
        yield shop


@pytest.fixture
def page(shop: Shop) -> Iterator[Page]:
    with chromium() as browser, strict_page(browser, shop) as page:
        yield page


def test_a_value_that_no_longer_decodes_is_shown_raw(page: Page) -> None:
    for view in "state?map=stock", "topics?letter=0:0", "actors?key=vase":
        page.goto(f"#{view}")
        expect(page.get_by_role("main")).to_contain_text("Cannot be decoded")
        expect(page.get_by_role("main")).to_contain_text(MARKUP)
        check_accessible(page)
        screenshot(page, view.partition("?")[0])
    page.route("**/api/actor", lambda route: route.fulfill(status=500, json={"detail": "It broke."}))
    page.get_by_role("searchbox", name="Key").fill("lamp")
    expect(panel(page, "Actor")).to_contain_text("It broke.")
    expect(panel(page, "Actor")).not_to_contain_text(MARKUP, timeout=5000)


def test_long_lists_have_pages_or_a_search(page: Page, shop: Shop) -> None:
    page.goto("#topics")
    expect(panel(page, "Dead letters")).to_contain_text("1 to 100 of 103")
    page.get_by_role("link", name="Next page").click()
    expect(panel(page, "Dead letters")).to_contain_text("101 to 103 of 103")
    shop.shell(shlex.join(["coterie", "queues", "pause", "shop.py", "default"]))
    page.goto("#schedules")
    expect(panel(page, "All schedules")).to_contain_text("only the first")
    page.get_by_role("searchbox", name="Name contains").press_sequentially("c102")
    expect(row(page, "report:c102")).to_contain_text("Held: default is paused")
    check_accessible(page)
    screenshot(page, "schedules")


def test_only_the_actions_that_can_change_a_run_are_offered(page: Page) -> None:
    page.goto("#runs?task=fill")
    expect(button(page, "Delete all")).to_be_visible()
    expect(button(page, "Cancel all")).to_be_hidden()
    page.goto("#runs")
    expect(row(page, "checkout/1")).to_contain_text("the bank is down")
    page.get_by_role("checkbox", name="Select this page").check()
    screenshot(page, "runs")
    button(page, "Cancel runs").click()
    expect(page.get_by_role("dialog").get_by_role("heading")).to_have_text("Cancel checkout/1?")


def test_a_killed_node_is_shown_until_one_of_another_name_starts(page: Page, shop: Shop) -> None:
    def start() -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "coterie", "run", "shop.py", "--http=off", "--drain-s=1"]
        return subprocess.Popen(command, cwd=shop.folder, env=os.environ | {"COTERIE_LEASE_S": "5"})

    with start() as first:
        try:
            wait_until(lambda: [each["state"] for each in shop.ask("nodes")] == ["serving"] * 2)
        finally:
            first.send_signal(signal.SIGKILL)
    wait_until(lambda: any(each["state"] == "dead" for each in shop.ask("nodes")))
    page.goto("#workers")
    expect(fact(page, "Workers")).to_have_text("1 of 2")
    expect(row(panel(page, "Nodes"), "Dead")).to_have_count(1)
    check_accessible(page)
    screenshot(page, "workers")
    page.goto("#health")
    expect(fact(page, "Nodes serving")).to_have_text("1 of 2")
    with start() as second:
        try:
            expect(fact(page, "Nodes serving")).to_have_text("2 of 2")
            expect(page.get_by_role("main")).to_contain_text("has replaced it")
        finally:
            second.terminate()
