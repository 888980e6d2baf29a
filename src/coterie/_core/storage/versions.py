"""The keys that describe an app's stored data: its format, and whether it was copied from another engine."""

from __future__ import annotations

from ..errors import CorruptData
from ..ports.store import Commit, Put, Store

__all__ = ["check_format", "format_key", "move_key"]

FORMAT = 5
"""The version of the storage format. Increment it with each change that is incompatible with older data."""


def format_key(app: str) -> str:
    """Return the key of the empty entry that marks the data of `app` as having the current format."""
    return f"{app}/format/{FORMAT}"


async def check_format(store: Store, app: str) -> None:
    """Raise `CorruptData` if the app's data has another format. If there is no data, write the marker."""
    if await store.get(format_key(app)) is not None:
        return
    if not (await store.scan(f"{app}/", limit=1)).entries:
        await store.commit(Commit((Put(format_key(app), b""),)))
        return
    # Another process may have just written the marker.
    marks = (await store.scan(f"{app}/format/", limit=1)).entries
    found = marks[0].key.rpartition("/")[2] if marks else "1"  # Coterie 0.1 wrote no marker.
    if found != str(FORMAT):
        raise CorruptData(
            f"the data of the app {app!r} has format {found}, but this version of Coterie reads only format "
            f"{FORMAT}. Nothing was changed",
            hint="finish its work with the version that wrote it, and give this one an empty engine",
        )


def move_key(app: str) -> str:
    """Return the key of the entry that records the app's move to this engine. It is written after all data.

    The versions of entries that were copied by a move do not reflect their age.
    """
    return f"{app}/moved"
