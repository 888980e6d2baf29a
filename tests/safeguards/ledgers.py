"""What keeps a ledger from losing an event, and from signing two histories."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.events import retention
from coterie.security.ledger.sealing import Sealer

from .switches import safeguard
from .wrapping import around


@safeguard("retention waits for ledgers")
def take_the_ledger_for_any_group(patch: pytest.MonkeyPatch) -> None:
    """Events expire before they are in the tree."""
    patch.setattr(retention, "LEDGER", "none")


@safeguard("witnesses are asked first")
def sign_at_once(patch: pytest.MonkeyPatch) -> None:
    """A leader signs whatever tree it finds."""

    @around(patch, Sealer, "_last_signed")
    async def _(last_signed: Any, self: Sealer, seal: Any, size: int, lease: Any) -> Any:
        await last_signed(self, seal, size, lease)
        return self._signer.sign(size, await self._storage.tree.root(size))


@safeguard("a sealer remembers")
def believe_the_engine(patch: pytest.MonkeyPatch) -> None:
    """A leader knows of no checkpoint but the stored one."""

    @around(patch, Sealer, "_last_signed")
    async def _(last_signed: Any, self: Sealer, seal: Any, size: int, lease: Any) -> Any:
        remembered, self._signed = self._signed, None
        try:
            return await last_signed(self, seal, size, lease)
        finally:
            self._signed = remembered
