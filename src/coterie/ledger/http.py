"""`/ledgers/NAME/`: the checkpoint and the tiles of a ledger. Source: c2sp.org/tlog-tiles."""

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

LEDGERS = "/ledgers/"
_TILE = re.compile(r"tile/(entries|[0-7])/((?!x000)(?:x[0-9]{3}/){0,5}[0-9]{3})(?:\.p/([1-9][0-9]{0,2}))?")
"""Matches the URL path of a tile. Only the canonical spelling matches, so a cache holds each tile once."""
_TEXT = [(b"content-type", b"text/plain; charset=utf-8"), (b"cache-control", b"no-store")]
_BYTES = [(b"content-type", b"application/octet-stream"), (b"cache-control", b"private, max-age=3600")]


class LedgerPages:
    """Serves the checkpoints and tiles of the configured ledgers, which reveal only the number of entries."""

    def __init__(self, runtime: Runtime, gateway: Gateway, names: Sequence[str]) -> None:
        declared = runtime.app.state(Ledgers)
        unknown = set(names) - declared.keys()
        if unknown:
            raise InvalidConfiguration(
                f"[ledger] ledgers: the app has no ledger {min(unknown)!r}",
                hint=f"declared ledgers: {', '.join(declared) or 'none'}",
            )
        self._ledgers: dict[str, BaseLedger[Any]] = {name: declared[name] for name in names}
        self._runtime = runtime
        self._access = gateway.access

    async def answer(self, exchange: Exchange) -> None:
        name, _, path = exchange.path.removeprefix(LEDGERS).partition("/")
        self._access.authorize(exchange, "view", f"ledger {name[:100]}")
        ledger = self._ledgers.get(name)
        if ledger is None:
            raise NotFound(
                "there is no ledger at this path", hint="name it in coterie.toml: [ledger] ledgers"
            )
        if not await exchange.is_read():
            return
        CURRENT.set(Call(self._runtime.name, self._runtime.bindings))
        if path == "checkpoint":
            checkpoint = await ledger.checkpoint()
            if checkpoint is not None:
                await exchange.respond(200, _TEXT, checkpoint.text.encode())
                return
        tile = await _tile(ledger, path)
        if tile is None:
            raise NotFound(
                "the latest checkpoint has no such tile", hint=f"begin at {LEDGERS}{name}/checkpoint"
            )
        await exchange.respond(200, _BYTES, tile)


async def _tile(ledger: BaseLedger[Any], path: str) -> bytes | None:
    found = _TILE.fullmatch(path)
    if not found or int(found[3] or 0) >= WIDTH:
        return None
    level = None if found[1] == "entries" else int(found[1])
    number = int(re.sub("[x/]", "", found[2]))
    return await ledger._tile(level, number, int(found[3] or WIDTH))
