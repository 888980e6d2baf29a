"""How long a new tab of Chromium takes to show a complete view of a large cluster.

Each node is a process, on SQLite, and shares the machine's cores with the browser. Half of the runs wait for
a signal, and the others are done. The browser's cache is empty. The time runs from the start of the
navigation to the first frame in which nothing is loading any more. The raw limit is a page with one icon.
The very first visit after the nodes have started is slower, and has a row of its own.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from coterie import App, receive
from coterie.services import service

from ._harness import Goal, Row, Sample, compare, main, take_turns

if TYPE_CHECKING:
    from playwright.sync_api import Browser

TITLE = "The console's first picture"
BATCH = 100
WATCH = """
window.pictured = new Promise(function look(resolve) {
  const complete = document.querySelector(%s) && !document.querySelector("[aria-busy], [role=alert]");
  requestAnimationFrame(() => (complete ? resolve(performance.now()) : look(resolve)));
});
"""

app = App("shop")
approved = app.signal("approved", bool)


@app.workflow
async def order(number: int) -> None:
    if number % 2:
        await receive(approved)


@service(app)
class Orders:
    async def place(self, first: int) -> None:
        await asyncio.gather(*(order.options(id=f"o-{n}").start(n) for n in range(first, first + BATCH)))
        await order.options(id=f"o-{first}").run(first)


@contextmanager
def cluster(data: str, nodes: int) -> Iterator[str]:
    """Run the nodes, and yield the URL of one."""
    command = [sys.executable, "-m", "coterie", "up", "benchmarks.console:app", "--json", "--zones=a,b,c"]
    command.append("--console")
    command += [f"--nodes={nodes}", f"--data={data}", "--http=127.0.0.1:0", "--lease-s=60"]
    log = Path(data, "events")
    with log.open("w") as output, subprocess.Popen(command, stdout=output) as up:
        try:
            for _ in range(600):
                time.sleep(0.5)
                events = map(json.loads, log.read_text().split("\n")[:-1])
                urls = {each["node"]: each["http"] for each in events if each["event"] == "ready"}
                if len(urls) == nodes:
                    yield urls["shop-1"]
                    return
                if up.poll() is not None:
                    break
            raise RuntimeError(f"the nodes did not start: {log.read_text()[-2000:]}")
        finally:
            up.terminate()


def first_picture(browser: Browser, url: str, selector: str) -> Sample:
    """Return the milliseconds until the page is complete, and has an element that matches `selector`."""
    with browser.new_context() as context:
        page = context.new_page()
        page.add_init_script(WATCH % json.dumps(selector))
        time.sleep(1.5)  # The gateway shares answers between tabs for a second.
        page.goto(url, wait_until="commit")
        return Sample(page.wait_for_function("window.pictured", timeout=120_000).json_value())


def run(quick: bool = False) -> list[Row]:
    """Measure the overview and the list of runs, in milliseconds."""
    import httpx
    from playwright.sync_api import sync_playwright

    nodes, runs, rounds = (3, 200, 1) if quick else (50, 10_000, 7)
    pages = {
        "one icon": ("icon.svg", "svg"),
        "overview": ("#overview", f".topology a:nth-of-type({nodes})"),
        "workflows": ("#workflows", "tr:nth-child(50)"),
    }
    with TemporaryDirectory() as data:
        with cluster(data, 1) as url, httpx.Client(timeout=120) as client:
            for first in range(0, runs, BATCH):
                client.post(f"{url}/Orders/place", json={"first": first}).raise_for_status()
        with cluster(data, nodes) as url, sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
            candidates = {
                name: partial(first_picture, browser, f"{url}/console/{path}", selector)
                for name, (path, selector) in pages.items()
            }
            candidates["one icon"]()
            cold = compare("first visit after the start", {"overview": [candidates["overview"]()]}, unit="ms")
            samples = take_turns(candidates, rounds=rounds)
    goals = [Goal(name, at_most=1000) for name in ("overview", "workflows")]
    return compare(f"{nodes} nodes, {runs:,} runs", samples, unit="ms", goals=goals) + cold


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
