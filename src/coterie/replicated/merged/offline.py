"""Lets a node with eventual or causal maps start while its engine is unreachable.

Such a node keeps on its disk the little that a start needs from the engine. If the engine does not answer,
the node starts from that, as though it had been running when the outage began, and connects when it can.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, cast

import msgspec

from coterie.errors import CoterieError, DeadlineExceeded, Outcome, Unavailable
from coterie._core.kernel import Declarations, NodeConfig, follow, read_all
from coterie._core.ports import Engine, Entropy, Log, LogGuarantees, Store, StoreGuarantees, mask_url
from coterie._core.ports.background import Background, wait_at_most
from coterie._core.ports.participant import Branch, is_host
from coterie._core.ports.store import Batch, Change, Entry, Page, Watch
from .directories import replicas_directory
from .journal import sync_directory
from coterie._core.node.engines import Opened

__all__ = ["OfflineStart"]

_log = logging.getLogger("coterie.node")
_WAIT_S = 5.0


class Saved(msgspec.Struct):
    url: str
    store: StoreGuarantees
    log: LogGuarantees | None
    entries: dict[str, dict[str, Entry]]
    """By prefix. So far that is only the key of causal sessions."""


class OfflineStart:
    """Opens the engines with `connect`, which adds to the stack that it is given what must be closed."""

    def __init__(
        self,
        app: Declarations,
        config: NodeConfig,
        entropy: Entropy,
        connect: Callable[[AsyncExitStack], Awaitable[Opened]],
    ) -> None:
        self.opened: Opened | None = None
        self.connected: asyncio.Event = asyncio.Event()
        self.failure: CoterieError = Unavailable(f"no answer in {_WAIT_S:g} s")
        self.saved: Saved | None = None
        self._connect = connect
        self._url = mask_url(config.store or config.engine_url(app.name))
        self._path = replicas_directory(app.name, config) / ".engine"
        self._prefixes = [f"{app.name}/session-key"] if "sessions" in app.features else []
        self._probe = f"{app.name}/probe"
        self._engines: list[Engine] = []
        self._tried = asyncio.Event()
        self._stack = AsyncExitStack()
        self._background = Background(entropy.random, longest_pause_s=5.0)

    async def open(self) -> Opened:
        """Return the engines; or, if they do not answer but have answered before, stand-ins for them."""
        with suppress(OSError, ValueError, msgspec.DecodeError):
            self.saved = msgspec.msgpack.decode(self._path.read_bytes(), type=Saved)
        saved = self.saved
        if saved is None or saved.url != self._url or not saved.entries.keys() >= set(self._prefixes):
            return await self._attempt()
        self._background.run("connecting to the engine", self._attempt)
        await wait_at_most(self._tried, _WAIT_S)
        if self.opened is not None:
            return self.opened
        if not isinstance(self.failure, Unavailable | DeadlineExceeded):
            raise self.failure
        _log.warning("starting without the engine: only eventual and causal maps work until it answers")
        log = None if saved.log is None else cast("Log", _Late(self, "log", saved.log))
        return Opened(cast("Store", _LateStore(self, "store", saved.store)), log, self._engines)

    async def _attempt(self) -> Opened:
        try:
            async with AsyncExitStack() as stack:
                opened = await self._connect(stack)
                await opened.store.get(self._probe)  # Some engines connect only when they are first used.
                found = {prefix: await read_all(opened.store, prefix) for prefix in self._prefixes}
                self._stack = stack.pop_all()
        except CoterieError as error:
            self.failure = error
            raise
        finally:
            self._tried.set()
        entries = {prefix: {entry.key: entry for entry in each} for prefix, each in found.items()}
        saved = Saved(
            self._url, opened.store.guarantees, opened.log.guarantees if opened.log else None, entries
        )
        self._save(saved)
        for prefix in self._prefixes:
            saving = partial(follow, opened.store, prefix, partial(self._apply, saved, prefix))
            self._background.run(f"saving {prefix} for a start without the engine", saving)
        self._engines += opened.engines
        self.opened = opened
        self.connected.set()
        return opened

    def _apply(self, saved: Saved, prefix: str, batch: Batch) -> None:
        entries = {} if batch.snapshot else dict(saved.entries[prefix])
        for change in batch.changes:
            entries.pop(change.key, None)
            if change.value is not None:
                entries[change.key] = Entry(change.key, change.value, change.version)
        if entries != saved.entries[prefix]:
            saved.entries[prefix] = entries
            self._save(saved)

    def _save(self, saved: Saved) -> None:
        draft = self._path.with_suffix(f".{os.getpid()}")
        try:
            draft.parent.mkdir(0o700, parents=True, exist_ok=True)
            with draft.open("wb") as file:
                file.write(msgspec.msgpack.encode(saved))
                file.flush()
                os.fsync(file.fileno())
            draft.replace(self._path)
            sync_directory(draft.parent)
        except OSError as error:
            _log.warning("this node will need its engine to start again: %s", error)
            with suppress(OSError):  # An outdated file would bring back outdated entries.
                self._path.unlink(missing_ok=True)
                draft.unlink()

    async def close(self) -> None:
        """Stop connecting, and close the engines."""
        await self._background.stop()
        await self._stack.aclose()


class _Late:
    """A port whose methods raise `Unavailable` until the engine is open."""

    def __init__(self, start: OfflineStart, port: str, guarantees: object) -> None:
        self.guarantees = guarantees
        self._start = start
        self._port = port

    def __getattr__(self, name: str) -> Any:
        return partial(self._call, name)

    async def _call(self, name: str, /, *args: Any, **options: Any) -> Any:
        if self._start.opened is None:
            message = f"this node has not reached its engine since it started: {self._start.failure.message}"
            raise Unavailable(message, outcome=Outcome.NOT_APPLIED)
        return await getattr(getattr(self._start.opened, self._port), name)(*args, **options)


class _LateStore(_Late):
    def saved(self, prefix: str) -> list[Entry] | None:
        """Return the saved entries under `prefix`; None if it is not saved, or if the engine is open."""
        if self._start.opened is None and self._start.saved is not None:
            for above, entries in self._start.saved.entries.items():
                if prefix.startswith(above):
                    return [entry for key, entry in sorted(entries.items()) if key.startswith(prefix)]
        return None

    async def scan(self, prefix: str, **options: Any) -> Any:
        saved = self.saved(prefix)
        return (
            await self._call("scan", prefix, **options)
            if saved is None
            else Page(tuple(saved), 0, more=False)
        )

    async def hosts(self, branch: Branch) -> bool:
        """See `Host`."""
        return self._start.opened is not None and await is_host(self._start.opened.store, branch)

    def watch(self, prefix: str) -> Watch:
        return _LateWatch(self._start, prefix, self.saved(prefix))


class _LateWatch(Watch):
    """Begins with the saved entries, if there are any, and continues with a snapshot from the engine."""

    def __init__(self, start: OfflineStart, prefix: str, saved: list[Entry] | None) -> None:
        self._start = start
        self._prefix = prefix
        self._saved = saved
        self._inner: Watch | None = None

    async def __anext__(self) -> Batch:
        if self._saved is not None:
            changes, self._saved = tuple(Change(e.key, e.value, e.version) for e in self._saved), None
            return Batch(0, changes, snapshot=True)
        while self._start.opened is None:
            await self._start.connected.wait()
        self._inner = self._inner or self._start.opened.store.watch(self._prefix)
        return await anext(self._inner)

    async def aclose(self) -> None:
        if self._inner is not None:
            await self._inner.aclose()
