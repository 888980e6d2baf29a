"""`/ledgers/NAME/`: the checkpoint and the tiles of a ledger. Source: c2sp.org/tlog-tiles."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import CURRENT, Call
from coterie._ops.http.app import Gateway
from coterie._ops.http.exchange import Exchange
from coterie.errors import InvalidConfiguration, NotFound

from .ledger import BaseLedger, Ledgers
from .merkle import WIDTH

__all__ = ["LEDGERS", "LedgerPages"]

LEDGERS = "/ledgers/"
_TILE = re.compile(r"tile/(entries|[0-7])/((?!x000)(?:x[0-9]{3}/){0,5}[0-9]{3})(?:\.p/([1-9][0-9]{0,2}))?")
"""Each tile has one spelling, so that a cache holds it once."""
_TEXT = [(b"content-type", b"text/plain; charset=utf-8"), (b"cache-control", b"no-store")]
_BYTES = [(b"content-type", b"application/octet-stream"), (b"cache-control", b"private, max-age=3600")]


class LedgerPages:
    """Serves the ledgers that `[ledger] ledgers` names. They reveal only how many entries there are."""

    def __init__(self, runtime: Runtime, gateway: Gateway, names: Sequence[str]) -> None:
        declared = runtime.app.state(Ledgers)
        if unknown := set(names) - declared.keys():
            raise InvalidConfiguration(
                f"[ledger] ledgers: the app has no ledger {min(unknown)!r}",
                hint=f"it has: {', '.join(declared) or 'none'}",
            )
        self._ledgers: dict[str, BaseLedger[Any]] = {name: declared[name] for name in names}
        self._runtime = runtime
        self._access = gateway.access

    async def answer(self, exchange: Exchange) -> None:
        name, _, path = exchange.path.removeprefix(LEDGERS).partition("/")
        self._access.authorize(exchange, "view", f"ledger {name[:100]}")
        if (ledger := self._ledgers.get(name)) is None:
            raise NotFound(
                "there is no ledger at this path", hint="name it in coterie.toml: [ledger] ledgers"
            )
        if not await exchange.is_read():
            return
        CURRENT.set(Call(self._runtime.name, self._runtime.bindings))
        if path == "checkpoint" and (checkpoint := await ledger.checkpoint()) is not None:
            await exchange.respond(200, _TEXT, checkpoint.text.encode())
        elif (tile := await _tile(ledger, path)) is not None:
            await exchange.respond(200, _BYTES, tile)
        else:
            raise NotFound(
                "the latest checkpoint has no such tile", hint=f"begin at {LEDGERS}{name}/checkpoint"
            )


async def _tile(ledger: BaseLedger[Any], path: str) -> bytes | None:
    if not (found := _TILE.fullmatch(path)) or int(found[3] or 0) >= WIDTH:
        return None
    level, number = None if found[1] == "entries" else int(found[1]), int(re.sub("[x/]", "", found[2]))
    return await ledger.tile(level, number, int(found[3] or WIDTH))
