"""The replicated maps that an application declares: `EventualMap`, `CausalMap` and `LargeMap`."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from coterie import App, Item, MapChange
from coterie._core.effects.steps import recorded, recording
from coterie._core.maps.kinds import declare_map
from coterie._core.ranges import DAY_S, Range, in_seconds
from coterie.errors import Unsupported

from . import sync_types
from .crdt import EMPTY, CrdtEntries, Mergeable
from .edge.extension import EdgesBlock
from .large.block import LargeMapBlock
from .merged.access.maps import MergedMap
from .merged.access.tokens import Dependencies, Seen, SeenChange, SeenItem
from .merged.block import ReplicationBlock
from .merged.spec import LARGE
from .scans import recorded_scan


class _KeyOperations[M: Mergeable](MergedMap[M]):
    """The operations on single keys, which eventual and large maps share."""

    async def get(self, key: str, *, fresh: bool = False) -> M:
        """Return a snapshot of the value of `key`.

        Args:
            key: The key to read. An absent key reads as an empty value.
            fresh: Whether to catch up with the engine first.
        """
        access, stored = self._locate(key, "read", fresh=fresh)

        async def encoded() -> bytes:
            return (await self._read(access, stored, fresh=fresh)).encode()

        if recording() is None:
            return self._kind.view(await self._read(access, stored, fresh=fresh))
        return self._kind.view(CrdtEntries.decode(await recorded(f"get {self.name}", encoded, bytes, stored)))

    async def get_item(self, key: str) -> Item[M]:
        """Like `get`, but return an `Item`, as all kinds of maps do. Its `version` is always 0."""
        return Item(key, await self.get(key), 0)

    async def update(
        self, key: str, fn: Callable[[M], object], *, durable: bool = False, once: bool = True
    ) -> M:
        """Call `fn` with a draft of the value, store its edits as one change, and return the new value.

        Args:
            key: The key to change.
            fn: Edits the draft, and has no other side effects. If it raises, nothing changes.
            durable: Whether to wait until the engine has stored the change.
            once: In code that may run again, such as a handler or a step, a change normally costs a commit in
                the Store so that it is applied only once. False skips that commit, for a change that is safe
                to repeat.

        Raises:
            Unavailable: The engine did not accept a `durable` change. The outcome is `unknown`, and the
                change is still replicated.
            TooLarge: The change has more than 512 KiB.
        """
        access, stored = self._locate_update(key, durable=durable, once=once)
        return self._kind.view(await self._write(access, stored, fn, durable=durable, once=once))

    async def put(self, key: str, value: object, *, durable: bool = False) -> None:
        """Set `key` to `value`: elements for a set, a number for a counter, or a dict for a record.

        This replaces the state that the node has seen. Concurrent changes are still merged in. Errors are the
        same as for `update`.

        Args:
            key: The key to write.
            value: The new value.
            durable: Whether to wait until the engine has stored the change.
        """
        access, stored = self._locate(key, "write", durable=durable)
        await self._write(access, stored, lambda draft: self._kind.assign(draft, value), durable=durable)

    async def delete(self, key: str, *, durable: bool = False) -> None:
        """Remove the state of `key` that the node has seen. Concurrent changes survive.

        Args:
            key: The key to remove.
            durable: Whether to wait until the engine has stored the change.
        """
        access, stored = self._locate(key, "write", durable=durable)
        await self._write(access, stored, None, durable=durable)


class EventualMap[M: Mergeable](_KeyOperations[M]):
    """A map from strings to mergeable values, replicated on every node.

    Every node accepts writes, even while it is isolated, and all replicas converge. Keys are non-empty
    strings of up to 1,000 bytes. An absent key reads as an empty value. With `ttl_s`, a key expires that many
    seconds after its last update.

    A write returns once it is on its node's disk, and reaches the engine shortly afterwards. With
    `durable=True`, a write first catches up with the engine, and returns once the engine has stored the
    change. With `fresh=True`, a read first catches up with the engine. Both raise `Unavailable` if the engine
    is unreachable.

    In a handler, a workflow step, a schedule, an actor or an `@idempotent` method, a write goes through the
    engine, and is not repeated when the code runs again. In a transaction, a write raises `InvalidArgument`.

    Without these options, a read may be stale, and a write is lost if its node's disk is lost before the
    write reaches the engine.

    Args:
        app: The app that declares it.
        name: The name of the map, unique in the app.
        tp: A mergeable type, such as `PNCounter` or `AddWinsSet[str]`.
        ttl_s: Seconds after its last update at which a key expires. None means never.
    """

    def __init__(self, app: App, name: str, tp: type[M], *, ttl_s: float | timedelta | None = None) -> None:
        app.use(ReplicationBlock)
        app.use(EdgesBlock)
        super().__init__(name, tp, ttl_s=ttl_s)
        declare_map(app, self, MergedMap)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingEventualMap[M]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    async def scan(
        self, prefix: str = "", *, limit: int | None = None, fresh: bool = False
    ) -> AsyncGenerator[Item[M]]:
        """Yield the keys that start with `prefix` and have a value, in order. `version` is always 0.

        Args:
            prefix: Only keys that start with this.
            limit: The most entries to yield. None means all.
            fresh: Whether to catch up with the engine first.
        """
        access, base = self._locate_prefix(prefix, fresh=fresh)

        async def present(last: str) -> AsyncGenerator[tuple[str, str, bytes]]:
            async with aclosing(self._scan(access, base + prefix, last, fresh=fresh)) as rows:
                async for stored, entries in rows:
                    yield stored, stored, entries.encode()

        found = recorded_scan(f"scan {self.name}", present, bytes, base + prefix, limit=limit)
        async with aclosing(found):
            async for stored, encoded in found:
                yield Item(stored[len(base) :], self._kind.view(CrdtEntries.decode(encoded)), 0)

    async def watch(self, prefix: str = "", *, initial: bool = True) -> AsyncGenerator[MapChange[M]]:
        """Yield the existing values of the keys that start with `prefix`, and then each change to those keys.

        A slow watcher may miss intermediate states, but never a key's newest state. `version` is always 0.

        Args:
            prefix: Only keys that start with this.
            initial: Whether to yield the existing entries first.

        Raises:
            Unavailable: No node responded for several seconds.
        """
        access, base = self._locate_prefix(prefix)
        async with aclosing(self._watch(access, base, prefix, initial=initial)) as changes:
            async for key, value in changes:
                yield MapChange(key, value, 0, deleted=value is None)


class CausalMap[M: Mergeable](MergedMap[M]):
    """A map like `EventualMap`, whose operations can be ordered after earlier ones, on any node.

    Each operation returns a token, which is a short URL-safe string. An operation that receives the token as
    `after` sees everything that the earlier operation read or wrote, in all causal maps of the app. `after`
    may also be several tokens, and `""` requires nothing. A malformed token raises `InvalidArgument`.

    If the replica is behind the token, the operation waits up to `wait_s` seconds, and then raises
    `NotHereYet` without any effect. A read with `stale=True` returns the older data instead. All other
    options work as for `EventualMap`.

    Args:
        app: The app that declares it.
        name: The name of the map, unique in the app.
        tp: A mergeable type, such as `PNCounter` or `AddWinsSet[str]`.
        ttl_s: Seconds after its last update at which a key expires. None means never.
        wait_s: The most seconds that an operation waits for its replica to catch up with a token.
    """

    def __init__(
        self,
        app: App,
        name: str,
        tp: type[M],
        *,
        ttl_s: float | timedelta | None = None,
        wait_s: float | timedelta = 1.0,
    ) -> None:
        wait_s = in_seconds(wait_s)
        app.use(ReplicationBlock)
        app.use(EdgesBlock)
        super().__init__(name, tp, consistency="causal", ttl_s=ttl_s)
        Range(0, DAY_S, unit="seconds").number(f"wait_s of the map {name!r}", wait_s)
        self.wait_s: float = wait_s
        """The most seconds that an operation waits for a token."""
        declare_map(app, self, MergedMap)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingCausalMap[M]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    async def get(
        self, key: str, *, after: str | Iterable[str] = "", stale: bool = False, fresh: bool = False
    ) -> Seen[M]:
        """Return a snapshot of the value of `key`, and a token.

        Args:
            key: The key to read.
            after: Tokens of earlier operations, whose effects this one must see.
            stale: If the replica is behind the tokens, return older data instead of raising `NotHereYet`.
            fresh: Whether to catch up with the engine first.
        """
        access, stored = self._locate(key, "read", fresh=fresh, stale=stale)
        needs = Dependencies(after, wait_s=self.wait_s, stale=stale)
        read = partial(self._read, access.after(needs), stored, fresh=fresh)
        return await self._seen(f"get {self.name}", read, needs, stored, needs.token)

    async def get_item(self, key: str) -> SeenItem[M]:
        """Like `get`, but return an `Item`, as all kinds of maps do. Its `version` is always 0."""
        value, token = await self.get(key)
        return SeenItem(key, value, 0, token=token)

    async def update(
        self,
        key: str,
        fn: Callable[[M], object],
        *,
        after: str | Iterable[str] = "",
        durable: bool = False,
        once: bool = True,
    ) -> Seen[M]:
        """Like `EventualMap.update`, but return the new value and a token."""
        access, stored = self._locate_update(key, durable=durable, once=once)
        needs = Dependencies(after, wait_s=self.wait_s)
        entries = await self._write(access.after(needs), stored, fn, durable=durable, once=once)
        return await self._written(entries, needs)

    async def put(
        self, key: str, value: object, *, after: str | Iterable[str] = "", durable: bool = False
    ) -> str:
        """Like `EventualMap.put`, but return a token."""
        return await self._replace(key, lambda draft: self._kind.assign(draft, value), after, durable=durable)

    async def delete(self, key: str, *, after: str | Iterable[str] = "", durable: bool = False) -> str:
        """Like `EventualMap.delete`, but return a token."""
        return await self._replace(key, None, after, durable=durable)

    async def scan(
        self,
        prefix: str = "",
        *,
        after: str | Iterable[str] = "",
        limit: int | None = None,
        stale: bool = False,
        fresh: bool = False,
    ) -> AsyncGenerator[SeenItem[M]]:
        """Like `EventualMap.scan`, but each item also has a `token`."""
        access, base = self._locate_prefix(prefix, fresh=fresh, stale=stale)
        needs = Dependencies(after, wait_s=self.wait_s, stale=stale)

        async def present(last: str) -> AsyncGenerator[tuple[str, str, tuple[bytes, str]]]:
            async with aclosing(self._scan(access.after(needs), base + prefix, last, fresh=fresh)) as rows:
                async for stored, entries in rows:
                    yield stored, stored, (entries.encode(), needs.token)

        found = recorded_scan(
            f"scan {self.name}", present, tuple[bytes, str], base + prefix, needs.token, limit=limit
        )
        async with aclosing(found):
            async for stored, (encoded, token) in found:
                needs.include(token)  # The rest of a replayed scan must not be older than its beginning.
                yield SeenItem(
                    stored[len(base) :], self._kind.view(CrdtEntries.decode(encoded)), 0, token=token
                )

    async def watch(
        self, prefix: str = "", *, after: str | Iterable[str] = "", initial: bool = True
    ) -> AsyncGenerator[SeenChange[M]]:
        """Like `EventualMap.watch`, but each change also has a `token`."""
        access, base = self._locate_prefix(prefix)
        needs = Dependencies(after, wait_s=self.wait_s)
        async with aclosing(self._watch(access.after(needs), base, prefix, initial=initial)) as changes:
            async for key, value in changes:
                yield SeenChange(key, value, 0, deleted=value is None, token=needs.token)

    async def _replace(
        self, key: str, edit: Callable[[M], object] | None, after: str | Iterable[str], *, durable: bool
    ) -> str:
        access, stored = self._locate(key, "write", durable=durable)
        needs = Dependencies(after, wait_s=self.wait_s)
        await self._write(access.after(needs), stored, edit, durable=durable)
        return (await self._written(EMPTY, needs)).token

    async def _written(self, entries: CrdtEntries, needs: Dependencies) -> Seen[M]:
        """Return the result of a write.

        A replay gets the same token, as it may already have been passed on.
        """

        async def result() -> CrdtEntries:
            return entries

        return await self._seen(f"the token of {self.name}", result, needs)

    async def _seen(
        self, step: str, read: Callable[[], Awaitable[CrdtEntries]], needs: Dependencies, *arguments: object
    ) -> Seen[M]:
        async def encoded() -> tuple[bytes, str]:
            return (await read()).encode(), needs.token

        if recording() is None:
            return Seen(self._kind.view(await read()), needs.token)
        entries, token = await recorded(step, encoded, tuple[bytes, str], *arguments)
        return Seen(self._kind.view(CrdtEntries.decode(entries)), token)


class LargeMap[M: Mergeable](_KeyOperations[M]):
    """An eventual map that is not replicated on the nodes, so it may be larger than any of them.

    Each operation goes to the engine in the setting `rows`, or by default to the Store. A large map cannot be
    scanned or watched, and its keys cannot expire. Raises `Unsupported` in an app with a payload codec.
    """

    def __init__(self, app: App, name: str, tp: type[M]) -> None:
        app.use(LargeMapBlock)
        super().__init__(name, tp, consistency=LARGE)
        if app._payload_hook.is_active:
            raise self._unsupported(
                "be used in an app with a payload codec: the engine has to compare the elements of its values"
            )
        declare_map(app, self, LargeMap)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingLargeMap[M]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def scan(self, *_: object, **__: object) -> NoReturn:
        """Raise `Unsupported`."""
        raise self._unsupported("be scanned")

    def watch(self, *_: object, **__: object) -> NoReturn:
        """Raise `Unsupported`."""
        raise self._unsupported("be watched")

    def _unsupported(self, what: str) -> Unsupported:
        return Unsupported(
            f"the large map {self.name!r} cannot {what}", hint="use an EventualMap or a strong map for that"
        )
