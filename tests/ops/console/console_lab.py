"""Chromium, and `troubled_shop.py` in processes of its own."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import httpx
from logins import log_in
from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright
from requirements import program

PATIENCE_S = 120
AXE = Path(sys.prefix, "share/node_modules/axe-core/axe.min.js")
MARKUP = "<img src=x onerror=alert(1)>'$(false)"
VIEWS = (
    "runs",
    "queues",
    "schedules",
    "workers",
    "actors",
    "topics",
    "maps",
    "services",
    "state",
    "errors",
    "health",
)


def wait_until(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + PATIENCE_S
    while not (found := condition()):
        assert time.monotonic() < deadline, "the condition never came true"
        time.sleep(0.2)
    return found


@dataclass
class Shop:
    folder: Path
    app: str

    def starts(self, node: str) -> list[dict[str, Any]]:
        """Return what the supervisor printed each time that `node` became ready."""
        events = map(json.loads, (self.folder / "events").read_text().split("\n")[:-1])
        return [each for each in events if (each["event"], each.get("node")) == ("ready", node)]

    def printed(self) -> str:
        """Return all that the supervisor has printed, with the logs of the nodes."""
        return "".join((self.folder / name).read_text() for name in ("events", "errors"))

    def url(self, node: str = "") -> str:
        return wait_until(lambda: self.starts(node or f"{self.app}-1"))[-1]["http"]

    @cached_property
    def session(self) -> dict[str, str]:
        """The header of a session, which is valid on all nodes."""
        return log_in(self.starts(f"{self.app}-1")[-1]["login"])

    def log_in(self, page: Page) -> None:
        name, _, value = self.session["cookie"].partition("=")
        page.context.add_cookies([{"name": name, "value": value, "url": "https://127.0.0.1", "secure": True}])

    def call(self, method: str, node: str = "shop-1", **arguments: Any) -> Any:
        url = f"{self.url(node)}/Shop/{method}"
        response = httpx.post(url, json=arguments, timeout=PATIENCE_S).raise_for_status()
        return response.json() if response.content else None

    def ask(self, query: str, **arguments: Any) -> Any:
        """Return the result of one of the console's queries."""
        url = f"{self.url()}/console/api/{query}"
        return (
            httpx.post(url, json=arguments, headers=self.session, timeout=PATIENCE_S)
            .raise_for_status()
            .json()
        )

    def buy(self, order: str, sku: str = "tea", postcode: str = "10115", node: str = "shop-1") -> None:
        self.call("buy", node, order={"id": order, "sku": sku, "postcode": postcode})

    @contextmanager
    def paused(self, node: str) -> Iterator[None]:
        """Stop the process of `node` within the block."""
        pid = self.starts(node)[-1]["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def shell(self, line: str) -> str:
        """Run a command as if a user had pasted it."""
        env = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        return subprocess.check_output(line, shell=True, cwd=self.folder, env=env, text=True)


@contextmanager
def running_shop(
    folder: Path, nodes: int, *options: str, program: str = "troubled_shop.py", app: str = "shop"
) -> Iterator[Shop]:
    folder.mkdir(exist_ok=True)
    if not (folder / "shop.py").exists():  # A test may have changed it.
        shutil.copy(Path(__file__).with_name(program), folder / "shop.py")
    command = [
        sys.executable,
        "-m",
        "coterie",
        "up",
        "--console",
        "shop.py",
        "--json",
        "--http=127.0.0.1:0",
        f"--nodes={nodes}",
        "--drain-s=2",  # Some tasks take an hour.
        *options,
    ]
    with (
        (folder / "events").open("w") as events,
        (folder / "errors").open("w") as errors,
        subprocess.Popen(command, cwd=folder, stdout=events, stderr=errors) as up,
    ):
        try:
            shop = Shop(folder, app)
            for number in range(nodes):
                shop.url(f"{app}-{number + 1}")
            yield shop
        finally:
            up.terminate()


@contextmanager
def chromium() -> Iterator[Browser]:
    """Start the Chromium on the PATH."""
    expect.set_options(timeout=1000 * PATIENCE_S)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program("chromium"))


def screenshot(page: Page, name: str) -> None:
    """Save a picture for a person to look at, if the variable SCREENSHOTS names a folder."""
    if "SCREENSHOTS" in os.environ:
        expect(page.locator("[aria-busy]")).to_have_count(0)
        page.screenshot(path=Path(os.environ["SCREENSHOTS"], f"{name}.png"))


def wait_loaded(page: Page) -> None:
    expect(page.locator(".view h1")).to_be_visible()
    expect(page.locator("[aria-busy]")).to_have_count(0)


@contextmanager
def strict_page(browser: Browser, shop: Shop) -> Iterator[Page]:
    """A page of the console of `shop`. Fails if a script throws or breaks the content security policy."""
    errors: list[object] = []
    with browser.new_context(base_url=f"{shop.url()}/console/", reduced_motion="reduce") as context:
        context.set_default_timeout(1000 * PATIENCE_S)
        page = context.new_page()
        shop.log_in(page)
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.on("console", lambda line: "Content Security Policy" in line.text and errors.append(line.text))
        yield page
    assert not errors


def check_accessible(page: Page) -> None:
    """Fail if axe finds anything, if the page is wider than its window, or if it shows an error."""
    wait_loaded(page)
    if not page.evaluate("'axe' in window"):
        page.evaluate(AXE.read_text())
    found = page.evaluate("axe.run({resultTypes: ['violations']}).then((result) => result.violations)")
    assert not found, (page.url, [(each["id"], each["nodes"][0]["html"]) for each in found])
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), page.url
    expect(page.get_by_role("alert")).to_have_count(0)


def button(within: Page | Locator, label: str) -> Locator:
    return within.get_by_role("button", name=label, exact=True)


def panel(page: Page, title: str) -> Locator:
    return page.get_by_role("region", name=title, exact=True)


def row(within: Page | Locator, text: str | re.Pattern[str]) -> Locator:
    return within.get_by_role("row").filter(has_text=text)


def fact(within: Page | Locator, label: str) -> Locator:
    """Return the value that has this label."""
    return within.locator(f"dt:text-is('{label}') + dd")


def status(page: Page) -> Locator:
    """Return the status on the page of a run."""
    return page.locator(".run-header .badge")


def set_filter(page: Page, text: str) -> None:
    box = page.get_by_role("searchbox", name="Filter")
    box.fill(text)
    box.press("Enter")


def act(within: Page | Locator, label: str, **fields: str) -> None:
    """Press a button, fill in its dialog and confirm it."""
    opener = button(within, label)
    opener.click()
    dialog = opener.page.get_by_role("dialog")
    expect(dialog.locator(".command")).to_contain_text("coterie")
    for name, value in fields.items():
        dialog.get_by_label(re.compile(f"^{name}")).fill(value)
    button(dialog, label).click()
    expect(dialog).to_be_hidden()
