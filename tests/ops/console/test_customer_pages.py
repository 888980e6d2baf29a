"""The keys of a queue, "Run now" and the stack of a hung run, in Chromium, on the service in `tenants.py`."""

from collections.abc import Iterator

import pytest
from console_lab import (
    MARKUP,
    Shop,
    act,
    button,
    check_accessible,
    chromium,
    panel,
    row,
    running_shop,
    screenshot,
    status,
    strict_page,
)
from playwright.sync_api import Page, expect

pytestmark = [pytest.mark.ci, pytest.mark.servers("browser")]


@pytest.fixture(scope="module")
def tenants(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with running_shop(tmp_path_factory.mktemp("tenants"), 1, program="tenants.py", app="tenants") as tenants:
        tenants.shell("python shop.py")
        yield tenants


@pytest.fixture
def page(tenants: Shop) -> Iterator[Page]:
    with chromium() as browser, strict_page(browser, tenants) as page:
        yield page


def test_a_key_is_paused_and_limited(page: Page) -> None:
    page.goto("#queues")
    row(page, "syncs").get_by_role("link", name="Show keys").click()
    expect(panel(page, "Runs that hold slots in syncs")).to_contain_text("acme-0")
    act(row(panel(page, "Longest backlogs in syncs"), "acme"), "Pause")
    limited = panel(page, "Keys with limits of their own in syncs")
    act(limited, "Limit a key", Key=MARKUP, Starts="0.5")
    expect(row(limited, "acme")).to_contain_text("Paused")
    expect(row(limited, MARKUP)).to_contain_text("0.5 starts/s")
    check_accessible(page)
    screenshot(page, "keys")
    page.goto("#runs?run=sync/acme-1")
    expect(page.get_by_role("main")).to_contain_text("the key 'acme' in the queue 'syncs' is paused")


def test_a_delayed_run_runs_now_and_a_new_one_gets_a_key(page: Page) -> None:
    page.goto("#runs?run=sync/later")
    check_accessible(page)
    screenshot(page, "later")
    act(page, "Run now")
    expect(status(page)).to_have_text("Done")
    page.goto("#runs")
    button(page, "Start run").click()
    form = page.get_by_role("dialog")
    form.get_by_label("Key in its queue").fill("cask")
    form.get_by_label("Attributes").fill("plan=pro")
    expect(form.locator(".command")).to_contain_text("--key cask --attribute plan=pro")
    screenshot(page, "start")
    button(form, "Start").click()
    expect(status(page)).to_have_text("Done")


def test_a_hung_run_shows_its_stack(page: Page) -> None:
    page.goto("#runs?run=sync/acme-0")
    expect(panel(page, "Where it hangs")).to_contain_text("in sync")
    check_accessible(page)
    screenshot(page, "hung")


def test_a_dialog_changes_only_what_it_has_shown(page: Page, tenants: Shop) -> None:
    page.goto("#queues")
    syncs, dialog = row(page, "syncs"), page.get_by_role("dialog")
    act(syncs, "Set limits", **{"Runs per node": "7", "Starts per second$": "50"})
    expect(syncs).to_contain_text("7 per node")
    button(syncs, "Set limits").click()
    dialog.get_by_label("Runs per node").fill("")
    tenants.ask("set_queue", name="syncs", per_s=3)
    button(dialog, "Set limits").click()
    expect(syncs).not_to_contain_text("per node")
    expect(syncs).to_contain_text("3 starts/s")

    def schedule(*ids: str) -> None:
        for id_ in ids:
            tenants.ask("start_run", name="sync", id=id_, key="acme")

    schedule("held-1", "held-2")
    page.goto("#runs?status=queued&search=held")
    button(page, "Cancel all").click()
    expect(dialog).to_contain_text("Cancel 2 runs?")
    schedule("held-3")
    button(dialog, "Cancel 2 runs").click()
    expect(dialog).to_be_hidden()
    queued = tenants.ask("list_runs", status=["queued"], search="held")["runs"]
    assert [
        each["note"].startswith("is being undone") for each in queued if each["run"] == "sync/held-3"
    ] == [False]
