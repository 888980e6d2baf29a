"""The list of runs, the page of a run and the forms, in Chromium, on the pipeline in `papers.py`."""

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qs, quote, urlsplit

import pytest
from console_lab import (
    MARKUP,
    Shop,
    act,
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
    wait_loaded,
    wait_until,
)
from playwright.sync_api import Browser, Locator, Page, Route, expect

pytestmark = [pytest.mark.nightly, pytest.mark.servers("browser")]

PARKED = "#runs?run=ingest/contract-88.pdf"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def papers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    logs = "--logs-url=https://logs.example/?q={run}"
    with running_shop(
        tmp_path_factory.mktemp("papers"), 1, logs, program="papers.py", app="papers"
    ) as papers:
        papers.shell("python shop.py 0")
        yield papers


@pytest.fixture
def page(browser: Browser, papers: Shop) -> Iterator[Page]:
    with strict_page(browser, papers) as page:
        yield page


def listed(page: Page) -> Locator:
    return panel(page, "Runs").locator("tbody tr")


def part(within: Locator, title: str) -> Locator:
    return within.locator(f".part:has(h3:text-is('{title}'))")


def open_start(page: Page, task: str) -> Locator:
    button(page, "Start run").click()
    form = page.get_by_role("dialog")
    form.get_by_label("Task").select_option(task)
    return form


def test_a_bug_is_found_and_its_run_continues_without_the_command_line(
    browser: Browser, tmp_path: Path
) -> None:
    with (
        running_shop(tmp_path, 1, program="papers.py", app="papers") as papers,
        strict_page(browser, papers) as page,
    ):
        page.goto("")
        form = open_start(page, "ingest")
        form.get_by_label("name").fill("bail.pdf")
        form.get_by_label("lang").select_option("fr")
        button(form, "Start").click()
        expect(fact(page, "Waits for")).to_have_text("Signal reviewed")
        expect(fact(page, "Since")).to_contain_text("ago")
        expect(fact(page, "Times out")).to_contain_text("in 3 days")
        button(page, "Send signal").click()
        form.get_by_role("combobox", name="ok").select_option("true")
        form.get_by_role("textbox", name="by").fill("ada")
        button(form, "Send").click()
        expect(form).to_be_hidden()
        expect(status(page)).to_have_text("Parked")  # Until then, its error is in another group.
        page.locator("nav").get_by_role("link", name="Runs").click()
        panel(page, "Error groups").get_by_role("link", name="KeyError: 'fr'").click()
        expect(listed(page)).to_have_count(1)
        listed(page).get_by_role("link").click()
        step = panel(page, "Chosen step")
        expect(step.locator("mark")).to_contain_text("STEMMERS[lang]")
        expect(part(step, "Input")).to_contain_text('"lang": "fr"')
        expect(part(step, "Attempts").get_by_role("listitem")).to_have_count(3)
        expect(fact(page, "Retry keeps")).to_have_text("5 finished steps, with the signal reviewed")
        expect(fact(page, "Cancel undoes")).to_have_text("download")
        address = urlsplit(page.url).fragment

    code = tmp_path / "shop.py"
    code.write_text(code.read_text().replace('{"en": "porter",', '{"fr": "savoy", "en": "porter",'))
    with running_shop(tmp_path, 1, app="papers") as papers, strict_page(browser, papers) as page:
        page.goto(f"#{address}")
        expect(page.locator("main .primary")).to_have_text("Retry from step 6")
        act(page, "Retry from step 6")
        expect(status(page)).to_have_text("Done")
        expect(part(panel(page, "Run"), "Result")).to_contain_text("indexed 1,347 words with savoy")
        assert papers.ask("count_runs", task="ocr")["total"] == 3


def test_children_fold_under_their_parent_until_a_filter_looks_for_them(page: Page) -> None:
    page.goto("")
    children = row(page, re.compile(r"ocr.*contract-88"))
    fold = page.get_by_role("button", name="children of ingest/contract-88.pdf")
    expect(fold).to_contain_text("3 children")
    expect(children).to_have_count(0)
    fold.click()
    expect(children).to_have_count(3)
    page.get_by_role("button", name="children of ingest/minutes-dec.pdf").click()
    expect(row(page, re.compile(r"ocr.*minutes-dec")).locator(".badge")).to_have_text(
        ["Done", "Done", "Running"]
    )
    fold.click()
    expect(children).to_have_count(0)
    page.get_by_role("link", name=re.compile(r"^ocr \d+$")).click()
    expect(children).to_have_count(3)
    row(page, 'name="contract-88.pdf", page=1').locator(".pick").click()
    expect(part(panel(page, "Chosen step"), "Attempts")).to_contain_text("ConnectionError: reset by peer")
    fact(page, "Parent").get_by_role("link").click()
    expect(page.locator("h1")).to_have_text("ingest/contract-88.pdf")


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("task:ingest status:parked,failed", ["ingest/scan-0412.pdf", "ingest/contract-88.pdf"]),
        ('error:"OSError: disk full"', ["ingest/scan-0412.pdf"]),
        ("task:ingest lang=fr", ["ingest/contract-88.pdf"]),
        ("task:ingest attribute:customer=acme invoice", ["ingest/invoice-7.pdf"]),
        ('"lang=fr"', []),
    ],
)
def test_the_filter_box_finds_runs_and_is_kept_in_the_address(
    page: Page, text: str, found: list[str]
) -> None:
    page.goto("#runs?children=shown")
    set_filter(page, text)
    page.reload()
    wait_loaded(page)
    assert [each.get_attribute("title") for each in listed(page).locator(".pick").all()] == found
    assert sorted(page.get_by_role("searchbox").input_value().split()) == sorted(text.split())
    expect(page.get_by_role("link", name=re.compile(r"^All \d"))).to_be_visible()


def test_the_list_does_not_wait_for_the_counts(page: Page) -> None:
    page.route(re.compile("run_overview|run_errors|run_chart|doctor|list_queues"), lambda _: None)
    page.goto("")
    expect(row(page, "contract-88.pdf")).to_contain_text("Parked")
    page.unroute_all(behavior="ignoreErrors")


def test_each_step_has_an_address_and_is_reached_by_keyboard(page: Page) -> None:
    page.goto(PARKED)
    step = panel(page, "Chosen step")
    expect(step.locator("h2")).to_have_text("Step 6 index")
    page.keyboard.type("kk\n")
    expect(part(step, "Value")).to_contain_text('"by": "ada"')
    page.keyboard.type("kkkk\n")
    page.reload()
    expect(part(step, "Input")).to_contain_text('"api_token": "(secret)"')
    expect(part(step, "Output")).to_contain_text('"pages": 3')
    logs = page.get_by_role("link", name="Logs").get_attribute("href")
    assert parse_qs(urlsplit(logs).query) == {"q": ["ingest/contract-88.pdf"]}
    page.get_by_role("link", name="child").first.click()
    expect(page.locator("h1")).to_contain_text("ocr/")


def test_a_long_wait_leaves_room_for_the_work(page: Page) -> None:
    page.goto(PARKED)
    first, wait, last = page.evaluate(
        """async () => {
            const { TimeScale } = await import("./time_scale.js");
            const scale = new TimeScale([0, 86403], [[0, 1], [86401, 86403]]);
            const times = [0, 1, 86401, 86403].map((time) => scale.percentAt(time));
            return [0, 1, 2].map((n) => times[n + 1] - times[n]);
        }"""
    )
    assert first + wait + last == pytest.approx(100)
    assert last == pytest.approx(2 * first)
    assert 10 < wait < 50


def test_a_run_with_thousands_of_steps_draws_few_and_is_replayed_once(page: Page, papers: Shop) -> None:
    papers.shell("""coterie runs start shop.py recount '{"lines": 2000}' --id long --wait""")
    asked = Counter[str]()
    page.on("request", lambda request: asked.update([request.url.rpartition("/")[2]]))
    page.goto("#runs?run=recount/long")
    steps = page.locator(".waterfall li")
    expect(steps.last).to_contain_text("line=1999")
    expect(steps.last).to_be_in_viewport()
    assert steps.count() < 100
    page.locator(".waterfall").evaluate("(list) => list.scrollTop = list.scrollHeight / 2")
    expect(steps.filter(has_text="line=1002")).to_be_in_viewport()
    page.get_by_label("Find a step").fill("2468")
    expect(steps).to_have_text([re.compile("line=1234")])
    for _ in range(3):
        with page.expect_response("**/run_revision"):
            pass
    assert (asked["show_run"], asked["run_values"]) == (1, 1)


def test_a_refused_form_keeps_its_text_and_a_repeated_one_starts_one_run(page: Page, papers: Shop) -> None:
    sent = []

    def lose_first_answer(route: Route) -> None:
        sent.append(route.fetch())
        if len(sent) == 1:
            route.abort()
        else:
            route.fulfill(response=sent[-1])

    page.goto("")
    form = open_start(page, "recount")
    form.get_by_label("lines").fill("1.5")
    button(form, "Start").click()
    expect(form.locator("label", has_text="lines").get_by_role("alert")).to_have_text("Enter a whole number.")
    expect(form.get_by_label("lines")).to_have_value("1.5")
    form.get_by_label("lines").fill("3")
    page.route("**/start_run", lose_first_answer)
    button(form, "Start").click()
    expect(form).to_contain_text("may have taken effect")
    button(form, "Start").dblclick()
    expect(status(page)).to_have_text("Done")
    assert len(sent) == 2
    assert papers.ask("count_runs", task="recount", arguments={"lines": "3"})["total"] == 1


def test_markup_in_ids_values_and_errors_stays_text(page: Page, papers: Shop) -> None:
    page.goto("")
    form = open_start(page, "translate")
    form.get_by_role("textbox", name="text str").fill(MARKUP)
    form.get_by_label("password").fill("hunter2!")
    form.get_by_label("glossary").fill('{"<b>": "</pre><img src=x>"}')
    form.get_by_label("Run id").fill(MARKUP)
    expect(form.locator(".command")).to_contain_text(re.compile(r'"password": "\(secret\)".*--id .<img'))
    button(form, "Edit as JSON").click()
    assert "hunter2" not in form.get_by_role("textbox", name="JSON").input_value()
    button(form, "Discard the JSON").click()
    button(form, "Start").click()
    expect(page.locator("h1")).to_have_text(f"translate/{MARKUP}")
    expect(fact(page, "Error")).to_have_text(f"LookupError: no translation of {MARKUP}")
    step = panel(page, "Chosen step")
    for title in ("Traceback", "Input", "Attempts"):
        expect(part(step, title)).to_contain_text(MARKUP)
    expect(page.locator("img")).to_have_count(0)
    assert "hunter2" not in page.content()
    page.goto(f"#runs?search={quote(MARKUP)}")
    expect(listed(page)).to_contain_text(MARKUP)
    expect(panel(page, "Error groups")).to_contain_text(MARKUP)
    page.get_by_role("searchbox").press("Enter")
    listed(page).get_by_role("checkbox").check()
    act(page, "Delete")
    wait_until(lambda: papers.ask("count_runs", task="translate")["total"] == 0)
    expect(page.locator("img")).to_have_count(0)


@pytest.mark.parametrize(("width", "scheme"), [(1440, "light"), (1280, "dark"), (375, "light")])
def test_every_state_is_accessible_and_fits_the_screen(page: Page, width: int, scheme: str) -> None:
    page.set_viewport_size({"width": width, "height": 800})
    page.emulate_media(color_scheme=scheme)
    page.goto("")
    page.get_by_role("button", name="children of ingest/contract-88.pdf").click()
    assert len(set(listed(page).locator(".badge").all_inner_texts())) == 9
    check_accessible(page)
    open_start(page, "translate")
    check_accessible(page)
    page.keyboard.press("Escape")
    for run in ("contract-88.pdf", "scan-0412.pdf", "minutes-dec.pdf", "lease-2027.pdf"):
        page.goto(f"#runs?run=ingest/{run}")
        expect(page.locator("h1")).to_contain_text(run)
        check_accessible(page)
    button(page, "Send signal").click()
    expect(page.get_by_role("dialog")).to_be_visible()
    check_accessible(page)


CALLER = """
from coterie import App, step
from coterie.services import remote_workflow

app = App("caller")

@remote_workflow(app, app="archive", at="http://127.0.0.1:9/archive/")
async def keep(name: str) -> None: ...

@app.workflow
async def file_away() -> None:
    await step(keep, "a.pdf")
"""


def test_a_run_says_which_app_it_waits_for_and_links_to_its_run_there(
    browser: Browser, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(CALLER)
    with running_shop(tmp_path, 1, app="caller") as caller, strict_page(browser, caller) as page:
        page.goto(f"#runs?run={caller.ask('start_run', name='file_away')['result']['run']}")
        expect(fact(page, "Waits for")).to_contain_text("archive")
        there = re.compile(r"^http://127.0.0.1:9/archive/console/#runs\?run=keep%2F\w+$")
        expect(fact(page, "Remote run").get_by_role("link")).to_have_attribute("href", there)


def test_an_action_changes_only_runs_that_are_in_sight_and_says_if_it_is_refused(page: Page) -> None:
    page.goto("")
    fold = page.get_by_role("button", name="children of ingest/invoice-7.pdf")
    fold.click()
    row(page, re.compile(r"ocr.*invoice-7")).first.get_by_role("checkbox").check()
    row(page, "ingest/scan-0412.pdf").get_by_role("checkbox").check()
    expect(page.locator(".toolbar")).to_contain_text("2 selected")
    fold.click()
    expect(page.locator(".toolbar")).to_contain_text("1 selected")
    expect(row(page, "ingest/scan-0412.pdf")).to_contain_text("Step render · undone")
    button(page, "Retry").click()
    button(page.get_by_role("dialog"), "Retry").click()
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("has undone its step")


TRICKY = """
from coterie import App, step

app = App("tricky")

@app.error
class Full(Exception): ...

async def book(room: str) -> None:
    if room == "full":
        raise Full

async def free(room: str) -> None:
    if room == "locked":
        raise OSError("the door is locked")

@app.workflow
async def stay() -> None:
    try:
        await step(book, "full")
    except Full:
        await step(book, "old", undo=free)
    1 / 0

@app.workflow
async def trip() -> None:
    await step(stay)

@app.workflow
async def stuck() -> None:
    await step(book, "locked", undo=free)
    await step(book, "full")
"""


def test_the_page_blames_the_right_code_and_offers_what_works(browser: Browser, tmp_path: Path) -> None:
    code = tmp_path / "shop.py"
    code.write_text(TRICKY)
    with running_shop(tmp_path, 1, app="tricky") as tricky, strict_page(browser, tricky) as page:
        for name in ("stuck", "trip"):
            tricky.ask("start_run", name=name, id="1")
        page.goto("#runs?run=stuck/1")
        expect(page.locator(".waterfall li").last).to_contain_text(re.compile(r"undo.*the door is locked"))
        page.goto("#runs?run=trip/1")
        expect(status(page)).to_have_text("Parked")
        expect(fact(page, "Cancel undoes")).to_have_text("the steps of the child stay")
        fact(page.locator(".notice"), "Child").get_by_role("link").click()
        expect(panel(page, "Workflow body").locator("mark")).to_contain_text("1 / 0")
        expect(page.locator("main .primary")).to_have_text("Retry")
        address = urlsplit(page.url).fragment

    code.write_text(TRICKY.replace('"old"', '"new"').replace("1 / 0", ""))
    with running_shop(tmp_path, 1, app="tricky") as tricky, strict_page(browser, tricky) as page:
        page.goto(f"#{address}")
        act(page, "Accept changes and retry")
        expect(status(page)).to_have_text("Done")


def test_the_filter_box_finds_what_people_type_and_paste(page: Page) -> None:
    scan, contract = "ingest/scan-0412.pdf", "ingest/contract-88.pdf"
    typed = {
        "task: ingest status:parked, failed": [scan, contract],
        "OSError": [scan],
        "task:ingest lang:fr": [contract],
        "OSError: disk full": [scan],
        'task:ingest name="contract-88.pdf", lang="fr", dpi=300': [contract],
        "disk full": [scan],
        "contract customer=acme": [],
        "status:parked customer=acme": [contract],
    }
    page.goto("#runs")
    for text, found in typed.items():
        set_filter(page, text)
        expect(listed(page).locator(".pick")).to_have_text(found)


def test_back_returns_to_the_same_place_past_the_steps(page: Page) -> None:
    page.set_viewport_size({"width": 1280, "height": 400})
    page.goto("#runs")
    expect(panel(page, "Error groups")).to_be_visible()
    wait_loaded(page)
    opener = listed(page).get_by_role("link", name="ingest/contract-88.pdf", exact=True)
    opener.scroll_into_view_if_needed()
    assert page.evaluate("scrollY") > 0
    opener.focus()
    top = opener.bounding_box()["y"]
    opener.press("Enter")
    for name in ("download", "index"):
        page.locator(".step .pick", has_text=name).first.click()
        expect(panel(page, "Chosen step").locator("h2")).to_contain_text(name)
    page.go_back()
    expect(opener).to_be_focused()
    assert opener.bounding_box()["y"] == pytest.approx(top, abs=2)


def test_a_form_keeps_line_breaks_and_an_error_links_to_its_run(page: Page, papers: Shop) -> None:
    page.goto("#runs")
    form = open_start(page, "translate")
    form.get_by_label("text").first.fill("two\nlines")
    form.get_by_label("Run id").fill("pasted")
    form.get_by_label("text").first.press("Enter")
    expect(status(page)).to_have_text("Failed")
    assert papers.ask("count_runs", arguments={"text": "two\nlines"})["total"] == 1
    page.goto("#errors?search=LookupError")
    panel(page, "Logged errors").locator(".pick").first.click()
    expect(fact(page, "Latest runs").get_by_role("link", name="translate/pasted")).to_be_visible()
    button(page, "Change log level").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Seconds").fill("-1")
    expect(dialog.locator("label", has_text="Seconds").get_by_role("alert")).to_contain_text("It must be")
    dialog.get_by_label("Seconds").fill("5")
    dialog.get_by_label("Levels").fill("debgu")
    with page.expect_response("**/set_log_level") as answer:
        button(dialog, "Change log level").click()
    assert answer.value.status == 400
    expect(dialog.get_by_role("alert")).to_contain_text("the levels are")
