"""A document pipeline with an approval and a bug. Running this file leaves runs in every state."""

import asyncio
import random
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from coterie import App, Retry, gather, receive, step
from coterie.errors import CoterieError

app = App("papers")
images = app.queue("images", concurrency=1)
STEMMERS = {"en": "porter", "de": "snowball"}
calls = Counter[tuple[str, int]]()


@dataclass(frozen=True)
class Review:
    ok: bool
    by: str
    note: str | None = None


@dataclass(frozen=True)
class Page:
    text: str
    words: int


@dataclass(frozen=True)
class Download:
    path: str
    pages: int


reviewed = app.signal("reviewed", Review)


async def download(name: str, api_token: str) -> Download:
    await asyncio.sleep(0.3)
    return Download(f"blobs/7f3a/{name}", pages=3)


async def discard(name: str, api_token: str) -> None:
    await asyncio.sleep(0.1)


@app.task(retry=Retry(attempts=5, base_s=0.2))
async def ocr(name: str, page: int) -> Page:
    calls[name, page] += 1
    await asyncio.sleep(3600 if name.startswith("minutes") and page == 2 else random.uniform(0.2, 0.5))
    if page == 1 and calls[name, page] < 3:
        raise ConnectionError("reset by peer")
    return Page(f"Article {page + 1}. Le bailleur…", words=412 + 37 * page)


async def render(name: str) -> None:
    if name.startswith("scan"):
        raise OSError("disk full")


def tokenize(lang: str) -> str:
    return STEMMERS[lang]


async def index(name: str, lang: str, words: int) -> str:
    await asyncio.sleep(0.1)
    return f"indexed {words:,} words with {tokenize(lang)}"


@app.workflow
async def ingest(name: str, lang: Literal["en", "de", "fr"], dpi: int = 300, *, urgent: bool = False) -> str:
    """Read a document, have it reviewed, and add it to the search index."""
    file = await step(download, name, "tok-81f0c9a2e", undo=discard)
    if name.startswith("scan"):
        await step(render, name, retry=Retry(attempts=2))
    pages = await gather(*(step(ocr, name, page) for page in range(file.pages)))
    await receive(reviewed, timeout_s=3 * 86400)
    words = sum(page.words for page in pages)
    return await step(index, name, lang, words, retry=Retry(attempts=3))


@app.task(queue=images)
async def thumbnail(doc: int, width: int) -> None:
    await asyncio.sleep(3600 if width > 320 else 0.01)


@app.task(retry=Retry(attempts=10, base_s=3600))
async def notify(url: str) -> None:
    raise ConnectionError("503 from crm.example")


@app.task
async def remind(user: str) -> None: ...


@app.task(retry=Retry(attempts=2, base_s=0.01))
async def translate(text: str, password: str = "", glossary: dict[str, str] | None = None) -> None:
    raise LookupError(f"no translation of {text}")


async def count_words(line: int) -> int:
    return 2 * line


@app.workflow
async def recount(lines: int) -> None:
    for line in range(lines):
        await step(count_words, line)


async def review(name: str, lang: Literal["en", "de", "fr"], *, after_s: float) -> None:
    attributes = {"customer": "acme", "source": "inbox"}
    run = await ingest.options(id=name, attributes=attributes).start(name, lang)
    await asyncio.sleep(after_s)
    await run.signal(reviewed, Review(ok=True, by="ada"))
    with suppress(CoterieError):
        await run.result()


async def start_some(review_s: float) -> None:
    async with app.connect():
        await asyncio.gather(*(thumbnail(8800 + number, 320) for number in range(40)))
        await asyncio.gather(
            review("invoice-7.pdf", "en", after_s=0), review("contract-88.pdf", "fr", after_s=review_s)
        )
        cancelled = await remind.options(id="bob", after_s=86400).start("bob")
        await cancelled.cancel()
        with suppress(CoterieError):
            await ingest.options(id="scan-0412.pdf").run("scan-0412.pdf", "en")
        await remind.options(id="ada", after_s=80_000).start("ada")
        await ingest.options(id="lease-2027.pdf").start("lease-2027.pdf", "en")
        await notify.start("https://crm.example/hook")
        await thumbnail.start(8840, 640)
        await thumbnail.start(8841, 320)
        await ingest.options(id="minutes-dec.pdf").start("minutes-dec.pdf", "de")


if __name__ == "__main__":
    asyncio.run(start_some(review_s=float(sys.argv[1])))
