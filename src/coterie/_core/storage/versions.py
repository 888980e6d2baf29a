"""The keys that describe an app's stored data: its format, and whether it was copied from another engine."""

from __future__ import annotations

from ..errors import CorruptData
from ..ports.engine import format_hint
from ..ports.store import Commit, Put, Store

__all__ = ["FORMAT", "check_format", "format_key", "move_key", "stored_format", "wrong_format"]

FORMAT = 5
"""The version of the storage format. A new one needs a migration in `coterie._ops.migrations`."""
_MIGRATING = "-migrating"
"""The suffix of the marker that an interrupted migration of release 0.3 leaves behind."""


def format_key(app: str) -> str:
    """Return the key of the empty entry that marks the data of `app` as having the current format."""
    return f"{app}/format/{FORMAT}"


async def check_format(store: Store, app: str) -> None:
    """Raise `CorruptData` if the app's data has another format. If there is no data, write the marker."""
    if await store.get(format_key(app)) is not None:
        return
    found = await stored_format(store, app)
    if found is None:
        await store.commit(Commit((Put(format_key(app), b""),)))
    elif found != FORMAT:  # Another process may have just written the marker.
        raise wrong_format(app, found)


async def stored_format(store: Store, app: str) -> int | None:
    """Return the format of the app's data, or None if there is no data."""
    if not (await store.scan(f"{app}/", limit=1)).entries:
        return None
    markers = (await store.scan(f"{app}/format/", limit=1)).entries
    if not markers:
        return 1  # Coterie 0.1 wrote no marker.
    return int(markers[0].key.rpartition("/")[2].removesuffix(_MIGRATING))


def wrong_format(app: str, found: int) -> CorruptData:
    """Return the error for data whose format is not the current one."""
    return CorruptData(
        f"the data of the app {app!r} has format {found}, but this version of Coterie reads only format "
        f"{FORMAT}. Nothing was changed",
        hint=format_hint(found, current=FORMAT),
    )


def move_key(app: str) -> str:
    """Return the key of the entry that records the app's move to this engine. It is written after all data.

    The versions of entries that were copied by a move do not reflect their age.
    """
    return f"{app}/moved"
