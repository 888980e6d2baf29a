"""Lets a node with eventual or causal maps start while its engine is unreachable.

Such a node saves the engine's guarantees on its disk. If the engine does not respond at the next start, the
node uses the saved guarantees, behaves as in any other outage, and connects when it can.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import cast

import msgspec

from coterie import NodeConfig
from coterie._core.concurrency.background import Background, wait_at_most
from coterie._core.kernel.declarations import Declarations
from coterie._core.node.extensions import OpenedEngines, OpenEngines
from coterie._core.ports.engine import Engine, mask_url
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.log import Log, LogGuarantees
from coterie._core.ports.participant import Branch, is_host
from coterie._core.ports.store import ChangeBatch, Store, StoreGuarantees, Watch
from coterie._core.system.paths import make_folder
from coterie.errors import CoterieError, DeadlineExceeded, Outcome, Unavailable

from .directories import replicas_directory
from .persistence.journal import sync_directory

_log = logging.getLogger("coterie.node")
_WAIT_S = 5.0


class _SavedGuarantees(msgspec.Struct):
    url: str
    store: StoreGuarantees
    log: LogGuarantees | None


class OfflineStart:
    """Opens a node's engines with `connect`, and retries in the background if they are unreachable."""

    def __init__(
        self,
        app: Declarations,
        config: NodeConfig,
        entropy: Entropy,
        connect: OpenEngines,
    ) -> None:
        self.opened: OpenedEngines | None = None
        self.connected: asyncio.Event = asyncio.Event()
        self.failure: CoterieError = Unavailable(f"no response within {_WAIT_S:g} s")
        self._connect = connect
        self._url = mask_url(config.store or config.engine_url(app.name))
        self._path = replicas_directory(app.name, config) / ".engine"
        self._probe = f"{app.name}/probe"
        self._engines: list[Engine] = []
        self._tried = asyncio.Event()
        self._stack = AsyncExitStack()
        self._background = Background(entropy.random, longest_pause_s=5.0)

    async def open(self, stack: AsyncExitStack) -> OpenedEngines:
        """Return the engines, or proxies that connect later if a previously used engine is unreachable."""
        stack.push_async_callback(self.close)
        saved = None
        with suppress(OSError, ValueError, msgspec.DecodeError):
            saved = msgspec.msgpack.decode(self._path.read_bytes(), type=_SavedGuarantees)
        if saved is None or saved.url != self._url:
            return await self._attempt()
        self._background.run("connecting to the engine", self._attempt)
        await wait_at_most(self._tried, _WAIT_S)
        if self.opened is not None:
            return self.opened
        if not isinstance(self.failure, (Unavailable, DeadlineExceeded)):
            raise self.failure
        _log.warning("starting without the engine: only eventual and causal maps work until it responds")
        log = None if saved.log is None else cast("Log", _LazyPort(self, "log", saved.log))
        return OpenedEngines(
            cast("Store", _LazyStore(self, "store", saved.store)), log, self._engines, self.connected
        )

    async def _attempt(self) -> OpenedEngines:
        try:
            async with AsyncExitStack() as stack:
                opened = await self._connect(stack)
                await opened.store.get(self._probe)  # Some engines connect only when they are first used.
                self._stack = stack.pop_all()
        except CoterieError as error:
            self.failure = error
            raise
        finally:
            self._tried.set()
        log_guarantees = opened.log.guarantees if opened.log else None
        self._save(_SavedGuarantees(self._url, opened.store.guarantees, log_guarantees))
        self._engines += opened.engines
        self.opened = opened
        self.connected.set()
        return opened

    def _save(self, saved: _SavedGuarantees) -> None:
        temporary = self._path.with_suffix(f".{os.getpid()}")
        try:
            make_folder(temporary.parent)
            with temporary.open("wb") as file:
                file.write(msgspec.msgpack.encode(saved))
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(self._path)
            sync_directory(temporary.parent)
        except OSError as error:
            _log.warning(
                "cannot save the settings for an offline start, so this node will need its engine to "
                "restart: %s",
                error,
            )
            with suppress(OSError):  # The file may describe another engine.
                self._path.unlink(missing_ok=True)
                temporary.unlink()

    async def close(self) -> None:
        """Stop connecting, and close the engines."""
        await self._background.stop()
        await self._stack.aclose()


class _LazyPort:
    """A proxy for a Store or a Log, whose methods raise `Unavailable` until the engine is connected."""

    def __init__(self, start: OfflineStart, port: str, guarantees: object) -> None:
        self.guarantees = guarantees
        self._start = start
        self._port = port

    def __getattr__(self, name: str) -> Callable[..., Awaitable[object]]:
        return partial(self._call, name)

    async def _call(self, name: str, /, *args: object, **options: object) -> object:
        if self._start.opened is None:
            message = f"this node has not reached its engine since it started: {self._start.failure.message}"
            raise Unavailable(message, outcome=Outcome.NOT_APPLIED)
        return await getattr(getattr(self._start.opened, self._port), name)(*args, **options)


class _LazyStore(_LazyPort):
    async def hosts(self, branch: Branch) -> bool:
        """Return whether the Store is connected and can host the transaction `branch`. See `Host`."""
        return self._start.opened is not None and await is_host(self._start.opened.store, branch)

    def watch(self, prefix: str) -> Watch:
        return _LazyWatch(self._start, prefix)


class _LazyWatch(Watch):
    """Waits until the engine is open, and then watches it."""

    def __init__(self, start: OfflineStart, prefix: str) -> None:
        self._start = start
        self._prefix = prefix
        self._inner: Watch | None = None

    async def __anext__(self) -> ChangeBatch:
        while self._start.opened is None:
            await self._start.connected.wait()
        if self._inner is None:
            self._inner = self._start.opened.store.watch(self._prefix)
        return await anext(self._inner)

    async def aclose(self) -> None:
        if self._inner is not None:
            await self._inner.aclose()
