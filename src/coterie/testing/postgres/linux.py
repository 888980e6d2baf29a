"""System calls for child processes that Python has no functions for."""

import ctypes
import os
import signal
import sys
from pathlib import Path

__all__ = ["call_libc", "die_with_parent", "drop_root"]

_PR_SET_PDEATHSIG = 1
_UNPRIVILEGED_ID = 1000

_libc = ctypes.CDLL(None, use_errno=True)


def call_libc(name: str, *arguments: int) -> None:
    """Call a function of the C library, and raise `OSError` if it fails."""
    if getattr(_libc, name)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")


def die_with_parent(parent: int) -> None:
    """Have the kernel kill this process when the thread that started it ends."""
    if sys.platform == "linux":
        call_libc("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # the parent ended before the call above
        os._exit(127)


def drop_root() -> None:
    """Become an ordinary user, for programs that refuse to run as root, but keep access to root's files.

    A user namespace does this without changing the owner of any file. A new namespace for System V's shared
    memory makes sure that none is left after a crash.
    """
    user = os.geteuid()
    group = os.getegid()
    os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWIPC)
    Path("/proc/self/setgroups").write_text("deny")
    Path("/proc/self/uid_map").write_text(f"{_UNPRIVILEGED_ID} {user} 1")
    Path("/proc/self/gid_map").write_text(f"{_UNPRIVILEGED_ID} {group} 1")
