"""The engine's URL and its bounds."""

from __future__ import annotations

from pathlib import Path
from typing import Literal
from urllib.parse import unquote

import msgspec

from ...errors import InvalidConfiguration
from ...ports.engine import mask_url
from ...ports.ranges import check_fields
from ..common.urls import as_fields, options_of, split_url

__all__ = ["SqliteConfig"]


class SqliteConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Where the file is, and the bounds that the engine keeps. Validated on construction."""

    path: Path
    synchronous: Literal["full", "normal"] = "full"
    """`full` syncs each commit to the disk; `normal` loses the last ones when the power fails."""
    operation_timeout_s: float = 5.0
    """How long a process waits for another one to write before the outcome is unknown.

    The process that writes waits for its own disk for as long as it takes.
    """
    max_queue: int = 65_536
    """How many operations may wait for the writer; more are refused."""
    max_batch: int = 1024
    """How many operations one transaction of the file holds at most."""
    max_unanswered: int = 512
    """How many operations a process sends to the writer before it has their results."""
    session_s: float = 600.0
    """How long the results for a process that disconnected are kept, in case it comes back."""

    def __post_init__(self) -> None:
        check_fields(self)

    @classmethod
    def from_url(cls, url: str) -> SqliteConfig:
        """Return the configuration that `url` stands for: `sqlite:///relative.db`, `sqlite:////absolute.db`."""
        parts = split_url(url)
        path = unquote(parts.path)
        if (
            parts.scheme != "sqlite"
            or parts.netloc
            or parts.fragment
            or not path.startswith("/")
            or len(path) < 2
            or "\0" in path
        ):
            raise InvalidConfiguration(
                f"{mask_url(url)!r} names no SQLite file",
                hint="write sqlite:///relative/path.db or sqlite:////absolute/path.db",
            )
        if path == "/:memory:":
            raise InvalidConfiguration(
                f"{mask_url(url)!r} would be a database of one connection, and lost with it",
                hint="use the engine memory: for data that may be lost",
            )
        options = {name: text.lower() for name, text in options_of(parts, ["synchronous"]).items()}
        return cls(path=Path(path[1:]), **as_fields(cls, options))
