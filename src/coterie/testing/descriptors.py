"""Finds the path of an open file descriptor, on Linux and on macOS."""

import fcntl
import os

_MAXPATHLEN = 1024


def path_of(descriptor: int) -> str:
    """Return the path of the file or folder that a descriptor of this process refers to."""
    get_path = getattr(fcntl, "F_GETPATH", None)  # Only macOS has it, and it has no /proc.
    if get_path is None:
        return os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115
    return os.fsdecode(fcntl.fcntl(descriptor, get_path, bytes(_MAXPATHLEN)).partition(b"\0")[0])
