"""Two versions of a program share a map; the new one has added a field and a member of an enum."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

import pytest

from coterie._core.maps import StrongMap, Transaction, Transactional
from coterie.errors import CorruptData


class Kind(Enum):
    BOOK = "book"


class NewKind(Enum):
    BOOK = "book"
    RECORD = "record"


@dataclass(frozen=True)
class Article:
    count: int
    kind: Kind = Kind.BOOK


@dataclass(frozen=True)
class NewArticle:
    count: int
    kind: NewKind = NewKind.BOOK
    price: int = 0


class Maps:
    """One map, as the two versions declare it."""

    def __init__(self, home: Any) -> None:
        self.old: StrongMap[Article] = home.add(StrongMap("articles", Article))
        self.new: StrongMap[NewArticle] = home.add(StrongMap("articles", NewArticle))


@pytest.fixture
def maps(home: Any) -> Maps:
    return Maps(home)


def more(article: Article) -> Article:
    return replace(article, count=article.count + 1)


async def by_update(maps: Maps) -> None:
    await maps.old.update("tea", more)


async def by_version(maps: Maps) -> None:
    item = await maps.old.get_item("tea")
    assert item is not None
    await maps.old.put("tea", more(item.value), expect=item.version)


async def by_put(maps: Maps) -> None:
    await maps.old.put("tea", more(await maps.old.get("tea", Article(0))))


async def by_scan(maps: Maps) -> None:
    async for item in maps.old.scan():
        await maps.old.put(item.key, more(item.value))


async def by_transaction(maps: Maps) -> None:
    async def work(txn: Transaction) -> None:
        txn.put(maps.old, "tea", more(await txn.get(maps.old, "tea", Article(0))))

    await Transactional(work)()


async def by_transaction_that_only_writes(maps: Maps) -> None:
    article = await maps.old.get("tea", Article(0))

    async def work(txn: Transaction) -> None:
        txn.put(maps.old, "tea", article)
        txn.put(maps.old, "tea", more(article))

    await Transactional(work)()


async def by_scan_in_transaction(maps: Maps) -> None:
    async def work(txn: Transaction) -> None:
        for item in await txn.scan(maps.old):
            txn.put(maps.old, item.key, more(item.value))

    await Transactional(work)()


WRITERS = [
    by_update,
    by_version,
    by_put,
    by_scan,
    by_transaction,
    by_transaction_that_only_writes,
    by_scan_in_transaction,
]


@pytest.mark.parametrize("write", WRITERS)
async def test_the_old_version_keeps_a_new_field(
    maps: Maps, write: Callable[[Maps], Awaitable[None]]
) -> None:
    await maps.new.put("tea", NewArticle(1, price=12))
    await write(maps)
    assert await maps.new.get("tea") == NewArticle(2, price=12)


async def test_a_put_keeps_the_newest_state_of_a_new_field(maps: Maps) -> None:
    await maps.new.put("tea", NewArticle(1, price=12))
    article = await maps.old.get("tea", Article(0))
    await maps.new.put("tea", NewArticle(1, price=15))
    version = await maps.old.put("tea", more(article))
    item = await maps.new.get_item("tea")
    assert item is not None
    assert (item.value, item.version) == (NewArticle(2, price=15), version)


async def test_a_put_of_an_entry_that_was_never_read_replaces_it(maps: Maps) -> None:
    await maps.new.put("tea", NewArticle(1, price=12))
    await maps.old.put("tea", Article(2))
    assert await maps.new.get("tea") == NewArticle(2)


async def test_an_entry_that_was_deleted_and_written_again_is_a_new_one(maps: Maps) -> None:
    async def work(txn: Transaction) -> None:
        article = await txn.get(maps.old, "tea", Article(0))
        txn.delete(maps.old, "tea")
        txn.put(maps.old, "tea", more(article))

    await maps.new.put("tea", NewArticle(1, price=12))
    await Transactional(work)()
    assert await maps.new.get("tea") == NewArticle(2)


async def test_an_unreadable_entry_hides_no_other_and_is_reported(maps: Maps) -> None:
    await maps.new.put("abba", NewArticle(1, NewKind.RECORD))
    await maps.new.put("dune", NewArticle(1))
    await maps.new.put("emma", NewArticle(1))
    with pytest.raises(CorruptData):
        await maps.old.get("abba")
    for limit, readable in ((None, ["dune", "emma"]), (1, ["dune"])):
        items = maps.old.scan(limit=limit)
        assert [(await anext(items)).key for _ in readable] == readable
        with pytest.raises(CorruptData, match="articles/abba"):
            await anext(items)
    with pytest.raises(CorruptData, match="articles/abba"):
        await Transactional(first)(maps)


async def test_a_scan_passes_entries_with_new_fields_and_ignores_those_outside_its_prefix(maps: Maps) -> None:
    await maps.new.put("music/abba", NewArticle(1, NewKind.RECORD))
    await maps.new.put("books/dune", NewArticle(1, price=12))
    assert [item.key async for item in maps.old.scan("books/")] == ["books/dune"]


async def first(txn: Transaction, maps: Maps) -> list[str]:
    return [item.key for item in await txn.scan(maps.old, limit=1)]


async def test_a_watch_continues_after_an_unreadable_entry(maps: Maps) -> None:
    await maps.new.put("abba", NewArticle(1, NewKind.RECORD))
    await maps.new.put("dune", NewArticle(1))
    async with asyncio.timeout(60), aclosing(maps.old.watch()) as changes:
        assert (await anext(changes)).key == "dune"
        await maps.new.put("dune", NewArticle(2, NewKind.RECORD))
        await maps.new.put("emma", NewArticle(1))
        assert (await anext(changes)).key == "emma"
        await maps.new.delete("dune")
        assert (await anext(changes)).deleted
