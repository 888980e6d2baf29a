"""A host's disk: what was written, what of it was synced, and what a loss of power leaves.

The page cache survives a killed process, so `kill -9` loses nothing that was written. After a loss of
power, each file has its synced bytes and a part of the others, cut anywhere (a torn write). Changes to
directories are journaled: the oldest of those that were not synced may survive. A sync of any file also
syncs all earlier changes to directories, as ext4 does by default.
"""

import errno
from collections.abc import Callable, Iterable

from ..errors import os_error
from ..tape import Stream

FIRST_DIRECTORIES = frozenset({"/", "/tmp"})  # noqa: S108 - the simulated one


class File:
    """The contents of a file: `data` as programs see it, and `safe` as of the last fsync."""

    __slots__ = ("changed_s", "data", "locks", "mode", "number", "safe")

    def __init__(self, number: int = 0, mode: int = 0o644) -> None:
        self.data: bytearray = bytearray()
        self.safe: bytes = b""
        self.number: int = number
        """The file's inode number, which it keeps when it is renamed."""
        self.mode: int = mode
        self.changed_s: float = 0.0
        """The file's modification time, by the host's wall clock."""
        self.locks: dict[object, bool] = {}
        """The open files that hold an `flock` on this file, and whether each lock is exclusive."""


class Disk:
    """Files by absolute path. A directory exists if something is in it, or after `mkdir`."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self.files: dict[str, File] = {}
        self.directories: set[str] = set(FIRST_DIRECTORIES)
        self.capacity: int | None = None
        """How many bytes fit, or None for no limit; a write beyond it fails with ENOSPC."""
        self.failing = False
        """Whether every sync and write fails with EIO."""
        self._numbers: dict[str, int] = {}
        self._safe_files: dict[str, File] = {}
        self._pending: list[Callable[[dict[str, File]], None]] = []

    @property
    def used(self) -> int:
        return sum(len(file.data) for file in self.files.values())

    def _change(self, change: Callable[[dict[str, File]], None]) -> None:
        change(self.files)
        self._pending.append(change)

    def find(self, path: str) -> File:
        """Return the file at `path`; raise `FileNotFoundError`."""
        found = self.files.get(path)
        if found is None:
            raise os_error(errno.ENOENT, f"No such file or directory: {path!r}")
        return found

    def number(self, path: str) -> int:
        """Return the inode number for `path`, allocating one on first use."""
        return self._numbers.setdefault(path, len(self._numbers) + 1)

    def create(self, path: str, mode: int = 0o644) -> File:
        """Return a new, empty file at `path`."""
        file = File(self.number(f"{path}\0{len(self._numbers)}"), mode)

        def change(files: dict[str, File]) -> None:
            files[path] = file

        self._change(change)
        return file

    def write(self, file: File, offset: int, data: bytes) -> int:
        """Write `data` at `offset` and return how much was written, which is less when the disk fills up."""
        if self.failing:
            raise os_error(errno.EIO)
        grows = max(0, offset + len(data) - len(file.data))
        if self.capacity is not None and grows:
            room = self.capacity - self.used
            if room <= 0:
                raise os_error(errno.ENOSPC)
            if grows > room:
                data = data[: len(data) - (grows - room)]
        if offset > len(file.data):
            file.data += bytes(offset - len(file.data))
        file.data[offset : offset + len(data)] = data
        return len(data)

    def truncate(self, file: File, size: int) -> None:
        """Cut or extend `file` to `size` bytes."""
        if size < len(file.data):
            del file.data[size:]
        else:
            file.data += bytes(size - len(file.data))

    def sync(self, file: File | None = None) -> None:
        """Sync `file`, if there is one, and all changes to directories."""
        if self.failing:
            raise os_error(errno.EIO)
        if file is not None:
            file.safe = bytes(file.data)
        for change in self._pending:
            change(self._safe_files)
        self._pending.clear()

    def sync_all(self) -> None:
        for file in dict.fromkeys(self.files.values()):
            self.sync(file)
        self.sync()

    def rename(self, source: str, target: str) -> None:
        """Move a file, or a directory with all that is in it. It replaces what is at `target`."""

        def moved(paths: Iterable[str]) -> dict[str, str]:
            inside = f"{source}/"
            return {path: target + path[len(source) :] for path in paths if f"{path}/".startswith(inside)}

        def change(files: dict[str, File]) -> None:
            for path, there in moved(files).items():
                files[there] = files.pop(path)

        self._change(change)
        for path, there in moved(self.directories).items():
            self.directories.remove(path)
            self.directories.add(there)

    def remove(self, path: str) -> None:
        """Remove the file at `path`."""
        self.find(path)

        def change(files: dict[str, File]) -> None:
            files.pop(path, None)

        self._change(change)

    def lose_power(self) -> None:
        """Simulate a power loss: keep the synced data, and a random prefix of the unsynced changes."""
        survive = len(self._pending)
        if survive:
            survive -= self._stream.below(survive + 1)
        for change in self._pending[:survive]:
            change(self._safe_files)
        self._pending.clear()
        self.files = dict(self._safe_files)
        for file in dict.fromkeys(self.files.values()):
            file.data = bytearray(self._torn(file))
            file.safe = bytes(file.data)
        self._safe_files = dict(self.files)

    def _torn(self, file: File) -> bytes:
        """Return a file's contents after a torn write: unsynced bytes survive only up to a random offset."""
        data = bytes(file.data)
        if data == file.safe:
            return data
        same = 0
        limit = min(len(data), len(file.safe))
        while same < limit and data[same] == file.safe[same]:
            same += 1
        fresh = len(data) - same
        kept = fresh - self._stream.below(fresh + 1)
        if kept == fresh:
            return data[: same + kept]
        return data[: same + kept] + file.safe[same + kept :]
