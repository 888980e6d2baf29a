"""The console in Chromium, against three real nodes. The app, not the page, says whether an action worked."""

import json
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from console_lab import (
    MARKUP,
    VIEWS,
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
    wait_loaded,
    wait_until,
)
from playwright.sync_api import Browser, Page, Route, expect

import coterie

pytestmark = [pytest.mark.ci, pytest.mark.servers("browser")]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with running_shop(tmp_path_factory.mktemp("shop"), 3, "--zones=a,b") as shop:
        yield shop


@pytest.fixture
def page(browser: Browser, shop: Shop) -> Iterator[Page]:
    with strict_page(browser, shop) as page:
        yield page


def visit(page: Page, view: str) -> None:
    page.goto(f"{page.url.partition('#')[0]}#{view}")
    expect(page).to_have_title(re.compile(view, re.IGNORECASE))
    wait_loaded(page)


def test_a_stuck_workflow_is_found_and_retried(page: Page, shop: Shop) -> None:
    page.goto("#health")
    shop.buy("stuck", sku="cup")
    finding = page.get_by_role("listitem").filter(has_text="coterie runs show shop.py")
    expect(finding).to_contain_text("Warning")
    expect(page).to_have_title(re.compile(r"\(\d+\)"))
    finding.get_by_role("link").click()
    page.get_by_role("link", name="checkout/stuck").click()
    page.reload()  # The address is all that the page needs.
    expect(fact(page, "Error")).to_have_text("ConnectionError: mail.example does not answer")
    expect(page.locator(".waterfall .pick")).to_have_text(
        ["reserve, Done", "charge, Done", "send_invoice, Parked"]
    )
    expect(panel(page, "Chosen step")).to_contain_text("raise ConnectionError")
    shop.call("repair", order="stuck")
    assert not shop.call("shipped", order="stuck")
    act(page, "Retry from step 3", Reason="the mail server is back")
    expect(status(page)).to_have_text("Done")
    wait_until(lambda: shop.call("shipped", order="stuck"))
    wait_until(lambda: "the mail server is back" in shop.printed())
    act(page, "Fork")
    expect(page.locator("h1")).to_have_text("checkout/stuck.announce")


def test_a_run_is_cancelled_forked_and_signalled(page: Page, shop: Shop) -> None:
    def stored_status() -> str:
        return json.loads(shop.shell("coterie runs show shop.py checkout/costly --json"))["status"]

    shop.buy("costly", sku="samovar")
    page.goto("#runs?run=checkout/costly")
    expect(button(page, "Send signal")).to_be_visible()
    act(page, "Cancel run")
    expect(status(page)).to_have_text("Cancelled")
    assert (stored_status(), shop.call("available", sku="samovar")) == ("cancelled", 999)
    expect(fact(page, "Retry refused")).to_contain_text("was cancelled, so it cannot be retried")
    expect(page.get_by_role("button", name="Retry")).to_have_count(0)
    act(page, "Fork")
    expect(page.locator("h1")).to_have_text("checkout/costly.fork")
    wait_until(lambda: shop.call("available", sku="samovar") == 998)  # The first step has run again.
    button(page, "Send signal").click()
    page.get_by_role("dialog").get_by_role("combobox", name="value").select_option("true")
    button(page, "Send").click()
    wait_until(lambda: shop.call("shipped", order="costly"))
    page.locator(".pick", has_text="approved, Done").click()
    expect(panel(page, "Chosen step").locator("pre")).to_have_text("true")


def test_a_bulk_action_changes_only_the_selected_runs(page: Page, shop: Shop) -> None:
    orders = ["bulk-1", "bulk-2", "bulk-3"]
    for order in orders:
        shop.buy(order, sku="cup")
    page.goto("#runs?status=parked&search=bulk")
    expect(page.locator("tbody tr")).to_have_count(3)
    for order in orders:
        shop.call("repair", order=order)
    page.get_by_label("Select this page").check()
    page.get_by_label("Select checkout/bulk-2").uncheck()
    act(panel(page, "Runs"), "Retry")
    wait_until(lambda: [shop.call("shipped", order=order) for order in orders] == [True, False, True])
    expect(page.locator("tbody tr")).to_have_count(1)


def test_a_dead_letter_is_replayed_and_its_markup_stays_text(page: Page, shop: Shop) -> None:
    shop.buy("lost", postcode=MARKUP)
    page.goto("#health")
    page.get_by_role("listitem").filter(has_text="dead letter").get_by_role("link").click()
    page.get_by_role("link", name="lost").click()
    letter = panel(page, "Event lost")
    expect(letter).to_contain_text(f"unknown postcode {MARKUP}")
    expect(page.locator("img")).to_have_count(0)
    with pytest.raises(Exception, match="TrustedHTML"):
        page.evaluate("document.body.innerHTML = '<b>'")
    shop.call("repair", order="lost")
    assert not shop.call("shipped", order="lost")
    act(letter, "Replay")
    wait_until(lambda: shop.call("shipped", order="lost"))
    expect(letter).to_be_hidden()


@pytest.mark.nightly
def test_a_killed_node_comes_back(page: Page, shop: Shop) -> None:
    before = shop.starts("shop-3")
    page.goto("#schedules")
    os.kill(before[-1]["pid"], signal.SIGKILL)
    [restarted] = wait_until(lambda: shop.starts("shop-3")[len(before) :])
    with pytest.raises(ProcessLookupError):
        os.kill(before[-1]["pid"], 0)
    page.get_by_role("link", name="Health").click()
    expect(fact(page, "Nodes serving")).to_have_text("3 of 3")
    page.get_by_role("link", name="Services").click()
    page.locator(".topology a", has_text="shop-3").click()
    expect(panel(page, "Who calls whom")).to_contain_text(f"process {restarted['pid']}")


@pytest.mark.nightly
def test_a_silent_node_shows_in_the_topology_until_it_answers(page: Page, shop: Shop) -> None:
    page.goto("#services")
    with shop.paused("shop-2"):
        expect(page.locator(".topology .down", has_text="shop-2")).to_be_visible()
    expect(page.locator(".topology .down")).to_have_count(0)


def test_a_job_is_paused_and_resumed(page: Page, shop: Shop) -> None:
    page.goto("#schedules")
    for label, paused in (("Pause", True), ("Resume", False)):
        act(panel(page, "close_the_year"), label)
        assert (
            bool(json.loads(shop.shell("coterie schedules shop.py --json"))["schedules"][0]["paused"])
            is paused
        )


def test_a_call_keeps_every_digit_and_its_command_does_the_same(page: Page, shop: Shop) -> None:
    page.goto("#services?method=Shop.restock")
    method = panel(page, "Shop.restock")
    act(method, "Call", sku=MARKUP, quantity=str(2**60 + 1))
    expect(method.locator("pre").last).to_have_text(str(2**60 + 1))
    button(method, "Call").click()
    form = page.get_by_role("dialog")
    form.get_by_role("textbox", name="quantity").fill("7")  # The form has kept the other value.
    expect(form.locator(".command")).to_contain_text(": 7}")
    shop.shell(form.locator(".command code").inner_text())
    assert shop.call("available", sku=MARKUP) == 7


def test_an_edit_does_not_overwrite_a_newer_value(page: Page, shop: Shop) -> None:
    shop.call("restock", sku="pot", quantity=1)
    page.goto("#state?map=stock&prefix=pot")
    button(page, "Edit").click()
    shop.call("restock", sku="pot", quantity=2)
    dialog = page.get_by_role("dialog")
    button(dialog, "Edit").click()
    expect(dialog.get_by_role("alert")).to_be_visible()
    page.keyboard.press("Escape")
    expect(button(page, "Edit")).to_be_focused()
    expect(row(page, "pot").locator("code")).to_have_text("2")
    act(row(page, "pot"), "Edit", Value="3")
    assert shop.call("available", sku="pot") == 3


def test_an_action_whose_answer_is_lost_is_reported_and_not_repeated(page: Page, shop: Shop) -> None:
    sent = []

    def lose_answer(route: Route) -> None:
        sent.append(route.fetch().status)
        route.abort()

    shop.call("restock", sku="jug", quantity=1)
    page.route("**/delete_entry", lose_answer)
    page.goto("#state?map=stock&prefix=jug")
    button(page, "Delete").click()
    button(page.get_by_role("dialog"), "Delete").click()
    expect(page.get_by_role("dialog")).to_contain_text("may have taken effect")
    expect(page.locator("main")).to_contain_text("No entry matches")
    assert sent == [200]


def test_the_keyboard_alone_runs_a_job(page: Page, shop: Shop) -> None:
    page.goto("#health")
    wait_loaded(page)
    expect(page.locator("nav a")).to_have_count(len(VIEWS))  # This program has something for each.
    page.keyboard.press(str(VIEWS.index("schedules") + 1))
    expect(button(page, "Run now")).to_be_visible()
    page.keyboard.press("Control+k")
    page.keyboard.type("run now\n")
    expect(button(page.get_by_role("dialog"), "Run now")).to_be_enabled()
    page.keyboard.type("a reason with 1 digit\n")
    wait_until(lambda: shop.call("available", sku="closed"))


def test_updates_keep_typed_text_focus_and_selection(page: Page, shop: Shop) -> None:
    def update(order: str) -> None:
        shop.buy(order)
        expect(row(page, order)).to_be_visible()

    page.goto("#runs?status=done&search=live")
    search = page.get_by_role("searchbox")
    search.press("End")
    search.press_sequentially(" tak")
    search.press("ArrowLeft")
    update("live-0")
    page.keyboard.type("s")
    expect(search).to_have_value("status:done live task")
    update("live-1")
    page.keyboard.press("Escape")
    page.keyboard.type("jx")
    update("live-2")
    expect(page.get_by_role("link", name="live-1")).to_be_focused()
    expect(page.get_by_label("Select checkout/live-1")).to_be_checked()
    page.get_by_text("Updated").dblclick(position={"x": 5, "y": 10})
    update("live-3")
    update("live-4")
    assert page.evaluate("String(getSelection())") == "Updated"


def test_a_tab_keeps_only_what_it_shows(page: Page) -> None:
    session = page.context.new_cdp_session(page)

    def size_after(rounds: range) -> tuple[int, int]:
        """Open a new run and repeat all queries in each round. Count the DOM nodes and requests kept."""
        page.evaluate(
            """async (rounds) => {
                const [{ setParams }, { refresh }] = [await import("./route.js"), await import("./live.js")];
                for (const n of rounds) {
                    setParams({ run: `checkout/${n}` });
                    setParams({ run: "" });
                    refresh();
                    await new Promise((resolve) => addEventListener("answer", resolve, { once: true }));
                }
            }""",
            list(rounds),
        )
        session.send("HeapProfiler.collectGarbage")
        kind = session.send("Runtime.evaluate", {"expression": "AbortController.prototype"})["result"]
        found = session.send("Runtime.queryObjects", {"prototypeObjectId": kind["objectId"]})["objects"]
        return session.send("Memory.getDOMCounters")["nodes"], int(
            re.findall(r"\d+", found["description"])[0]
        )

    page.goto("#runs?search=nothing")
    wait_loaded(page)
    nodes, requests = size_after(range(3))
    later_nodes, later_requests = size_after(range(3, 43))
    assert 0 < later_requests < requests + 20, "queries pile up"
    assert later_nodes < nodes + 60  # This comes second, since a query that goes on may keep its nodes.


@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (375, "dark")])
def test_every_view_is_accessible_and_fits_the_screen(
    page: Page, shop: Shop, width: int, scheme: str
) -> None:
    shop.call("visit", user="ada")
    shop.buy("parked", sku="cup")
    shop.buy("dead", postcode="AT-6900")
    page.set_viewport_size({"width": width, "height": 800})
    page.emulate_media(color_scheme=scheme)
    page.goto("#health")
    expect(page.get_by_role("listitem").filter(has_text="dead letter")).to_be_visible()
    for view in VIEWS:
        visit(page, view)
        if view != "queues":
            page.locator(".pick").first.click()
        check_accessible(page)
    visit(page, "schedules")
    for opener in (button(page, "Pause").first, page.get_by_role("button", name="Find")):
        opener.click()
        check_accessible(page)
        page.keyboard.press("Escape")


def test_a_team_with_only_jobs_sees_its_queues_and_retries_what_has_failed(
    page: Page, tmp_path: Path
) -> None:
    def runs(status: str) -> set[str]:
        listed = json.loads(office.shell(f"coterie runs shop.py --status {status} --json"))
        return {each["run"] for each in listed["runs"]}

    with running_shop(tmp_path, 1, program="back_office.py") as office:
        office.shell("python shop.py")
        requested: set[str] = set()
        page.on("request", lambda request: requested.add(request.url.rpartition("/")[2]))
        page.goto(office.starts("shop-1")[-1]["login"])
        button(page, "Log in with this link").click()
        menu = ["Runs2 problems", "Queues", "Workers", "Errors", "Health2 problems"]
        expect(page.locator("nav a")).to_have_text(menu)
        page.get_by_role("link", name="Health").click()
        expect(fact(page, "Runs failed in the last hour")).to_have_text("4")
        fact(page, "Runs failed in the last hour").get_by_role("link").click()
        failures = panel(page, "Error groups").get_by_role("listitem").filter(has_text="send_invoice")
        expect(failures).to_contain_text("ConnectionError: the mail server does not answer")
        (tmp_path / "mended").touch()
        button(failures, "Retry 3").click()
        button(page.get_by_role("dialog"), "Retry 3 runs").click()
        wait_until(lambda: "send_invoice/order-8" in runs("done"))
        assert [path.partition("/")[0] for path in runs("failed")] == ["monthly_report"]
        page.get_by_role("link", name="Queues").click()
        heavy = row(panel(page, "All queues"), "heavy")
        expect(heavy.locator("td")).to_contain_text(["heavy", "3", "2 of 2"])
        expect(row(panel(page, "All queues"), "mail")).to_contain_text("4 per node")
        heavy.get_by_role("link", name="3").click()
        expect(page.locator("tbody tr")).to_have_count(3)
        row(page, 'path="uploads/prices-4.csv"').get_by_role("checkbox").check()
        act(page, "Cancel runs")
        assert wait_until(lambda: runs("cancelled")) == {"import_file/prices-4"}
        office.shell("""python -c 'import shop; shop.monthly_report.sync.map(["2026-02-01"], id="q1")'""")
        expect(panel(page, "Batches")).to_contain_text("monthly_report/q1Done · 0 of 1 done · 1 failed")
        importing = min(runs("running"))
        page.goto(f"{office.url()}/console/#runs?run={importing}")
        reported = f"https://files.example/uploads/{importing.partition('/')[2]}.csv"
        expect(page.get_by_role("link", name=reported)).to_have_attribute("href", reported)
        output = page.locator("pre", has_text="row 0")
        rows = output.inner_text().count("row")
        expect(output).to_contain_text(f"row {rows + 1}")

        page.get_by_role("link", name="Health").click()
        charts = ["Runs/s", "Failed", "Median", "p99", "Loop lag"]
        expect(page.locator(".rates span.remark")).to_have_text(charts)
        page.keyboard.press("Control+k")
        expect(page.get_by_role("dialog")).to_contain_text("Schedules")
        assert not re.search(r"(?i)service|topic|actor|calls", page.locator("body").inner_text())
        of_extensions = {file.name for file in Path(coterie.__file__).parent.glob("[!_]*/console/*")}
        assert "main.js" in requested
        assert of_extensions
        assert not of_extensions & requested
        assert page.request.get(f"{office.url()}/console/topics.page.js").status == 404


@pytest.mark.nightly
def test_an_operator_works_through_an_incident(page: Page, tmp_path: Path) -> None:
    orders = 3000
    with running_shop(tmp_path, 1, program="incident.py") as shop:
        shop.shell(f"python shop.py {orders}")
        page.set_viewport_size({"width": 1280, "height": 1000})
        shop.log_in(page)
        page.goto(f"{shop.url()}/console/#runs")
        expect(page.get_by_role("link", name=f"Failed {orders * 9 // 10:,}")).to_be_visible()
        errors = panel(page, "Error groups")
        expect(errors.locator(".error")).to_contain_text(
            ["ConnectionError", "KeyError", "ValueError", "OSError"]
        )
        expect(button(page, "Delete all")).to_have_count(0)
        screenshot(page, "console-figures")
        find_one_customer(page, orders)
        retry_one_group(page, shop, orders * 7 // 10)
        expect(errors).to_be_hidden()
        set_filter(page, "")
        errors.get_by_role("link", name="ValueError").click()
        button(page, "Delete all").click()
        expect(page.get_by_role("dialog")).to_contain_text("frees its id")
        button(page, f"Delete {orders // 10} runs").click()
        expect(panel(page, "Runs")).to_contain_text("No run matches")
        assert shop.ask("count_runs", status=["failed"])["total"] == orders // 10
        control_a_queue(page, shop)


@pytest.mark.nightly
def test_an_outage_is_retried_without_the_declined_cards(page: Page, tmp_path: Path) -> None:
    with running_shop(tmp_path, 1, "--queues=default", program="payments.py") as shop:
        shop.shell("python shop.py")
        page.set_viewport_size({"width": 1280, "height": 1200})
        shop.log_in(page)
        page.goto(f"{shop.url()}/console/#runs")
        chart = panel(page, "Ended")
        expect(chart).to_contain_text("261 failed")
        expect(panel(page, "Error groups").get_by_role("button")).to_have_text(["Retry 249", "Retry 12"])
        expect(page.locator(".notice")).to_contain_text("No workerQueue gpu, 1 queued")
        screenshot(page, "console-outage")
        set_filter(page, "error:503")
        page.get_by_role("link", name='error:": 503"').click()
        expect(chart).to_contain_text("249 failed")
        set_filter(page, "")
        expect(chart).to_contain_text("261 failed")
        (tmp_path / "mended").touch()
        button(page, "Retry 249").click()
        button(page, "Retry 249 runs").click()
        expect(page.get_by_text("Retried 249 runs; 0 refused.")).to_be_visible()
        assert shop.ask("count_runs", status=["failed"], error=": 402")["total"] == 12


def find_one_customer(page: Page, orders: int) -> None:
    runs = panel(page, "Runs")
    newest = runs.locator(".pick").first.get_attribute("title")
    runs.get_by_role("link", name="Older").click()
    expect(runs.get_by_role("link", name="Newest")).to_be_visible()
    expect(runs.get_by_role("link", name=newest, exact=True)).to_have_count(0)
    runs.get_by_role("link", name="Newest").click()
    expect(runs.locator(".pick").first).to_have_attribute("title", newest)
    set_filter(page, "customer=42")
    page.reload()
    expect(page.get_by_role("link", name=f"All {orders // 100}", exact=True)).to_be_visible()
    runs.get_by_role("link", name="send_invoice/order-42", exact=True).click()
    expect(fact(page, "Error")).to_contain_text("ConnectionError")
    screenshot(page, "console-customer")
    page.goto(page.url.partition("?")[0] + "?run=sync_stock/night")
    expect(fact(page, "Next attempt")).to_be_visible()
    act(page, "Cancel run")
    page.locator("nav").get_by_role("link", name="Runs").click()


def retry_one_group(page: Page, shop: Shop, size: int) -> None:
    cursors = []

    def lose_second_answer(route: Route) -> None:
        cursors.append(route.request.post_data_json["after"])
        response = route.fetch(timeout=0)
        if len(cursors) == 2:
            route.abort()
        else:
            route.fulfill(response=response)

    (shop.folder / "mended").touch()
    page.route("**/retry_runs", lose_second_answer)
    panel(page, "Error groups").get_by_role("link", name="ConnectionError").click()
    button(page, "Retry all").click()
    dialog = page.get_by_role("dialog")
    button(dialog, f"Retry {size:,} runs").click()
    expect(dialog).to_contain_text("Up to 200 more runs may have been changed")
    expect(dialog.locator(".command")).to_contain_text(f"--after {cursors[1]}")
    screenshot(page, "console-interrupted")
    assert len(cursors) == 2
    assert shop.ask("count_runs", status=["failed"], error="ConnectionError")["total"] == size - 400
    button(dialog, "Continue").click()
    expect(dialog).to_be_hidden()
    assert cursors[2] == cursors[1]
    sent = shop.folder / "mended"
    wait_until(lambda: len(set(sent.read_text().split())) == size)
    assert len(sent.read_text().split()) == size


def control_a_queue(page: Page, shop: Shop) -> None:
    def stored() -> tuple[bool, dict[str, int]]:
        _, queue = shop.ask("list_queues")["queues"]
        return queue["paused"], queue["changed"]

    page.get_by_role("link", name="Queues").click()
    mail = row(panel(page, "All queues"), "mail")
    act(mail, "Pause")
    act(mail, "Set limits", **{"Runs at once": "2"})
    expect(mail).to_contain_text("2 at once (in the code: 100)")
    assert stored() == (True, {"concurrency": 2})
    act(panel(page, "All queues"), "Pause all")
    expect(page.locator(".banner")).to_contain_text("All runs and schedules are paused")
    screenshot(page, "console-paused")
    act(page.locator(".banner"), "Resume all")
    act(mail, "Resume")
    act(mail, "Reset")
    assert stored() == (False, {})


def test_the_services_page_shows_who_calls_whom(page: Page, shop: Shop) -> None:
    page.goto("#services?node=shop-1")
    calls = row(panel(page, "Who calls whom"), re.compile(r"^shop-1\s*shop-[23]"))
    wait_until(lambda: shop.call("pay") or calls.count())
    expect(page.locator(".rates span.remark")).to_contain_text(["Calls/s", "Runs/s", "Events behind"])


def test_a_page_that_cannot_be_loaded_does_not_break_the_others(page: Page) -> None:
    page.route("**/actors.page.js", lambda route: route.abort())
    page.goto("#actors")
    expect(page.locator("h1")).to_have_text("This page could not be loaded")
    visit(page, "topics")


def test_bad_links_are_explained(page: Page) -> None:
    page.goto("#nowhere")
    expect(page.locator("h1")).to_have_text("There is no such page")
    page.goto("#runs?run=checkout/none")
    expect(page.get_by_role("alert")).to_contain_text("none")


def test_an_observer_logs_in_gets_no_buttons_and_is_told_when_the_node_hangs(
    page: Page, tmp_path: Path
) -> None:
    (tmp_path / "coterie.toml").write_text("[gateway]\nlogin = true\n")
    with running_shop(tmp_path, 1) as shop:
        page.goto(f"{shop.url()}/console#topics")
        page.get_by_label("Token").press_sequentially("wrong\n")
        expect(page.get_by_role("alert")).to_be_visible()
        page.goto(f"{shop.url()}/login")  # The link is pasted into the open page.
        page.goto(shop.shell("coterie security login shop.py ada --role coterie-observer").strip())
        button(page, "Log in with this link").click()
        expect(page.locator(".bottom")).to_contain_text("Read-only access")
        check_no_values(page, shop)
        for view in (*VIEWS, "topics"):
            visit(page, view)
            expect(page.locator("[data-action], [role=alert]")).to_have_count(0)
        expect(fact(page, "Dead letters")).to_have_text("0")
        pid = shop.starts("shop-1")[-1]["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            expect(page.locator(".banner")).to_contain_text(
                "shop-1, which serves this page, is not responding"
            )
            expect(row(page, "orders")).to_be_visible()
        finally:
            os.kill(pid, signal.SIGCONT)
        expect(page.locator(".banner")).to_be_hidden()
        page.goto(shop.shell("coterie security login shop.py bob --role coterie-operator").strip())
        button(page, "Log in with this link").click()
        expect(page.locator(".bottom")).to_contain_text("bob")
        asked = set()
        page.on("request", lambda request: asked.add(request.url.rpartition("/")[2]))
        for view in ("actors", "state"):
            visit(page, view)
            expect(button(page, "Show values")).to_be_visible()
        page.get_by_role("link", name="stock", exact=True).click()
        expect(panel(page, "Entries of stock")).to_be_visible()
        assert asked.isdisjoint({"activations", "scan_map"})
        with page.expect_request("**/scan_map"):
            button(page, "Show values").click()


def check_no_values(page: Page, shop: Shop) -> None:
    """An observer sees a run and its steps, and the node sends no value to the page."""
    order = '{"order": {"id": "seen", "sku": "samovar", "postcode": "personal"}}'
    shop.shell(f"coterie runs start shop.py checkout '{order}' --id seen")
    answers = []
    page.on("requestfinished", answers.append)
    page.get_by_role("link", name="checkout/seen").click()
    expect(fact(page, "Waits for")).to_have_text("Signal approved")
    expect(page.locator("main").get_by_role("button")).to_have_text(["Copy"])
    assert not [each.url for each in answers if "personal" in each.response().text()]
    assert not [each.url for each in answers if not each.response().ok]


def test_an_unreachable_copy_is_shown_until_its_node_answers(page: Page, shop: Shop) -> None:
    page.goto("#maps")
    cut_off = row(panel(page, "Copies of postcodes"), "shop-2")
    with shop.paused("shop-2"):
        expect(cut_off).to_contain_text("Unreachable")
        shop.call("move", user="bob", postcode="75001")
    expect(cut_off).to_contain_text("Up")
    expect(fact(page, "Nodes with a problem")).to_have_text("0")
    expect(page.get_by_text("All copies agree with the engine.")).to_be_visible()


def test_an_actor_is_found_and_its_reminder_is_cancelled(page: Page, shop: Shop) -> None:
    def reminders() -> list[object]:
        return json.loads(shop.shell("coterie actors show shop.py Basket cleo --json"))["reminders"]

    shop.call("visit", user="cleo")
    page.goto("#actors")
    page.get_by_role("link", name="cleo").click()
    expect(panel(page, "Actor").locator("pre")).to_have_text("1")
    assert reminders()
    act(row(panel(page, "Actor"), "expire"), "Cancel")
    assert not reminders()
