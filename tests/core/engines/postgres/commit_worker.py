"""One of several processes that commit at random; prints what each commit demanded, and what came of it."""

import asyncio
import json
import random
import sys
from contextlib import suppress

from postgres_tools import engine_at

from coterie._core.ports.store import Check, Commit, KeyRange, Put, Store
from coterie.errors import Conflict

KEYS = [f"test/map/{name}/{number}" for name in ("a", "b") for number in range(5)]


async def commits(store: Store, name: str, count: int) -> None:
    """Commit `count` times: changes that rest on what was read, of one key, several, or a whole range."""
    for number in range(count):
        checks: dict[str, int] = {}
        ranges: tuple[KeyRange, ...] = ()
        if random.random() < 0.3:
            prefix = random.choice(("test/map/a/", "test/map/b/"))
            page = await store.scan(prefix)
            checks = {entry.key: entry.version for entry in page.entries}
            ranges = (KeyRange(prefix, "", len(page.entries), page.revision),)
        for key in random.sample(KEYS, random.randint(0, 2)):
            entry = await store.get(key)
            checks.setdefault(key, 0 if entry is None else entry.version)
        written = random.sample(KEYS, random.randint(1, 3))
        deleted = written[1:] if random.random() < 0.4 else []
        puts = [key for key in written if key not in deleted]
        commit = Commit(
            tuple(Put(key, f"{name}/{number}".encode()) for key in puts),
            tuple(deleted),
            tuple(Check(key, version) for key, version in checks.items()),
            ranges=ranges,
        )
        with suppress(Conflict):
            revision = await store.commit(commit)
            told = [revision, checks, [[read.prefix, read.count] for read in ranges], puts, deleted]
            print(json.dumps(told), flush=True)


async def main(url: str, name: str, count: str) -> None:
    random.seed(name)
    async with engine_at(url) as engine:
        await asyncio.gather(*(commits(engine.store, f"{name}-{client}", int(count)) for client in range(3)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
