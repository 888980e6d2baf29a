"""The settings of the Spanner engine, parsed from its URL."""

import os
import re
from dataclasses import dataclass
from typing import Self

from coterie._core.engines.common.urls import as_fields, options_of, split_url
from coterie.engines.api import mask_url
from coterie.errors import InvalidConfiguration

from ..records import RecordConfig
from ..urls import servers_of

_DATABASE = re.compile(r"projects/[\w.:-]+/instances/[\w-]+/databases/[\w-]+", re.ASCII)
_PATH = "projects/P/instances/I/databases/D"
_ON_THE_EMULATOR = f"spanner-emulator://HOST:9010/{_PATH}"


@dataclass(frozen=True, kw_only=True)
class SpannerConfig(RecordConfig):
    """The settings in a URL such as `spanner://projects/P/instances/I/databases/D?prefix=shop`.

    The URL of an emulator begins with `spanner-emulator://HOST:PORT/projects/`.
    """

    database: str
    """The database's full name, from `projects/` on."""
    emulator: str = ""
    """`host:port` of an emulator, which gets neither TLS nor credentials. Empty for Spanner itself."""

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Return the configuration for a URL. Raises `InvalidConfiguration`."""
        parts = split_url(url)
        if "@" in parts.netloc:
            raise InvalidConfiguration(
                "a Spanner URL must not contain a login",
                hint="the engine uses Application Default Credentials",
            )
        is_emulated = parts.scheme == "spanner-emulator"
        database = parts.path[1:] if is_emulated else parts.netloc + parts.path
        if not _DATABASE.fullmatch(database) or parts.fragment or "," in parts.netloc:
            raise InvalidConfiguration(
                f"{mask_url(url)!r} must name a Spanner database",
                hint=f"write spanner://{_PATH}?prefix=shop, or {_ON_THE_EMULATOR}",
            )
        if not is_emulated and os.environ.get("SPANNER_EMULATOR_HOST"):
            # Whoever has set it believes that no program reaches the real database.
            raise InvalidConfiguration(
                "SPANNER_EMULATOR_HOST is set, but the URL does not name an emulator",
                hint=f"write {_ON_THE_EMULATOR}, or unset the variable",
            )
        emulator = servers_of(parts, 9010)[0] if is_emulated else ""
        return cls(
            database=database,
            emulator=emulator,
            server_name=f"Spanner's emulator at {emulator}" if emulator else f"Spanner's {database}",
            **as_fields(cls, options_of(parts, ("prefix", "timeout_s"))),
        )
