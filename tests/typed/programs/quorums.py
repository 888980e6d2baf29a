"""Quorum calls, for type checkers. They must report exactly the lines marked as wrong."""

from typing import assert_type

from coterie import App
from coterie.services import Replicated, client, quorum


class Plain:
    async def read(self, key: str) -> int:
        raise NotImplementedError


class Shelf(Replicated):
    async def read(self, key: str) -> int:
        raise NotImplementedError


app = App("typed")
plain, shelf = client(app, Plain), client(app, Shelf)


async def use() -> None:
    assert_type(await quorum(plain, 2, of=3).read("a"), int)
    assert_type(await quorum(shelf, 2, of=3).read("a"), int)
    assert_type(await shelf.quorum(2, of=3).read("a"), int)
    await shelf.quorum(2, of=3).read(1)  # wrong
    await quorum(plain, 2).read("a")  # wrong
