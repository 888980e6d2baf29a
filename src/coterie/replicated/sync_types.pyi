"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from collections.abc import Callable, Generator, Iterable
from typing import NoReturn, Self

from coterie import Item, MapChange
from coterie.replicated.crdt.kinds import Mergeable
from coterie.replicated.merged.access.tokens import Seen, SeenChange, SeenItem

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingLargeMap[M: Mergeable](_Form):
    @property
    def name(self) -> str: ...
    def scan(self, *_: object, **__: object) -> NoReturn:
        """Raise `Unsupported`."""
    def watch(self, *_: object, **__: object) -> NoReturn:
        """Raise `Unsupported`."""
    def get(self, key: str, *, fresh: bool = False) -> M:
        """Return a snapshot of the value of `key`."""
    def get_item(self, key: str) -> Item[M]:
        """Like `get`, but return an `Item`, as all kinds of maps do. Its `version` is always 0."""
    def update(self, key: str, fn: Callable[[M], object], *, durable: bool = False, once: bool = True) -> M:
        """Call `fn` with a draft of the value, store its edits as one change, and return the new value."""
    def put(self, key: str, value: object, *, durable: bool = False) -> None:
        """Set `key` to `value`: elements for a set, a number for a counter, or a dict for a record."""
    def delete(self, key: str, *, durable: bool = False) -> None:
        """Remove the state of `key` that the node has seen. Concurrent changes survive."""

class BlockingEventualMap[M: Mergeable](_Form):
    @property
    def name(self) -> str: ...
    def scan(self, prefix: str = "", *, limit: int | None = None, fresh: bool = False) -> Generator[Item[M]]:
        """Yield the keys that start with `prefix` and have a value, in order. `version` is always 0."""
    def watch(self, prefix: str = "", *, initial: bool = True) -> Generator[MapChange[M]]:
        """Yield the existing values of the keys that start with `prefix`, and then each change to those keys."""
    def get(self, key: str, *, fresh: bool = False) -> M:
        """Return a snapshot of the value of `key`."""
    def get_item(self, key: str) -> Item[M]:
        """Like `get`, but return an `Item`, as all kinds of maps do. Its `version` is always 0."""
    def update(self, key: str, fn: Callable[[M], object], *, durable: bool = False, once: bool = True) -> M:
        """Call `fn` with a draft of the value, store its edits as one change, and return the new value."""
    def put(self, key: str, value: object, *, durable: bool = False) -> None:
        """Set `key` to `value`: elements for a set, a number for a counter, or a dict for a record."""
    def delete(self, key: str, *, durable: bool = False) -> None:
        """Remove the state of `key` that the node has seen. Concurrent changes survive."""

class BlockingCausalMap[M: Mergeable](_Form):
    @property
    def name(self) -> str: ...
    def get(
        self, key: str, *, after: str | Iterable[str] = "", stale: bool = False, fresh: bool = False
    ) -> Seen[M]:
        """Return a snapshot of the value of `key`, and a token."""
    def get_item(self, key: str) -> SeenItem[M]:
        """Like `get`, but return an `Item`, as all kinds of maps do. Its `version` is always 0."""
    def update(
        self,
        key: str,
        fn: Callable[[M], object],
        *,
        after: str | Iterable[str] = "",
        durable: bool = False,
        once: bool = True,
    ) -> Seen[M]:
        """Like `EventualMap.update`, but return the new value and a token."""
    def put(self, key: str, value: object, *, after: str | Iterable[str] = "", durable: bool = False) -> str:
        """Like `EventualMap.put`, but return a token."""
    def delete(self, key: str, *, after: str | Iterable[str] = "", durable: bool = False) -> str:
        """Like `EventualMap.delete`, but return a token."""
    def scan(
        self,
        prefix: str = "",
        *,
        after: str | Iterable[str] = "",
        limit: int | None = None,
        stale: bool = False,
        fresh: bool = False,
    ) -> Generator[SeenItem[M]]:
        """Like `EventualMap.scan`, but each item also has a `token`."""
    def watch(
        self, prefix: str = "", *, after: str | Iterable[str] = "", initial: bool = True
    ) -> Generator[SeenChange[M]]:
        """Like `EventualMap.watch`, but each change also has a `token`."""
