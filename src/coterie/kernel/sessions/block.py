"""The block of an app that has causal sessions."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from ...errors import Conflict
from ...ports.background import Background
from ...ports.store import ABSENT, Check, Commit, Put
from ..block import Block
from ..runtime import Runtime
from .session import Session

__all__ = ["SessionBlock"]

_KEY_WAIT_S = 1.0


class SessionBlock(Block):
    """Starts the sessions of a node, and keeps the key that signs their tokens.

    Other blocks find it as `bindings["sessions"]`, so that apps without sessions never import it.
    """

    name = "sessions"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.key: bytes = b""
        """Empty until the Store has answered. Tokens work without it, but count as unverified."""
        self._background = Background(runtime.ports.entropy.random)
        runtime.bindings["sessions"] = self
        runtime.call.session = self.start()

    def start(self, *saved: str) -> Session:
        """Return a new session that depends on the `saved` contexts."""
        session = Session(self)
        for each in filter(None, set(saved)):
            session.load(each)
        return session

    async def open(self) -> None:
        await asyncio.wait([self._background.run("reading the session key", self._load)], timeout=_KEY_WAIT_S)

    async def _load(self) -> None:
        ports, place = self.runtime.ports, f"{self.runtime.app.name}/session-key"
        # A scan, because a node that starts without its engine answers that from its disk.
        while not (found := (await ports.store.scan(place)).entries):
            with suppress(Conflict):
                await ports.store.commit(
                    Commit((Put(place, ports.entropy.secret(32)),), (), (Check(place, ABSENT),))
                )
        self.key = found[0].value

    async def close(self) -> None:
        await self._background.stop()
