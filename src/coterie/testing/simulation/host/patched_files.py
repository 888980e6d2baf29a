"""Replacements for `open` and the file functions of `os`, which use the simulated host's disk."""

import builtins
import errno
import fcntl
import glob
import io
import mmap
import os
import ssl
import stat
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..errors import os_error, refuse
from .disk import File
from .environment import Environment
from .files import FIRST_FD, DirectoryEntries, DirectoryEntry, Files, SimulatedFile, describe, open_flags
from .patches import Patches, Replacement, outside, refused

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike, FileDescriptorOrPath, ReadableBuffer, StrOrBytesPath


def patch(patches: Patches) -> None:
    """Redirect the file operations of simulated code to its host's disk."""
    patches.simulate(builtins, {"open": _open})
    patches.simulate_class(io, "FileIO", _raw_file, SimulatedFile)
    patches.simulate(os, {"open": _os_open, "rename": _rename, "replace": _rename, "sendfile": _sendfile})
    patches.simulate(os, {"sync": _sync, "copy_file_range": _copy_range})
    for kind, calls in (
        (_on_descriptor, _DESCRIPTORS),
        (_reading_path, _PATH_READS),
        (_writing_path, _PATH_WRITES),
    ):
        patches.simulate(os, {name: kind(act) for name, act in calls.items()})
    patches.simulate(fcntl, dict.fromkeys(("flock", "lockf"), _on_descriptor(_lock)))
    patches.simulate(ssl.SSLContext, {"load_cert_chain": _load_cert_chain})
    hint = "use files and directories only"
    for name in ("link", "symlink", "chdir", "mkfifo", "chroot"):
        patches.simulate(os, {name: _only_on_hosts(refused(f"os.{name}", hint))})
    patches.replace(mmap, "mmap", _memory_map)
    # These classes keep functions of `os` from the time of their import, in some versions of Python.
    for module, name in ((tempfile, "_TemporaryFileCloser"), (glob, "_StringGlobber")):
        if hasattr(module, name):
            patches.replace_within(getattr(module, name))


def _load_cert_chain(
    _here: Environment,
    original: Callable[..., None],
    context: ssl.SSLContext,
    certfile: str,
    keyfile: str | None = None,
    password: object = None,
) -> None:
    """Pass a host's certificate and key to OpenSSL, which sees only the real machine, through pipes."""
    if os.fspath(certfile).startswith("/proc/"):  # It is a real file in memory.
        original(context, certfile, keyfile, password)
        return
    contents = [Path(each).read_bytes() for each in (certfile, keyfile or certfile)]
    with outside(), ExitStack() as stack:
        paths = []
        for content in contents:
            reader, writer = os.pipe()
            stack.callback(os.close, reader)
            os.set_blocking(writer, False)  # OpenSSL refuses a file that is too large for the pipe.
            os.write(writer, content)
            os.close(writer)
            paths.append(f"/dev/fd/{reader}")
        original(context, *paths, password)


def _memory_map(original: Any) -> type:
    class MemoryMap(original):  # type: ignore[misc]
        def __new__(cls, fileno: int, *args: object, **options: object) -> Any:
            if fileno >= FIRST_FD:
                raise refuse("a memory map of a file", "read and write the file")
            return original.__new__(cls, fileno, *args, **options)

    return MemoryMap


def _open(
    here: Environment,
    original: Callable[..., object],
    file: FileDescriptorOrPath,
    mode: str = "r",
    *args: Any,
    **options: Any,
) -> object:
    files = here.files
    if files is None:
        return original(file, mode, *args, **options)
    if options.get("opener") is not None:
        file = options.pop("opener")(file, open_flags(mode))
    if isinstance(file, int):
        open_descriptor = original if file < FIRST_FD else files.open
        return open_descriptor(file, mode, *args, **options)
    if os.fsdecode(file) == "/proc/sys/kernel/random/boot_id":
        raise os_error(errno.ENOENT)  # With it, a seed would not give the same universe on another machine.
    if _is_device(file) or (set(mode) <= set("rbt") and _is_real(files, files.locate(file))):
        return original(file, mode, *args, **options)
    return files.open(file, mode, *args, **options)


def _raw_file(
    _here: Environment,
    file: FileDescriptorOrPath,
    mode: str = "r",
    closefd: bool = True,
    opener: Callable[[str, int], int] | None = None,
) -> object:
    return open(file, f"{mode.replace('b', '')}b", 0, closefd=closefd, opener=opener)


def _os_open(
    here: Environment,
    original: Callable[..., int],
    path: StrOrBytesPath,
    flags: int,
    mode: int = 0o777,
    *,
    dir_fd: int | None = None,
) -> int:
    files = here.files
    if files is None or _is_device(path):
        return original(path, flags, mode, dir_fd=dir_fd)
    where = files.locate(path, dir_fd)
    if not flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT) and _is_real(files, where):
        return original(where, flags, mode)
    return files.open_raw(where, flags, mode).fileno()


def _is_device(path: StrOrBytesPath) -> bool:
    return os.fsdecode(path).startswith(("/dev/", "/proc/", "/sys/"))


def _is_real(files: Files, where: str) -> bool:
    """Whether a read of the path `where` falls through to the real disk."""
    return not files.has(where) and not files.hides_real(where)


def _rename(
    here: Environment,
    original: Callable[..., object],
    source: StrOrBytesPath,
    target: StrOrBytesPath,
    **folders: int | None,
) -> None:
    if here.files is None:
        original(source, target, **folders)
        return
    locate = here.files.locate
    here.files.rename(locate(source, folders.get("src_dir_fd")), locate(target, folders.get("dst_dir_fd")))


def _sync(here: Environment, original: Callable[[], None]) -> None:
    if here.files is None:
        original()
    else:
        here.files.disk.sync_all()


def _sendfile(  # noqa: PLR0917 - the order of its parameters
    here: Environment, original: Callable[..., int], out: int, source: int, offset: int, count: int
) -> int:
    files = here.files
    if files is None or max(out, source) < FIRST_FD:
        return int(original(out, source, offset, count))
    if out < FIRST_FD:
        raise os_error(errno.EINVAL)  # The caller then sends by itself.
    return files.get(out).write(os.pread(source, count, offset))


def _copy_range(
    _here: Environment, original: Callable[..., int], source: int, out: int, *args: object, **options: object
) -> int:
    if max(source, out) >= FIRST_FD:
        raise os_error(errno.EXDEV)  # The caller then copies by itself.
    return int(original(source, out, *args, **options))


def _only_on_hosts(replacement: Replacement) -> Replacement:
    """Apply `replacement` only on hosts. The test's own code uses the real disk."""

    def checked(
        here: Environment, original: Callable[..., object], *args: object, **options: object
    ) -> object:
        if here.files is None:
            return original(*args, **options)
        return replacement(here, original)

    return checked


def _on_descriptor(act: Callable[..., object]) -> Replacement:
    """Return a replacement that calls `act` for simulated descriptors, and the original for real ones."""

    def replacement(
        here: Environment, original: Callable[..., object], fd: FileDescriptorLike, *args: object
    ) -> object:
        number = fd if isinstance(fd, int) else fd.fileno()
        if here.files is None or number < FIRST_FD:
            return original(fd, *args)
        return act(here.files.get(number), *args)

    return replacement


def _reading_path(act: Callable[..., object]) -> Replacement:
    """Return a replacement for a read-only call on a path, which falls back to the real disk."""

    def replacement(
        here: Environment,
        original: Callable[..., object],
        path: FileDescriptorOrPath = ".",
        *args: object,
        dir_fd: int | None = None,
        **options: object,
    ) -> object:
        files = here.files
        if files is None or (isinstance(path, int) and path < FIRST_FD):
            if dir_fd is not None:
                options["dir_fd"] = dir_fd
            return original(path, *args, **options)
        where = files.locate(path, dir_fd)
        if not _is_real(files, where):
            return act(files, where, path, *args)
        found = original(path if dir_fd is None else where, *args, **options)
        if isinstance(found, os.stat_result) and stat.S_ISSOCK(found.st_mode):
            # A real program listens there.
            raise os_error(errno.ENOENT, f"No such file or directory: {path!r}")
        return found

    return replacement


def _writing_path(act: Callable[..., object]) -> Replacement:
    """Return a replacement for a call that modifies a path. On a host it never changes the real disk."""

    def replacement(
        here: Environment,
        original: Callable[..., object],
        path: FileDescriptorOrPath,
        *args: object,
        dir_fd: int | None = None,
        **options: object,
    ) -> object:
        files = here.files
        if files is None:
            if dir_fd is not None:
                options["dir_fd"] = dir_fd
            return original(path, *args, **options)
        return act(files, files.locate(path, dir_fd), *args, **options)

    return replacement


def _read(raw: SimulatedFile, size: int) -> bytes:
    buffer = bytearray(size)
    return bytes(buffer[: raw.readinto(buffer)])


def _write_at(raw: SimulatedFile, data: ReadableBuffer, offset: int) -> int:
    before = raw.tell()
    raw.seek(offset)
    written = raw.write(data)
    raw.seek(before)
    return written


def _lock(raw: SimulatedFile, operation: int, *_range: int) -> None:
    """Simulate `flock` and `lockf`. Byte ranges are ignored, so both lock the whole file."""
    locks = raw.file.locks
    exclusive = bool(operation & fcntl.LOCK_EX)
    if operation & fcntl.LOCK_UN:
        locks.pop(raw, None)
        return
    if any(exclusive or other for owner, other in locks.items() if owner is not raw):
        if operation & fcntl.LOCK_NB:
            raise os_error(errno.EAGAIN)
        raise refuse("waiting for the lock of a file", "use LOCK_NB, and try again later")
    locks[raw] = exclusive


def _list(files: Files, where: str, path: FileDescriptorOrPath) -> list[Any]:
    names = files.names(where)
    if where not in files.disk.directories and not files.hides_real(where):
        with suppress(OSError):
            names = sorted({*names, *_call_original(os.listdir, where)})
    if isinstance(path, bytes):
        return [os.fsencode(name) for name in names]
    return names


def _call_original(replaced: Any, *args: object) -> Any:
    """Call the function that was replaced."""
    return replaced.__wrapped__(*args)


def _scan(files: Files, where: str, path: FileDescriptorOrPath) -> DirectoryEntries:
    folder = "" if isinstance(path, int) else os.fsdecode(path)
    return DirectoryEntries([DirectoryEntry(folder, where, name) for name in _list(files, where, "")])


def _access(files: Files, where: str, _path: object, _mode: int) -> bool:
    return files.has(where)


def _not_a_link(files: Files, where: str, _path: object) -> str:
    files.stat(where)
    raise os_error(errno.EINVAL, f"Invalid argument: {where!r}")


def _space(files: Files, _where: str, _path: object) -> os.statvfs_result:
    disk = files.disk
    block = 4096
    total = (1 << 40 if disk.capacity is None else disk.capacity) // block
    free = max(0, total - disk.used // block)
    return os.statvfs_result((block, block, total, free, free, 1 << 20, 1 << 20, 1 << 20, 0, 255))


def _changeable(files: Files, where: str) -> File | None:
    """Return the simulated file at `where`, or None for a directory or a real file."""
    if not files.has(where):
        os.stat(where)  # noqa: PTH116 - it raises if there is nothing
    return files.disk.files.get(where)


def _touch(
    files: Files,
    where: str,
    times: tuple[float, float] | None = None,
    *,
    ns: tuple[int, int] | None = None,
    **_options: object,
) -> None:
    file = _changeable(files, where)
    if file is None:
        return
    if ns:
        file.changed_s = ns[1] / 1e9
    elif times:
        file.changed_s = times[1]
    else:
        file.changed_s = files.now()


def _chmod(files: Files, where: str, mode: int, **_options: object) -> None:
    file = _changeable(files, where)
    if file is not None:
        file.mode = stat.S_IMODE(mode)


def _ignore(*_args: object, **_options: object) -> None:
    """Do nothing, because the simulated disk stores no owners or extended attributes."""


_DESCRIPTORS: dict[str, Callable[..., object]] = {
    "fsync": lambda raw: raw.disk.sync(raw.file),
    "fdatasync": lambda raw: raw.disk.sync(raw.file),
    "close": SimulatedFile.close,
    "read": _read,
    "readinto": SimulatedFile.readinto,
    "write": SimulatedFile.write,
    "pread": lambda raw, size, offset: bytes(raw.file.data[offset : offset + size]),
    "pwrite": _write_at,
    "lseek": SimulatedFile.seek,
    "ftruncate": SimulatedFile.truncate,
    "fstat": lambda raw: describe(raw.file) if raw.file.number else raw.files.stat(raw.name),
    "dup": lambda raw: raw.files.duplicate(raw),
    "isatty": lambda raw: False,
    "fchmod": lambda raw, mode: _chmod(raw.files, raw.name, mode),
    "fchown": _ignore,
}
_PATH_READS: dict[str, Callable[..., object]] = {
    "stat": lambda files, where, _path: files.stat(where),
    "lstat": lambda files, where, _path: files.stat(where),
    "listdir": _list,
    "scandir": _scan,
    "access": _access,
    "readlink": _not_a_link,
    "statvfs": _space,
    "listxattr": lambda *_: [],
}
_PATH_WRITES: dict[str, Callable[..., object]] = {
    "remove": Files.remove,
    "unlink": Files.remove,
    "mkdir": lambda files, where, *mode: files.mkdir(where),
    "rmdir": Files.rmdir,
    "truncate": lambda files, where, size: files.disk.truncate(files.disk.find(where), size),
    "chmod": _chmod,
    "utime": _touch,
    "chown": _ignore,
    "setxattr": _ignore,
}
