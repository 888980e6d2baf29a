"""Keeps racing calls from having effects outside the test. It guards against accidents, not attacks.

An audit hook sees what Python code does. It does not see C libraries that open their own files or sockets.
"""

import _posixsubprocess
import _socket
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from ..descriptors import path_of
from .channel import Channel

_PROCESS_EVENTS = {"os.exec", "os.fork", "os.forkpty", "os.posix_spawn", "os.system", "subprocess.Popen"}
_SIGNAL_EVENTS = {"os.kill", "os.killpg"}
_NETWORK_EVENTS = {"socket.connect", "socket.sendmsg", "socket.sendto"}
_FILE_EVENTS: dict[str, list[tuple[int, int | None]]] = {
    "open": [(0, None)],
    "os.chmod": [(0, 2)],
    "os.chown": [(0, 3)],
    "os.link": [(1, 3)],
    "os.mkdir": [(0, 2)],
    "os.remove": [(0, 1)],
    "os.rename": [(0, 2), (1, 3)],
    "os.rmdir": [(0, 1)],
    "os.symlink": [(1, 2)],
    "os.truncate": [(0, None)],
    "os.utime": [(0, 3)],
    "sqlite3.connect": [(0, None)],
}
"""For each path that an event changes, the positions of the path and of its `dir_fd` among the arguments."""
_DRIVERS_IN_C = (
    "MySQLdb.connections.Connection",
    "psycopg.AsyncConnection.connect",
    "psycopg.Connection.connect",
    "psycopg.connect",
    "psycopg2._connect",
)
"""Where database drivers connect without an audit event. What a trial wrote through them would stay."""
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


class Sandbox:
    """Permanently bars this process from the network, subprocesses, and changing non-temporary files.

    `root` is the project's folder. The folders in `uploads` count as temporary, unless they contain it.
    """

    def __init__(self, channel: Channel, root: Path, uploads: Sequence[Path]) -> None:
        self._channel = channel
        self._root = root.resolve()
        self._temporary = {Path(each).resolve() for each in (tempfile.gettempdir(), "/tmp")}  # noqa: S108
        self._temporary.update(
            each for each in map(Path.resolve, uploads) if not self._root.is_relative_to(each)
        )
        self._tripwire = self._replace_descriptors()
        sys.dont_write_bytecode = True
        sys.addaudithook(self._audit)
        # `multiprocessing` calls this function, which raises no audit event.
        patch.object(_posixsubprocess, "fork_exec", lambda *_: self._audit("os.fork", ())).start()
        for connect in _DRIVERS_IN_C:
            if connect.partition(".")[0] in sys.modules:
                patch(connect, self._refuse_driver).start()

    def _refuse_driver(self, *_: object, **__: object) -> None:
        self._channel.refuse("it connects to a database without Django or SQLAlchemy")

    def _replace_descriptors(self) -> _socket.socket:
        """Cut off the inherited files and sockets. Return a socket that receives what is sent to them."""
        inherited = {}
        for descriptor in set(map(int, os.listdir("/dev/fd"))).difference(self._channel.descriptors):  # noqa: PTH208
            with suppress(OSError):  # The listing includes its own descriptor.
                inherited[descriptor] = os.fstat(descriptor).st_mode
        nowhere = os.open(os.devnull, os.O_RDWR)
        decoy, tripwire = _socket.socketpair()
        tripwire.shutdown(_socket.SHUT_WR)
        for descriptor, mode in inherited.items():
            if stat.S_ISSOCK(mode) and descriptor > 2:
                os.dup2(decoy.fileno(), descriptor)
            else:
                os.dup2(nowhere, descriptor)
        decoy.close()
        tripwire.setblocking(False)
        return tripwire

    def check_inherited_sockets(self) -> None:
        """Abandon the trial if it has tried to use a connection of the test."""
        with suppress(BlockingIOError):
            if self._tripwire.recv(1):
                self._channel.refuse("it uses a network connection that was already open")

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _FILE_EVENTS:
            if event != "open" or arguments[2] & _WRITE_FLAGS:
                for path in _changed_paths(event, arguments):
                    self._before_change(event, path)
        elif event in _PROCESS_EVENTS:
            self._channel.refuse("it starts a subprocess")
        elif event in _SIGNAL_EVENTS:
            self._channel.refuse("it sends a signal to a process")
        elif event in _NETWORK_EVENTS:
            self._channel.refuse(f"it connects to {arguments[1]!r}")

    def _before_change(self, event: str, path: Path) -> None:
        if event == "os.mkdir" and path.exists():
            return
        if event == "os.rename" and path.is_dir():
            self._channel.refuse(f"it renames the folder {path}")
        # Some calls change a symbolic link, and others its target.
        for each in {path.parent.resolve() / path.name, path.resolve()}:
            if not self._is_temporary(each):
                self._channel.refuse(f"it changes {each}, so let the tests use a temporary folder for that")
            self._channel.request("back up", each)

    def _is_temporary(self, path: Path) -> bool:
        """Return whether `path` is in a temporary folder, excluding a project that is checked out there."""
        for folder in (path, *path.parents):
            if folder in self._temporary:
                return True
            if folder == self._root:
                return False
        return False


def _changed_paths(event: str, arguments: tuple[Any, ...]) -> list[Path]:
    paths = []
    for path_index, folder_index in _FILE_EVENTS[event]:
        name = arguments[path_index]
        if isinstance(name, int) or name in {os.devnull, ":memory:"}:
            continue  # A descriptor was checked when it was opened.
        folder = Path.cwd()
        if folder_index is not None and arguments[folder_index] >= 0:
            folder = Path(path_of(arguments[folder_index]))
        paths.append(folder / os.fsdecode(name))
    return paths


class FileBackups:
    """In the test's process, restores the temporary files that a trial has changed, such as uploads."""

    def __init__(self) -> None:
        self._undo = ExitStack()
        self._paths: set[Path] = set()

    def add(self, path: Path) -> None:
        """Remember the present state of a path."""
        if path in self._paths:
            return
        self._paths.add(path)
        if not os.path.lexists(path):
            self._undo.callback(_remove, path)
        elif path.is_symlink() or path.is_file():
            folder = self._undo.enter_context(tempfile.TemporaryDirectory())
            self._undo.callback(_restore, Path(shutil.copy2(path, folder, follow_symlinks=False)), path)
        elif path.is_dir():
            self._undo.callback(path.mkdir, parents=True, exist_ok=True)

    def close(self) -> None:
        """Restore all paths, beginning with the latest."""
        self._undo.close()


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    elif os.path.lexists(path):
        path.unlink()


def _restore(backup: Path, path: Path) -> None:
    """Overwrite a file in place if possible, because the test may have it open."""
    if backup.is_symlink() or path.is_symlink() or path.is_dir() or not os.access(path, os.W_OK):
        _remove(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy2(backup, path, follow_symlinks=False)
