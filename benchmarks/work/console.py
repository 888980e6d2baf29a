"""How long a person waits for the console, in Chromium, with a million runs on PostgreSQL.

    python -m benchmarks.work.console [--quick] [--json]

Of a hundred runs, 99 are children, which the list has to skip. Each round has a new node and a new browser
profile, so that nothing is cached. Times include loading the console's files. A list has answered when it
shows its rows, and any other page when all its panels have loaded. The bulk action deletes the failed runs,
which are a tenth of all, and is stopped early. `--quick` has a tenth of the runs and of the steps, and one
round of the pages. `plain SQL` reads the rows of the list with the obvious statement.
"""

import asyncio
import re
import shutil
import socket
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager

from playwright.async_api import Browser, Page, async_playwright

from .._harness import Goal, Row, Sample, compare, figure, main, percentile, start_node
from ._incident import ORIGINALS, app, console_session, copy_rows, recount, store_entries, store_runs
from ._postgres import Postgres

TITLE = "The console in a browser"

_ROUNDS = 3
_IDLE_S = 10
_WORKING_S = 2
_FAILED = "SELECT count(*) FROM coterie.run_rows WHERE status = 'failed'"
_FIRST_PAGE = "SELECT record FROM coterie.run_rows WHERE has_parent IS NULL ORDER BY created DESC LIMIT 50"
_ROWS = "tbody tr"
_STEPS = ".waterfall li"
_VALUES = ".inspector pre"
_FOUND = "[aria-label=Runs] :is(tbody tr, .remark:not([aria-busy]))"
_LOADED = ".view:has(h1):not(:has([aria-busy]))"
_READY = "dialog button.primary:enabled, dialog [role=alert]"
_PROGRESS = "dialog .meter i:not([style*=' 0%']), dialog [role=alert]"
_FILTERS = {
    "status:failed": "status=failed",
    "task:task7 since:1d": "task=task7&since=1d",
    "error:KeyError": "error=KeyError",
    "customer=42": "argument=customer%3D42",
    "a part of an id": "search=abcde",
}
_PAGES = {
    "Queues": "queues",
    "Schedules": "schedules",
    "Workers": "workers",
    "State": "state?map=stock",
    "Errors": "errors",
    "Health": "health",
}
_PANELS = {"the counts": ".rail:not([aria-busy])", "the error groups": ".group", "the chart": ".outcomes"}
# The page notes the times itself, because Playwright learns of them late on a busy machine.
_NOTE_TIMES = """
window.shownAt = {};
new MutationObserver(() => {
    for (const each of SELECTORS) {
        if (each in shownAt || !document.querySelector(each)) continue;
        shownAt[each] = 0;
        requestAnimationFrame(() => setTimeout(() => shownAt[each] = performance.now()));
    }
}).observe(document, { childList: true, subtree: true, attributes: true });
""".replace("SELECTORS", str([_ROWS, _FOUND, _LOADED, _STEPS, _VALUES, *_PANELS.values()]))
_PRESS = """async ([label, selector]) => {
    const began = performance.now();
    [...document.querySelectorAll("button")].find((each) => each.textContent.startsWith(label)).click();
    do await new Promise(requestAnimationFrame);
    while (!document.querySelector(selector));
    return performance.now() - began;
}"""
_COUNT_REPLAYS = """performance.getEntriesByType("resource")
    .filter(({ name }) => /show_run|run_values/.test(name)).length"""
_SCROLL = """async (list) => {
    const intervals = [];
    let last = await new Promise(requestAnimationFrame);
    for (let frame = 0; frame < 300; frame++) {
        list.scrollTop -= 80;
        const now = await new Promise(requestAnimationFrame);
        intervals.push(now - last);
        last = now;
    }
    return intervals;
}"""


@asynccontextmanager
async def console(browser: Browser, url: str) -> AsyncIterator[Page]:
    """Start a node, and yield an empty page whose base URL is that node's console."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    options = ("--http", address, "--console", "--queues", "default")
    node = await start_node("benchmarks.work._incident:app", url, *options)
    page = await browser.new_page(base_url=f"http://{address}/console/")
    try:
        name, value = await console_session(url)
        await page.context.add_cookies(
            [{"name": name, "value": value, "url": "https://127.0.0.1", "secure": True}]
        )
        await page.add_init_script(_NOTE_TIMES)
        yield page
    finally:
        await page.close()
        node.terminate()
        await node.wait()


async def shown_after_ms(page: Page, selector: str) -> float:
    """Return when the page first showed such an element, counted from the start of its loading."""
    time_ms = await page.wait_for_function("(selector) => shownAt[selector]", arg=selector, polling=500)
    return float(await time_ms.json_value())


async def measure_list(browser: Browser, postgres: Postgres) -> list[Row]:
    """Time the list, and the panels that follow it."""
    samples = defaultdict[str, list[Sample]](list)
    panels = defaultdict[str, list[float]](list)
    for _ in range(_ROUNDS):
        began = time.perf_counter()
        postgres.sql.execute(_FIRST_PAGE)
        samples["plain SQL"].append(Sample(1000 * (time.perf_counter() - began)))
        async with console(browser, postgres.server.url) as page:
            await page.goto("", wait_until="commit")
            samples["coterie"].append(Sample(await shown_after_ms(page, _ROWS)))
            for name, selector in _PANELS.items():
                panels[name].append(await shown_after_ms(page, selector))
    rows = compare("the list of runs", samples, unit="ms", goals=[Goal("coterie", at_most=1000)])
    return rows + [figure(name, "ms", times) for name, times in panels.items()]


async def check_no_error(page: Page) -> None:
    """Raise if the page shows an error, which would be quick but is no answer."""
    if errors := await page.get_by_role("alert").all_inner_texts():
        raise RuntimeError(f"{page.url} shows an error: {errors[0]}")


async def open_cold(browser: Browser, url: str, address: str, *selectors: str) -> list[float]:
    """Open a page on a new node, and return when it first showed each of these elements."""
    async with console(browser, url) as page:
        await page.goto(f"#{address}", wait_until="commit")
        times = [await shown_after_ms(page, each) for each in selectors]
        await check_no_error(page)
        return times


async def measure_pages(browser: Browser, url: str, rounds: int) -> list[Row]:
    """Time the list with each filter, and the other pages of the core."""
    rows = []
    for name, query in _FILTERS.items():
        times = [await open_cold(browser, url, f"runs?{query}", _FOUND, _LOADED) for _ in range(rounds)]
        listed, counted = zip(*times, strict=True)
        rows += [figure(f"Runs, {name}", "ms", listed, at_most=1000), figure("its counts", "ms", counted)]
    for name, address in _PAGES.items():
        loaded = [(await open_cold(browser, url, address, _LOADED))[0] for _ in range(rounds)]
        rows.append(figure(name, "ms", loaded, at_most=1000))
    return rows


async def press(page: Page, label: str, until: str) -> float:
    """Press the button that begins with `label`. Return the milliseconds until such an element is shown."""
    took_ms = await page.evaluate(_PRESS, [label, until])
    await check_no_error(page)
    return float(took_ms)


async def measure_bulk(browser: Browser, postgres: Postgres) -> list[Row]:
    """Begin to delete the failed runs, stop, and count those that disappear although the page has stopped."""
    total = postgres.number(_FAILED)
    asked, progressed, stopped, rates, unreported = [], [], [], [], []
    for _ in range(_ROUNDS):
        before = postgres.number(_FAILED)
        async with console(browser, postgres.server.url) as page:
            await page.goto("#runs?status=failed", wait_until="commit")
            await shown_after_ms(page, _LOADED)
            asked.append(await press(page, "Delete all", _READY))
            began = time.perf_counter()
            progressed.append(await press(page, f"Delete {before:,.0f} runs", _PROGRESS))
            await asyncio.sleep(_WORKING_S)
            stopped.append(await press(page, "Stop", _READY))
            took_s = time.perf_counter() - began
            summary = await page.get_by_role("dialog").get_by_role("status").inner_text()
            reported = int(re.findall(r"Deleted ([\d,]+)", summary)[0].replace(",", ""))
            await asyncio.sleep(1)
        rates.append(reported / took_s)
        unreported.append(abs(before - postgres.number(_FAILED) - reported))
    return [
        figure(f"deleting {total:,.0f} runs: the question", "ms", asked, at_most=1000),
        figure("its first progress", "ms", progressed, at_most=1000),
        figure("stopping it", "ms", stopped, at_most=1000),
        figure("its rate", "runs/s", rates),
        figure("deleted, but not reported", "runs", unreported, at_most=0),
    ]


async def measure_run(browser: Browser, url: str, steps: int) -> list[Row]:
    """Time the page of a long run, scroll through it, and count its replays while the tab stays open."""
    async with console(browser, url), app.connect(url):
        await recount.options(id="long").run(steps)
    opened = []
    with_values = []
    frames = []
    replays = []
    for _ in range(_ROUNDS):
        async with console(browser, url) as page:
            await page.goto("#runs?run=recount/long", wait_until="commit")
            opened.append(await shown_after_ms(page, _STEPS))
            with_values.append(await shown_after_ms(page, _VALUES))
            await asyncio.sleep(_IDLE_S)
            frames.append(percentile(sorted(await page.locator(".waterfall").evaluate(_SCROLL)), 99))
            replays.append(await page.evaluate(_COUNT_REPLAYS) - 2)
    return [
        figure(f"a run with {steps:,} steps", "ms", opened, at_most=2000),
        figure("the same with its values", "ms", with_values, at_most=2000),
        figure("a frame while scrolling, p99", "ms", frames, at_most=34),
        figure(f"further replays in {_IDLE_S} s", "replays", replays, at_most=0),
    ]


async def measure(postgres: Postgres, steps: int, rounds: int) -> list[Row]:
    """Measure all pages, and then the bulk action, which changes the runs."""
    url = postgres.server.url
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"))
        return [
            *await measure_list(browser, postgres),
            *await measure_pages(browser, url, rounds),
            *await measure_run(browser, url, steps),
            *await measure_bulk(browser, postgres),
        ]


def run(quick: bool = False) -> list[Row]:
    """Fill the table, and measure."""
    divisor = 10 if quick else 1
    with asyncio.Runner() as runner, ExitStack() as stack:
        postgres = Postgres(runner, stack)
        count = 1_000_000 // divisor
        runner.run(store_runs(postgres.server.url, ORIGINALS, of=count, with_children=True))
        copy_rows(postgres, count)
        runner.run(store_entries(postgres.server.url))
        postgres.sql.execute("VACUUM ANALYZE coterie.run_rows")
        return runner.run(measure(postgres, 5000 // divisor, 1 if quick else _ROUNDS))


if __name__ == "__main__":
    main(TITLE, run)
