"""With this folder on PYTHONPATH, Python on Linux looks like Python on macOS.

It reports that platform, spawns processes by default, and hides /proc and the calls that only Linux has. The
kernel is still Linux, so a test that passes here may still fail on a Mac.
"""

# These modules choose their implementation when they are imported, and need the real platform for that.
import _socket
import asyncio  # noqa: F401
import contextlib
import ctypes.util  # noqa: F401
import multiprocessing
import os
import platform
import posix
import resource
import select
import selectors
import shutil
import signal
import socket
import sys
import sysconfig
import tempfile
import time
import traceback
import urllib.request  # noqa: F401
import uuid  # noqa: F401
import zoneinfo  # noqa: F401

with contextlib.suppress(ImportError):
    import psutil  # noqa: F401

ONLY_ON_LINUX = {
    (os, posix): "O_DIRECT O_NOATIME O_PATH O_TMPFILE P_PIDFD copy_file_range eventfd fdatasync getrandom "
    "getresgid getresuid getxattr listxattr memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate "
    "removexattr sched_getaffinity sched_setaffinity setns setresgid setresuid setxattr splice unshare "
    "waitid",
    (resource,): "RUSAGE_THREAD prlimit",
    (select,): "POLLRDHUP epoll",
    (signal,): "SIGPWR SIGRTMAX SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    (socket, _socket): "AF_NETLINK AF_PACKET MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK SO_DOMAIN SO_PASSCRED "
    "SO_PEERCRED SO_PROTOCOL TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    (time,): "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
PATH_ARGUMENTS = {"open": 0, "os.listdir": 0, "os.scandir": 0, "socket.bind": 1, "socket.connect": 1}
"""For each audit event that uses a path, the position of that argument."""
NEEDS_THE_REAL_KERNEL = ("/psutil/", "/testing/postgres/linux.py")
"""psutil has its own code for macOS. The other file lets root run PostgreSQL, and nobody is root on a Mac."""


def hide_folders(event: str, arguments: tuple[object, ...]) -> None:
    if event not in PATH_ARGUMENTS:
        return
    path = str(arguments[PATH_ARGUMENTS[event]])
    if path.startswith(("/proc/", "/dev/shm")):
        files = [frame.f_code.co_filename for frame, _ in traceback.walk_stack(sys._getframe())]
        if not any(part in file for part in NEEDS_THE_REAL_KERNEL for file in files):
            raise FileNotFoundError(2, "No such file or directory", path)


def remove(module: object, name: str) -> None:
    vars(module).pop(name, None)
    if name in getattr(module, "__all__", ()):
        vars(module)["__all__"].remove(name)


sysconfig.get_config_vars()
vars(sys).update(platform="darwin")
vars(platform).update(system=lambda: "Darwin", machine=lambda: "arm64")
vars(multiprocessing.context._default_context).update(_default_context=multiprocessing.get_context("spawn"))
vars(selectors).update(DefaultSelector=selectors.PollSelector)
vars(shutil).update(_copyxattr=lambda *_, **__: None)
vars(tempfile).update(_O_TMPFILE_WORKS=False)
access = os.access
vars(os).update(access=lambda path, *rest, **options: path != "/dev/shm" and access(path, *rest, **options))
for modules, names in ONLY_ON_LINUX.items():
    for each in modules:
        for absent in names.split():
            remove(each, absent)
sys.addaudithook(hide_folders)
