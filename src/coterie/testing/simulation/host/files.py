"""Files as programs on a simulated host see them: `open`, descriptors, and the calls of `os` on paths.

Writing goes to the host's `Disk`, never to the real one. A file that is not on the simulated disk is
read from the real one, so that a program finds its templates and certificates. Renaming or removing such
a file is refused, and `open` with `w` or `a` hides it behind an empty one. In a directory that the program
made, it sees only what is on the simulated disk. The project's own directories exist already, so they
cannot be made.
"""

import errno
import io
import os
import stat
import sys
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Self

from ...descriptors import path_of
from ..errors import os_error, refuse
from .disk import FIRST_DIRECTORIES, Disk, File

if TYPE_CHECKING:
    from _typeshed import FileDescriptorOrPath, ReadableBuffer, WriteableBuffer


FIRST_FD = 1 << 30
"""The lowest descriptor of simulated files. It is above real descriptors and simulated sockets."""
_WRITING = os.O_WRONLY | os.O_RDWR
_DEVICE = 0xC07E


class SimulatedFile(io.RawIOBase):
    """An open file of a simulated disk; `io`'s own buffers and text layers go on top."""

    def __init__(self, files: Files, path: str, file: File, fd: int, flags: int) -> None:
        super().__init__()
        self.files: Files = files
        self.disk: Disk = files.disk
        self.name = path
        self.mode: str = "rb"
        if flags & os.O_RDWR:
            self.mode = "rb+"
        elif flags & os.O_WRONLY:
            self.mode = "wb"
        self.file = file
        self._fd = fd
        self.flags: int = flags
        self._position = 0
        self._append = bool(flags & os.O_APPEND)
        self._readable = not flags & os.O_WRONLY
        self._writable = bool(flags & _WRITING)

    def readable(self) -> bool:
        return self._readable

    def writable(self) -> bool:
        return self._writable

    def seekable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._fd

    def isatty(self) -> bool:
        return False

    def close(self) -> None:
        if not self.closed:
            self.file.locks.pop(self, None)
            self.files.forget(self._fd)
        super().close()

    def readinto(self, buffer: WriteableBuffer) -> int:
        view = memoryview(buffer).cast("B")
        data = self.file.data[self._position : self._position + len(view)]
        view[: len(data)] = data
        self._position += len(data)
        return len(data)

    def write(self, data: ReadableBuffer) -> int:
        if self._append:
            self._position = len(self.file.data)
        written = self.disk.write(self.file, self._position, bytes(data))
        self.file.changed_s = self.files.now()
        self._position += written
        return written

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: len(self.file.data)}[whence]
        if base + offset < 0:
            raise os_error(errno.EINVAL)
        self._position = base + offset
        return self._position

    def tell(self) -> int:
        return self._position

    def truncate(self, size: int | None = None) -> int:
        size = self._position if size is None else size
        self.disk.truncate(self.file, size)
        self.file.changed_s = self.files.now()
        return size


class DirectoryEntry:
    """The simulated `os.DirEntry`."""

    def __init__(self, folder: str, where: str, name: str) -> None:
        self.name: str = name
        self.path: str = os.path.join(folder, name)  # noqa: PTH118 - it is what `os` returns
        self._where = f"{where}/{name}"

    def __repr__(self) -> str:
        return f"<DirEntry {self.name!r}>"

    def __fspath__(self) -> str:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return Path(self._where).stat(follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        return self.stat(follow_symlinks=False).st_ino

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return stat.S_ISDIR(self.stat(follow_symlinks=follow_symlinks).st_mode)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return stat.S_ISREG(self.stat(follow_symlinks=follow_symlinks).st_mode)

    def is_symlink(self) -> bool:
        return stat.S_ISLNK(self.stat(follow_symlinks=False).st_mode)

    def is_junction(self) -> bool:
        return False


class DirectoryEntries:
    """The result of `os.scandir`."""

    def __init__(self, entries: list[DirectoryEntry]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Iterator[DirectoryEntry]:
        return self

    def __next__(self) -> DirectoryEntry:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())


class Files:
    """One process's open files, and its file system calls on the simulated disk. Paths are absolute."""

    def __init__(self, disk: Disk, now: Callable[[], float]) -> None:
        self.disk = disk
        self.now: Callable[[], float] = now
        self._open: dict[int, SimulatedFile] = {}
        self._next_fd = FIRST_FD

    # Resolving paths.

    def locate(self, path: FileDescriptorOrPath, folder: int | None = None) -> str:
        """Return the absolute path of `path`, which may be a descriptor, or relative to one."""
        if isinstance(path, int):
            return self.get(path).name if path >= FIRST_FD else path_of(path)
        text = os.fsdecode(path)
        if folder is not None and folder >= 0:
            text = os.path.join(self.locate(folder), text)  # noqa: PTH118
        return os.path.abspath(text)  # noqa: PTH100 - of a str

    def has(self, path: str) -> bool:
        """Whether `path` is on the simulated disk, as a file or a directory."""
        return path in self.disk.files or self.is_directory(path)

    def hides_real(self, path: str) -> bool:
        """Whether `path` is in a directory that the program created, where real files are not visible."""
        made = self.disk.directories - FIRST_DIRECTORIES
        return bool(made) and (path in made or any(str(each) in made for each in PurePosixPath(path).parents))

    def is_directory(self, path: str) -> bool:
        """Whether the simulated disk has a directory at `path`."""
        inside = path.rstrip("/") + "/"
        return path in self.disk.directories or any(
            name.startswith(inside) for name in (*self.disk.files, *self.disk.directories)
        )

    def _missing(self, path: str) -> OSError:
        return os_error(errno.ENOENT, f"No such file or directory: {path!r}")

    # Open files.

    def get(self, fd: int) -> SimulatedFile:
        """Return the open file with the descriptor `fd`. Raises `OSError` (EBADF) if there is none."""
        found = self._open.get(fd)
        if found is None:
            raise os_error(errno.EBADF)
        return found

    def forget(self, fd: int) -> None:
        """Remove `fd` from the table of open files."""
        self._open.pop(fd, None)

    def release_locks(self) -> None:
        """Release the locks on all files, as the kernel does when a process ends."""
        for raw in self._open.values():
            raw.file.locks.pop(raw, None)

    def open_raw(self, where: str, flags: int, mode: int = 0o666) -> SimulatedFile:
        """Open a file of the simulated disk as `os.open` would."""
        file = self.disk.files.get(where)
        if file is None and self.is_directory(where):
            if flags & (_WRITING | os.O_CREAT):
                raise os_error(errno.EISDIR, f"Is a directory: {where!r}")
            # A directory is opened to be synced, which makes its entries safe, or to be listed.
            file = File()
        elif file is None:
            if not flags & os.O_CREAT:
                raise self._missing(where)
            file = self.disk.create(where, mode & ~0o022)
            file.changed_s = self.now()
        elif flags & os.O_CREAT and flags & os.O_EXCL:
            raise os_error(errno.EEXIST, f"File exists: {where!r}")
        elif flags & os.O_TRUNC:
            self.disk.truncate(file, 0)
        return self._opened(where, file, flags)

    def _opened(self, where: str, file: File, flags: int) -> SimulatedFile:
        self._next_fd += 1
        raw = self._open[self._next_fd] = SimulatedFile(self, where, file, self._next_fd, flags)
        return raw

    def duplicate(self, raw: SimulatedFile) -> int:
        """Return another descriptor of an open file. From here on each has a position of its own."""
        other = self._opened(raw.name, raw.file, raw.flags)
        other.seek(raw.tell())
        return other.fileno()

    def open(  # noqa: PLR0917 - the order of the built-in's parameters
        self,
        path: FileDescriptorOrPath,
        mode: str,
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        *_rest: object,
        **_options: object,
    ) -> io.IOBase:
        """Open a file of the simulated disk, or a descriptor, as the built-in `open` would."""
        flags = open_flags(mode)
        if isinstance(path, int):
            raw = self.get(path)
        else:
            where = self.locate(path)
            if self.is_directory(where):
                raise os_error(errno.EISDIR, f"Is a directory: {where!r}")
            raw = self.open_raw(where, flags)
        binary = "b" in mode
        if buffering == 0:
            if not binary:
                raise ValueError("can't have unbuffered text I/O")
            return raw
        size = io.DEFAULT_BUFFER_SIZE if buffering in {-1, 1} else buffering
        buffer: io.BufferedRandom | io.BufferedWriter | io.BufferedReader
        if "+" in mode:
            buffer = io.BufferedRandom(raw, size)
        elif flags & _WRITING:
            buffer = io.BufferedWriter(raw, size)
        else:
            buffer = io.BufferedReader(raw, size)
        if binary:
            return buffer
        known = "utf-8" if encoding in {None, "locale"} else encoding
        text = io.TextIOWrapper(buffer, known, errors, newline, buffering == 1)
        text.mode = mode  # type: ignore[misc]
        return text

    # Calls on paths.

    def stat(self, where: str) -> os.stat_result:
        file = self.disk.files.get(where)
        if file is not None:
            return describe(file)
        if not self.is_directory(where):
            raise self._missing(where)
        return os.stat_result((stat.S_IFDIR | 0o755, self.disk.number(where), _DEVICE, 1, 0, 0, 0, 0, 0, 0))

    def names(self, where: str) -> list[str]:
        """Return the sorted names of a directory's entries."""
        if where in self.disk.files:
            raise os_error(errno.ENOTDIR, f"Not a directory: {where!r}")
        if not self.is_directory(where):
            raise self._missing(where)
        inside = where.rstrip("/") + "/"
        found = [*self.disk.files, *self.disk.directories]
        names = {each[len(inside) :].partition("/")[0] for each in found if each.startswith(inside)}
        return sorted(names - {""})

    def mkdir(self, where: str) -> None:
        if self.has(where) or _exists_in_project(where):
            raise os_error(errno.EEXIST, f"File exists: {where!r}")
        self.disk.directories.add(where)

    def rmdir(self, where: str) -> None:
        if self.names(where):
            raise os_error(errno.ENOTEMPTY, f"Directory not empty: {where!r}")
        self.disk.directories.discard(where)

    def rename(self, source: str, target: str) -> None:
        self._refuse_real_file(source)
        if not self.has(source):
            raise self._missing(source)
        if self.is_directory(target):
            if not self.is_directory(source):
                raise os_error(errno.EISDIR, f"Is a directory: {target!r}")
            self.rmdir(target)
        elif target in self.disk.files and self.is_directory(source):
            raise os_error(errno.ENOTDIR, f"Not a directory: {target!r}")
        self.disk.rename(source, target)

    def remove(self, where: str) -> None:
        self._refuse_real_file(where)
        if self.is_directory(where):
            raise os_error(errno.EISDIR, f"Is a directory: {where!r}")
        self.disk.remove(where)

    def _refuse_real_file(self, where: str) -> None:
        if not self.has(where) and not self.hides_real(where) and os.path.lexists(where):
            raise refuse(f"changing the real file {where!r}", "write it within the simulation first")


def _exists_in_project(where: str) -> bool:
    """Return whether a path exists in the working directory, or in a directory of the import path.

    Other real directories differ between machines, and may hold the data of real runs.
    """
    path = Path(where)
    roots = (Path(root).absolute() for root in (".", *sys.path))
    return path.exists() and any(path.is_relative_to(root) for root in roots)


def describe(file: File) -> os.stat_result:
    """Return the `os.stat` result for a simulated file."""
    seconds = int(file.changed_s)
    plain = (
        stat.S_IFREG | file.mode,
        file.number,
        _DEVICE,
        1,
        0,
        0,
        len(file.data),
        seconds,
        seconds,
        seconds,
    )
    exact = dict.fromkeys(("st_atime", "st_mtime", "st_ctime"), file.changed_s)
    return os.stat_result(plain, exact | {f"{name}_ns": int(at * 1e9) for name, at in exact.items()})


def open_flags(mode: str) -> int:
    """Return the flags of `os.open` that the mode of `open` stands for."""
    kinds = {
        "r": 0,
        "w": os.O_CREAT | os.O_TRUNC,
        "a": os.O_CREAT | os.O_APPEND,
        "x": os.O_CREAT | os.O_EXCL,
    }
    kind = [each for each in mode if each in kinds]
    if len(kind) != 1 or set(mode) - set("rwaxbt+"):
        raise ValueError(f"invalid mode: {mode!r}")
    if "+" in mode:
        return kinds[kind[0]] | os.O_RDWR
    return kinds[kind[0]] | (os.O_RDONLY if kind[0] == "r" else os.O_WRONLY)
