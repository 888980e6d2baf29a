"""Takes the pictures of the console for the README and the docs: `make screenshots`."""

import time
from pathlib import Path
from tempfile import TemporaryDirectory

from console_lab import button, chromium, running_shop, wait_loaded
from playwright.sync_api import Page

IMAGES = Path(__file__).parents[3] / "docs" / "images"
REVIEW_S = 40
"""How long the reviewer takes."""


def shoot(page: Page, name: str, height: int) -> None:
    page.set_viewport_size({"width": 1440, "height": height})
    page.mouse.move(0, 0)
    wait_loaded(page)
    page.wait_for_timeout(1500)
    page.screenshot(path=IMAGES / f"console-{name}.png")
    print(f"docs/images/console-{name}.png")


def shoot_all(page: Page) -> None:
    page.goto("#runs")
    page.get_by_role("button", name="children of ingest/minutes-dec.pdf").click()
    shoot(page, "runs", 800)
    page.goto("#runs?run=ingest/contract-88.pdf")
    shoot(page, "run", 900)
    page.goto("#runs?run=ingest/lease-2027.pdf")
    button(page, "Send signal").click()
    form = page.get_by_role("dialog")
    form.get_by_role("combobox", name="ok").select_option("true")
    form.get_by_role("textbox", name="by str").fill("ada")
    shoot(page, "signal", 640)


def main() -> None:
    logs = "--logs-url=https://logs.example.org/?q={run}"
    with (
        TemporaryDirectory() as folder,
        running_shop(Path(folder, "papers"), 1, logs, program="papers.py", app="papers") as papers,
        chromium() as browser,
    ):
        print(f"Running the pipeline in papers.py, for about {REVIEW_S + 20} seconds")
        papers.shell(f"python shop.py {REVIEW_S}")
        time.sleep(5)
        page = browser.new_page(base_url=f"{papers.url()}/console/", reduced_motion="reduce")
        papers.log_in(page)
        shoot_all(page)


if __name__ == "__main__":
    main()
