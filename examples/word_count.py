"""Count the words in a folder, on two nodes. One of them is killed halfway, and the result is the same.

    python examples/word_count.py docs
    python examples/word_count.py s3://bucket/texts

The folder is anything that fsspec can list.
"""

import argparse
import asyncio
import re
import sys
from collections import Counter
from contextlib import suppress
from tempfile import TemporaryDirectory

import fsspec
from rich.progress import Progress

from coterie import App

app = App("words")


@app.task(process=True, timeout_s=60)
def count_words(url: str) -> dict[str, int]:
    with fsspec.open(url, "rt", encoding="utf-8") as file:
        return dict(Counter(re.findall(r"[^\W\d_]+", file.read().lower())))


async def count(urls: list[str], engine: str, victim: asyncio.subprocess.Process) -> None:
    total, skipped = Counter[str](), 0
    async with app.connect(engine):
        batch = await count_words.map(urls)
        with Progress() as bar:
            files = bar.add_task("counting", total=len(urls))
            async for words in batch.results():
                if isinstance(words, Exception):  # A picture, for instance.
                    skipped += 1
                else:
                    total.update(words)
                bar.advance(files)
                if bar.tasks[0].completed == len(urls) // 2:
                    victim.kill()
                    print("A node was killed.")
    print(f"{total.total():,} words in {len(urls) - skipped} files; {skipped} could not be read as text.")
    print(", ".join(f"{word} {times:,}" for word, times in total.most_common(10)))


async def main(folder: str) -> None:
    system, path = fsspec.url_to_fs(folder)
    urls = [system.unstrip_protocol(each) for each in system.find(path)]
    with TemporaryDirectory() as data:
        engine = f"sqlite:///{data}/words.db"
        command = "-m", "coterie", "run", __file__, "--engine", engine, "--data", data, "--http", "off"
        nodes = [
            await asyncio.create_subprocess_exec(
                sys.executable, *command, "--log-level", "critical", stdout=sys.stderr
            )
            for _ in range(2)
        ]
        try:
            await count(urls, engine, victim=nodes[0])
        finally:
            for node in nodes:
                with suppress(ProcessLookupError):
                    node.terminate()
                await node.wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder")
    options = parser.parse_args()
    asyncio.run(main(options.folder))
