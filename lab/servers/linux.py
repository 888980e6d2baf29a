"""Linux system calls: network namespaces, and adopting orphaned processes."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from coterie.testing.postgres.linux import call_libc

_PR_SET_CHILD_SUBREAPER = 36


def reap_orphans() -> None:
    """Become the parent of each descendant whose parent ends, so that it can be ended, too."""
    if sys.platform == "linux":
        call_libc("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def enter(namespace: int) -> None:
    """Move this thread into the network `namespace`, a file descriptor."""
    os.setns(namespace, os.CLONE_NEWNET)


def new_network() -> int:
    """Return a descriptor of a new network namespace. The kernel removes it after its last use."""
    with _restored():
        os.unshare(os.CLONE_NEWNET)
        return os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


@contextmanager
def entered(namespace: int | None) -> Iterator[None]:
    """Run the body in `namespace`. Sockets stay in the namespace in which they were made."""
    if namespace is None:
        yield
        return
    with _restored():
        enter(namespace)
        yield


@contextmanager
def _restored() -> Iterator[None]:
    home = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield
    finally:
        enter(home)
        os.close(home)
