"""The console on PostgreSQL, whose filters and counts are its own SQL, in Chromium, on `mailroom.py`."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import servers
from console_lab import (
    Shop,
    button,
    check_accessible,
    chromium,
    fact,
    panel,
    row,
    running_shop,
    set_filter,
    status,
    strict_page,
    wait_until,
)
from playwright.sync_api import Browser, Locator, Page, expect

pytestmark = [pytest.mark.ci, pytest.mark.servers("browser", "postgres")]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@contextmanager
def mailroom(browser: Browser, folder: Path, *options: str) -> Iterator[tuple[Shop, Page]]:
    (folder / "coterie.toml").write_text(f'engine = "{servers.postgres_url()}"\n')
    with running_shop(folder, 1, *options, program="mailroom.py") as shop, strict_page(browser, shop) as page:
        assert not list(folder.rglob("*.db")), "the node uses SQLite"
        yield shop, page


def stored(shop: Shop, options: str) -> int:
    """Count runs with the command line, because the node may answer from its cache."""
    return len(json.loads(shop.shell(f"coterie runs shop.py {options} --json"))["runs"])


def send(shop: Shop, first: int, end: int) -> None:
    shop.shell(f"python shop.py {first} {end}")
    wait_until(lambda: not stored(shop, "--status queued --status running"))


def park(shop: Shop, order: int) -> None:
    shop.ask("signal_runs", name="approved", value="true", paths=[f"refund/{order}"])
    wait_until(lambda: stored(shop, f"--status parked --argument order={order}"))


def start_refund(shop: Shop, order: int) -> None:
    shop.ask("start_run", name="refund", id=str(order), arguments=f'{{"order": {order}}}')


def listed(page: Page) -> Locator:
    return panel(page, "Runs").locator("tbody .pick")


def counted(page: Page, text: str) -> Locator:
    return page.get_by_role("complementary", name="Counts").get_by_role("link", name=text, exact=True)


def invoices(*orders: int) -> list[str]:
    return [f"send_invoice/order-{order}" for order in orders]


def test_a_group_of_errors_is_deleted_without_the_runs_that_fail_after_the_question(
    browser: Browser, tmp_path: Path
) -> None:
    with mailroom(browser, tmp_path) as (shop, page):
        send(shop, 0, 10)
        page.goto("#runs")
        for text in "All 10", "Failed 7", "Done 3":
            expect(counted(page, text)).to_be_visible()
        groups = panel(page, "Error groups")
        expect(groups.get_by_role("button")).to_have_text(["Retry 5", "Retry 2"])
        groups.get_by_role("link", name="KeyError").click()
        expect(listed(page)).to_have_text(invoices(6, 5))
        button(page, "Delete all").click()
        confirm = button(page.get_by_role("dialog"), "Delete 2 runs")
        expect(confirm).to_be_enabled()
        send(shop, 15, 17)
        confirm.click()
        expect(page.get_by_text("Deleted 2 runs; 0 refused.")).to_be_visible()
        expect(listed(page)).to_have_text(invoices(16, 15))


@pytest.mark.nightly
def test_filters_counts_and_pages_agree(browser: Browser, tmp_path: Path) -> None:
    with mailroom(browser, tmp_path) as (shop, page):
        send(shop, 0, 60)
        start_refund(shop, 5)
        park(shop, 5)
        page.goto("#runs")
        expect(listed(page)).to_have_text(["refund/5", *invoices(*range(59, 10, -1))])
        expect(panel(page, "Ended")).to_contain_text("42 failed")
        expect(panel(page, "Error groups").get_by_role("button")).to_have_text(
            ["Retry 30", "Retry 12", "Retry 1"]
        )
        check_accessible(page)
        page.get_by_role("link", name="Older").click()
        expect(listed(page)).to_have_text(invoices(*range(10, -1, -1)))
        typed = {
            "customer=7": invoices(47, 27, 7),
            "order=5 error:KeyError": ["refund/5", *invoices(5)],
            "customer:18": invoices(58, 38, 18),
            "status:parked, failed order=5": ["refund/5", *invoices(5)],
            "order-4 status:done attribute:plan=pro": invoices(48),
            "ConnectionError: the mail server is 100% busy with order 42": invoices(42),
            "task:refund KeyError": ["refund/5"],
            "order=17, customer=17": invoices(17),
            "queue:mail since:1h customer=0": invoices(40, 20, 0),
            "until:1h": [],
            "order-59": invoices(59),
            "order_59": [],  # Neither of these is a wildcard.
            "order-58": invoices(58),
            "order%58": [],
        }
        for text, found in typed.items():
            set_filter(page, text)
            expect(listed(page), text).to_have_text(found)
            if not found:
                expect(panel(page, "Runs"), text).to_contain_text("No run matches")
            expect(page.get_by_role("alert")).to_have_count(0)
        set_filter(page, "attribute:plan=pro")
        for text in "All 30", "Failed 24", "Done 6", "Parked 0", "send_invoice 30":
            expect(counted(page, text)).to_be_visible()
        expect(panel(page, "Error groups").get_by_role("button")).to_have_text(["Retry 18", "Retry 6"])
        (tmp_path / "mended").touch()
        button(page, "Retry 18").click()
        button(page, "Retry 18 runs").click()
        expect(counted(page, "Done 24")).to_be_visible()
        assert stored(shop, "--error ConnectionError") == 12


@pytest.mark.nightly
def test_an_older_run_that_comes_to_match_brings_a_new_question(browser: Browser, tmp_path: Path) -> None:
    with mailroom(browser, tmp_path) as (shop, page):
        for order in 1, 2:
            start_refund(shop, order)
        park(shop, 1)
        page.goto("#runs?status=parked")
        button(page, "Cancel all").click()
        dialog = page.get_by_role("dialog")
        expect(button(dialog, "Cancel 1 run")).to_be_enabled()
        park(shop, 2)
        button(dialog, "Cancel 1 run").click()
        expect(dialog.get_by_role("alert")).to_contain_text("confirmed for 1 run, but 2 match now")
        assert stored(shop, "--status parked") == 2
        button(dialog, "Cancel 2 runs").click()
        wait_until(lambda: stored(shop, "--status cancelled") == 2)


@pytest.mark.nightly
def test_a_killed_node_is_shown_until_it_is_replaced_and_its_run_continues(
    browser: Browser, tmp_path: Path
) -> None:
    @contextmanager
    def worker() -> Iterator[subprocess.Popen[bytes]]:
        options = "--http=off", "--drain-s=1", "--lease-s=5", "--processes=1"
        with subprocess.Popen(
            [sys.executable, "-m", "coterie", "run", "shop.py", *options], cwd=tmp_path
        ) as node:
            try:
                wait_until(lambda: node.pid in [each["pid"] for each in shop.ask("nodes") if each["answers"]])
                yield node
            finally:
                node.terminate()

    with mailroom(browser, tmp_path, "--queues=mail") as (shop, page):
        page.goto("#workers")
        with worker() as first:
            shop.ask("start_run", name="mailing", id="1")
            wait_until((tmp_path / f"printer-{first.pid}").exists)
            expect(fact(page, "Workers")).to_have_text("2")
            first.kill()
        expect(fact(page, "Workers")).to_have_text("1 of 2")
        expect(row(panel(page, "All workers"), "Dead")).to_have_count(1)
        expect(row(panel(page, "Nodes"), "Dead")).to_have_count(1)
        check_accessible(page)
        page.get_by_role("link", name="Health").click()
        expect(fact(page, "Nodes serving")).to_have_text("1 of 2")
        expect(page.get_by_role("main")).to_contain_text("is not back")
        (tmp_path / "mended").touch()
        with worker():
            expect(fact(page, "Nodes serving")).to_have_text("2 of 2")
            expect(page.get_by_role("main")).to_contain_text("has replaced it")
            expect(page.get_by_role("main")).not_to_contain_text("is not back")
            page.goto("#runs?run=mailing/1")
            expect(status(page)).to_have_text("Done")
