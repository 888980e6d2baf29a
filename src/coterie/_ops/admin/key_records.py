"""How API keys, sessions and login links are stored. The gateway writes them, and the doctor reads them."""

from typing import Literal

import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import Principal
from coterie._core.storage.table import Table

KeyKind = Literal["API key", "session", "login link"]

PREFIXES: dict[KeyKind, str] = {"API key": "ck", "session": "cs", "login link": "cl"}
LAST_USED_INTERVAL_S = 3600.0
"""The least time between two writes of a key's `last_used`, or of its `last_refused`."""


class ApiKey(msgspec.Struct, frozen=True):
    """The stored record of a key. Times are in seconds since 1970; `last_used` may lag by an hour."""

    id: str
    digest: bytes
    principal: Principal
    created: float
    expires: float
    last_used: float = 0.0
    renewed: float = 0.0
    last_refused: float = 0.0
    """When a caller last sent the key after its expiry. It may also lag by an hour."""

    @property
    def last_sent(self) -> float:
        """When a caller last sent the key, whether it was accepted or not. 0 if none has."""
        return max(self.last_used, self.last_refused)


def key_table(runtime: Runtime, kind: KeyKind) -> Table[ApiKey]:
    """Return the table with the app's keys of one kind, by their ids."""
    return Table(
        runtime.ports.store, f"{runtime.app.name}/credential/{PREFIXES[kind]}/", ApiKey, "an API key"
    )
