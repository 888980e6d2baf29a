"""The keys that describe an app's stored data: its format, its releases, and whether it was copied here.

Each release of Coterie from 0.5 on leaves a marker, whose value is the oldest release that may run beside it.
"""

import re

from ..errors import CorruptData
from ..ports.engine import format_hint, skipped_release_hint
from ..ports.store import Commit, Entry, Put, Store
from ..version import PREVIOUS_RELEASE, __version__

FORMAT = 5
"""The version of the storage format. It stays, because the previous release must be able to run."""
_MIGRATING = "-migrating"
"""The suffix of the marker that an interrupted migration of release 0.3 leaves behind."""
_RELEASES = "release/"
"""The folder of the releases' markers. It sorts after the format's marker, which is all that 0.4 reads."""
_WITHOUT_MARKER = "0.4"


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
    # Coterie 0.1 wrote no marker.
    stored_format = int(found[0].key.removeprefix(prefix).removesuffix(_MIGRATING)) if found else 1
    if stored_format != FORMAT:
        raise _wrong_format(app, stored_format)
    _check_releases(app, [each for each in found if each.key.startswith(prefix + _RELEASES)])
    return True


async def predates_markers(store: Store, app: str) -> bool:
    """Return whether the app has data that only releases before 0.5 have used."""
    has_marker = bool((await store.scan(markers_prefix(app) + _RELEASES, limit=1)).entries)
    return not has_marker and await verify_markers(store, app)


def _check_releases(app: str, found: list[Entry]) -> None:
    oldest_allowed = {release_of(each.key.rpartition("/")[2]): each.value.decode() for each in found}
    newest = max(oldest_allowed, default=release_of(_WITHOUT_MARKER))
    used_by = f"the data of the app {app!r} was last used by Coterie {_name_of(newest)}"
    if newest < release_of(PREVIOUS_RELEASE):
        raise CorruptData(
            f"{used_by}, which is too old for Coterie {__version__}. Nothing was changed",
            hint=skipped_release_hint(),
        )
    required = oldest_allowed.get(newest, "")
    if release_of(__version__) < release_of(required):
        raise CorruptData(
            f"{used_by}, which is too new for Coterie {__version__}. Nothing was changed",
            hint=f"install Coterie {required} or {_name_of(newest)}. A rollback can go back only one release",
        )


def _wrong_format(app: str, found: int) -> CorruptData:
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
