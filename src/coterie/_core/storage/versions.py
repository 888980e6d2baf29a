"""The keys that describe an app's stored data: its format, its releases, and whether it was copied here.

A release leaves a marker, whose value is the oldest release that may run beside it. Older data has none.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache

from ..errors import CorruptData, InvalidConfiguration, PermissionDenied
from ..ports.engine import format_hint
from ..ports.store import Commit, Entry, Put, Store
from ..version import PREVIOUS_RELEASE, __version__

FORMAT = 5
"""The version of the storage format. It stays, because the previous release must be able to run."""
_MIGRATING = "-migrating"
"""The suffix of the marker that an interrupted migration to this format leaves behind."""
_RELEASES = "release/"
"""The folder of the releases' markers. It sorts after the format's marker."""


@lru_cache(maxsize=64)
def release_of(version: str) -> tuple[int, ...]:
    """Return the major and the minor number of a version of Coterie."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def _name_of(release: tuple[int, ...]) -> str:
    return ".".join(map(str, release))


def markers_prefix(app: str) -> str:
    """Return the prefix of the entries that say which format the data of `app` has, and who wrote it."""
    return f"{app}/format/"


def markers(app: str) -> tuple[Put, ...]:
    """Return the entries that mark the data of `app` as written by this release."""
    prefix = markers_prefix(app)
    release = _name_of(release_of(__version__))
    return Put(f"{prefix}{FORMAT}", b""), Put(prefix + _RELEASES + release, PREVIOUS_RELEASE.encode())


async def check_format(store: Store, app: str) -> None:
    """Like `verify_markers`, but write the markers if there is no data."""
    if not await verify_markers(store, app):
        await store.commit(Commit(markers(app)))


async def verify_markers(store: Store, app: str) -> bool:
    """Return whether the app has any data. Raises `CorruptData` if this release must not use that data."""
    prefix = markers_prefix(app)
    found = (await store.scan(prefix)).entries
    if not found:
        if not (await store.scan(f"{app}/", limit=1)).entries:
            return False
        found = (await store.scan(prefix)).entries  # Another process may have just written them.
    check_markers(app, found)
    return True


def check_markers(app: str, found: Sequence[Entry]) -> None:
    """Raise `CorruptData` if this release must not use the data that has these markers."""
    prefix = markers_prefix(app)
    # The first format had no marker.
    stored_format = int(found[0].key.removeprefix(prefix).removesuffix(_MIGRATING)) if found else 1
    if stored_format != FORMAT:
        raise _wrong_format(app, stored_format)
    releases = (each for each in found if each.key.startswith(prefix + _RELEASES))
    oldest_allowed = {each.key.rpartition("/")[2]: each.value.decode() for each in releases}
    if oldest_allowed:
        newest = max(oldest_allowed, key=release_of)
        _check_release(app, newest, oldest_allowed[newest])


def _check_release(app: str, release: str, oldest_allowed: str) -> None:
    if release_of(__version__) < release_of(oldest_allowed):
        raise CorruptData(
            f"the data of the app {app!r} was last used by Coterie {release}, which is too new for Coterie "
            f"{__version__}. Nothing was changed",
            hint=f"install Coterie {oldest_allowed} or {release}. A rollback can go back only one release",
        )


def _wrong_format(app: str, found: int) -> CorruptData:
    return CorruptData(
        f"the data of the app {app!r} has format {found}, but this version of Coterie reads only format "
        f"{FORMAT}. Nothing was changed",
        hint=format_hint(found, current=FORMAT, of_0_2=4),
    )


def move_key(app: str) -> str:
    """Return the key of the entry that records the app's move to this engine. It is written after all data.

    The versions of entries that were copied by a move do not reflect their age.
    """
    return f"{app}/moved"


async def require_codec(store: Store, app: str, *, has_codec: bool) -> None:
    """Record that an app encodes its payloads. Refuse a process that would then write them in plain text."""
    key = f"{markers_prefix(app)}payload-codec"
    is_recorded = await store.get(key) is not None
    if is_recorded and not has_codec:
        raise InvalidConfiguration(
            f"the data of the app {app!r} is encoded by a payload codec, but this program has none, and "
            "would write plain text. Nothing was changed",
            hint="pass App(..., payload_codec=...). To stop encrypting, keep a codec that still decodes",
        )
    if has_codec and not is_recorded:
        with suppress(PermissionDenied):  # A role that only reads leaves the record to the nodes.
            await store.commit(Commit((Put(key, b""),)))
