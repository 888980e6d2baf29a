"""The `Lifeline` on SQLite: each node locks a file, and the kernel releases the lock when the node dies."""

import fcntl
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from ...concurrency.forks import keep_from_children, return_to_children
from ...errors import Unavailable


class FileLifeline:
    """A locked file in `folder` that is named after its node.

    Only a file that exists and is not locked is evidence, so deleting the files evicts no node. The file of a
    dead node stays until another node has seen it, even if that node starts days later.
    """

    poll_s = 0.2
    grace_s = 0.3
    is_certain = True

    def __init__(self, folder: Path, node_id: str) -> None:
        self._folder = folder
        self._node_id = node_id
        self._descriptor: int | None = None

    async def hold(self) -> None:
        if self._descriptor is not None:
            return
        unlisted = self._folder / f".{self._node_id}"  # No node may see the file before it is locked.
        try:
            self._folder.mkdir(0o700, exist_ok=True)
            self._descriptor = os.open(unlisted, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            keep_from_children(self._descriptor)
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            unlisted.rename(self._folder / self._node_id)
        except OSError as error:
            self.close()
            raise Unavailable(f"cannot lock a file in {self._folder}: {error}") from error

    async def keep_alive(self, lease: int) -> None:
        """Do nothing, because only the writer of the database can extend a lease."""

    async def find_broken(self, members: Collection[str]) -> Collection[str]:
        try:
            files = sorted(self._folder.iterdir())
        except OSError:
            return ()
        others = (file for file in files if file.name != self._node_id and not file.name.startswith("."))
        return [file.name for file in others if _is_unlocked(file)]

    def forget(self, node_id: str) -> None:
        with suppress(OSError):
            (self._folder / node_id).unlink()

    def close(self) -> None:
        if self._descriptor is not None:
            return_to_children(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = None


def _is_unlocked(path: Path) -> bool:
    try:
        with path.open("rb", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return False
    return True
