"""The lock whose holder writes the file. The kernel releases it when the process dies."""

from __future__ import annotations

import fcntl
import os
import socket
from contextlib import suppress
from pathlib import Path

from ...errors import InvalidConfiguration
from ...ports.forks import keep_from_children, return_to_children

__all__ = ["WriterLock"]


class WriterLock:
    """The writer lock of one file, and the socket at which other processes reach its holder."""

    def __init__(self, path: Path) -> None:
        self._database = path
        self._lock = path.with_name(path.name + "-writer")
        self._socket = path.with_name(path.name + "-writer.sock")
        self._held: int | None = None
        self._bound: tuple[int, int] | None = None
        """The identity of the socket that this process has bound."""
        self._folder: int | None = None

    def acquire(self) -> bool:
        """Take the lock if it is free, and return whether this process holds it now."""
        if self._held is not None:
            return True
        try:
            descriptor = os.open(self._lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise InvalidConfiguration(
                f"{self._lock} cannot be opened: {error.strerror}", hint="may this user write in its folder?"
            ) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return False
        except OSError as error:
            os.close(descriptor)
            raise InvalidConfiguration(
                f"{self._lock} cannot be locked: {error.strerror}", hint="the file must be on a local disk"
            ) from error
        self._held = descriptor
        keep_from_children(descriptor)  # A child would hold the lock after its parent has died.
        return True

    def holder(self) -> str:
        """Return what messages call the process that holds the lock."""
        try:
            return f"process {int(self._lock.read_bytes())}"
        except (OSError, ValueError):
            return "it"

    def release(self) -> None:
        """Let another process take the lock. Idempotent."""
        if self._held is not None:
            return_to_children(self._held)
            os.close(self._held)
            self._held = None

    def note_database(self) -> bool:
        """Write the number of this process into the lock file; return whether there was one before.

        If so, there was a database beside it.
        """
        assert self._held is not None  # noqa: S101 - only the writer calls this
        noted = os.fstat(self._held).st_size > 0
        note = b"%-10d\n" % os.getpid()  # Always of one length, so that it also fits on a full disk.
        os.pwrite(self._held, note, 0)
        os.truncate(self._held, len(note))
        return noted

    def listening_socket(self) -> socket.socket:
        """Return the socket for other processes of this user, bound and not yet listening."""
        self._socket.unlink(missing_ok=True)  # The last writer has left it; it held the lock before.
        bound = socket.socket(socket.AF_UNIX)
        try:
            bound.bind(self.socket_path())
            self._socket.chmod(0o600)  # Before it listens, so that no other user can connect.
            self._give_to_owner()
            self._bound = self.socket_identity()
        except BaseException:
            bound.close()
            raise
        return bound

    def _give_to_owner(self) -> None:
        """Let the owner of the database use the files that root has made, as SQLite does with its own."""
        with suppress(OSError):
            owner = self._database.stat()
            if os.geteuid() == 0 != owner.st_uid:
                for path in (self._lock, self._socket):
                    os.lchown(path, owner.st_uid, owner.st_gid)

    def is_intact(self) -> bool:
        """Return whether other processes find the lock of this holder, and its socket.

        Otherwise somebody has removed one of the files, and another process may take the lock as well.
        """
        try:
            same = self._held is not None and os.path.samestat(os.fstat(self._held), self._lock.stat())
        except OSError:
            return False
        return same and self.socket_identity() == self._bound

    def socket_identity(self) -> tuple[int, int] | None:
        """Return what distinguishes the socket of this holder from those of others; None without a socket."""
        try:
            found = self._socket.stat()
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns

    def socket_path(self) -> str:
        """Return a path of the socket that is short enough to bind and connect to.

        The address of a Unix socket has room for 107 bytes. If the path is longer, this process reaches
        the socket by the descriptor of its folder.
        """
        path = str(self._socket.resolve())
        if len(path.encode()) < 100:
            return path
        if self._folder is None:
            self._folder = os.open(self._socket.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        return f"/proc/self/fd/{self._folder}/{self._socket.name}"

    def close(self) -> None:
        """Release the lock and whatever else is open. Idempotent."""
        self.release()
        if self._folder is not None:
            os.close(self._folder)
            self._folder = None
