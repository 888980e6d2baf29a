"""The SQLite engine's URL format and limits."""

import re
from pathlib import Path
from typing import Literal
from urllib.parse import unquote

import msgspec

from ...errors import InvalidConfiguration
from ...ports.engine import mask_url
from ...ranges import check_fields
from ...system.paths import meant_path
from ..common.urls import as_fields, options_of, split_url


class SqliteConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The path of the database file and the engine's limits. Validated on construction."""

    path: Path
    synchronous: Literal["full", "normal"] = "full"
    """`full` syncs each commit to disk. `normal` can lose the latest commits in a power failure."""
    operation_timeout_s: float = 5.0
    """How long a follower waits for the leader to answer before the outcome counts as unknown.

    The leader itself waits for the disk without a timeout.
    """
    max_queue: int = 65_536
    """The maximum number of operations waiting for the writer. Further operations are rejected."""
    max_batch: int = 1024
    """The maximum number of operations in one SQLite transaction."""
    max_unanswered: int = 512
    """The maximum number of operations that a follower has in flight to the leader."""
    session_s: float = 600.0
    """How long the results for a disconnected follower are retained, in case it reconnects."""

    def __post_init__(self) -> None:
        check_fields(self)

    @classmethod
    def from_url(cls, url: str) -> SqliteConfig:
        """Parse a URL of the form `sqlite:///relative.db` or `sqlite:////absolute.db`."""
        parts = split_url(url)
        path = unquote(parts.path)
        if parts.scheme == "sqlite" and len(path) > 1 and re.match(r"\w+:/[^/]", url):
            raise InvalidConfiguration(
                f"the path in {mask_url(url)!r} is ambiguous, because the URL has only one slash",
                hint=f"write sqlite:///{parts.path} for the absolute path, or sqlite://{parts.path} for the "
                "path below the current folder, where earlier releases have put the file",
            )
        if (
            parts.scheme != "sqlite"
            or parts.netloc
            or parts.fragment
            or not path.startswith("/")
            or len(path) < 2
            or "\0" in path
        ):
            raise InvalidConfiguration(
                f"{mask_url(url)!r} does not name a SQLite file",
                hint="write sqlite:///relative/path.db or sqlite:////absolute/path.db",
            )
        if path == "/:memory:":
            raise InvalidConfiguration(
                f"{mask_url(url)!r} is an in-memory database, which is lost when its connection closes",
                hint="use the engine memory: for data that may be lost",
            )
        options = {name: text.lower() for name, text in options_of(parts, ["synchronous"]).items()}
        return cls(path=Path(meant_path(path[1:])), **as_fields(cls, options))
