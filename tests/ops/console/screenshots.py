"""Takes the screenshots of the console for the docs. Given a folder, it saves all views there instead.

Run it from the top of the repository: `PYTHONPATH=.:tests python tests/ops/console/screenshots.py`.
"""

from __future__ import annotations

import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from console_lab import VIEWS, Shop, chromium, running_shop, wait_loaded
from playwright.sync_api import Page, expect

IMAGES = Path(__file__).parents[3] / "docs" / "images"
HEIGHTS = {"overview": 900, "workflows": 800}
WARM_UP_S = 60


def keep_buying(shop: Shop, stop: threading.Event) -> None:
    shop.buy("o-7298", postcode="AT-6900")
    shop.buy("o-7312", sku="cup")
    number = 7312
    while not stop.wait(random.uniform(0.1, 0.7)):
        number += 1
        shop.call("visit", user=random.choice(("ada", "ada", "bob", "cleo")))
        shop.buy(f"o-{number}", node=f"shop-{number % 3 + 1}")


def shoot(page: Page, view: str, file: Path, *, full_page: bool = False) -> None:
    page.goto("#workflows?status=parked" if view == "workflows" else f"#{view}")
    page.reload()
    if view in {"workflows", "state", "errors"}:
        page.locator(".pick").first.dispatch_event("click")
    wait_loaded(page)
    page.wait_for_timeout(1000)
    expect(page.get_by_text("There is no answer")).to_have_count(0)  # A busy machine causes this finding.
    page.screenshot(path=file, full_page=full_page)


def shoot_all(url: str, folder: Path | None) -> None:
    with chromium() as browser:
        page = browser.new_page(base_url=f"{url}/console/", reduced_motion="reduce")
        if folder is None:
            for view, height in HEIGHTS.items():
                page.set_viewport_size({"width": 1280, "height": height})
                shoot(page, view, IMAGES / f"console-{view}.png")
            return
        for width, scheme in ((1280, "light"), (375, "dark")):
            page.set_viewport_size({"width": width, "height": 800})
            page.emulate_media(color_scheme=scheme)
            for view in VIEWS:
                shoot(page, view, folder / f"{view}-{width}.png", full_page=True)


def shoot_tasks() -> None:
    with (
        TemporaryDirectory() as data,
        running_shop(Path(data), 2, program="back_office.py") as office,
        chromium() as browser,
    ):
        office.shell("python shop.py")
        time.sleep(WARM_UP_S / 3)
        page = browser.new_page(base_url=f"{office.url()}/console/", viewport={"width": 1280, "height": 720})
        shoot(page, "overview", IMAGES / "console-tasks.png")


def main() -> None:
    if not sys.argv[1:]:
        shoot_tasks()
    stop = threading.Event()
    with (
        TemporaryDirectory() as data,
        running_shop(Path(data), 3, "--zones=a,b,c") as shop,
        ThreadPoolExecutor() as pool,
    ):
        buyer = pool.submit(keep_buying, shop, stop)
        try:
            time.sleep(WARM_UP_S)  # The charts need some history.
            shoot_all(shop.url(), Path(sys.argv[1]) if sys.argv[1:] else None)
        finally:
            stop.set()
        buyer.result()


if __name__ == "__main__":
    main()
