"""The block of an app that has causal sessions."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from ...errors import Conflict
from ...ports.background import Background
from ...ports.store import ABSENT, Check, Commit, Put
from ..runtime import Block, Runtime
from coterie.replicated.merged.session import Sessions

__all__ = ["SessionBlock"]

_KEY_WAIT_S = 1.0


class SessionBlock(Block):
    """Reads the key that signs the tokens of sessions. The first node of an app makes it."""

    name = "sessions"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._background = Background(runtime.ports.entropy.random)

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
        self.runtime.bindings[Sessions].key = found[0].value

    async def close(self) -> None:
        await self._background.stop()
