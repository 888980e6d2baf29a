"""The seal, which keeps a process from all servers that the simulator has not started.

C libraries open real sockets, which no patch of Python sees. So a seccomp filter lets the kernel stop
`connect`, and each `send` that can name an address. It needs no privilege, cannot be removed, and
subprocesses inherit it. The kernel sends SIGSYS in place of the call; the handler notes where the program is,
and lets the call fail. This guards against accidents, not against attackers.
"""

from __future__ import annotations

import _socket
import ctypes
import errno
import fcntl
import os
import platform
import signal
import struct
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple

from ..errors import Refused, os_error, own_place

__all__ = ["bridging", "connect_own", "is_bridging", "is_sealed", "keeping_in", "note_attempt", "seal"]


class _Machine(NamedTuple):
    """The numbers of one kind of processor, from the headers of Linux."""

    architecture: int
    connect: int
    sendto: int
    sendmsg: int
    sendmmsg: int
    registers_at: int
    """Where a `ucontext_t` has its registers."""
    arguments: tuple[int, ...]
    """The registers that hold the arguments of a system call."""
    result: int


_MACHINE = {
    ("linux", "x86_64"): _Machine(0xC000003E, 42, 44, 46, 307, 40, (8, 9, 12, 2, 0, 1), 13),
    ("linux", "aarch64"): _Machine(0xC00000B7, 203, 206, 211, 269, 184, (0, 1, 2, 3, 4, 5), 0),
}.get((sys.platform, platform.machine()) if sys.maxsize > 2**32 else ("", ""))

_IO_URING_SETUP = 425
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _MODE_FILTER, _SA_SIGINFO = 22, 38, 2, 4
_LOAD, _SUBTRACT, _IF_EQUAL, _IF_AT_LEAST, _RETURN = 0x20, 0x14, 0x15, 0x35, 0x06
_ALLOW, _SIGNAL, _FAIL = 0x7FFF0000, 0x00030000, 0x00050000
_NUMBER, _ARCHITECTURE, _CALLER, _ARGUMENTS, _UPPER_HALF = 0, 4, 8, 16, 4
"""Offsets in `struct seccomp_data`, which the filter reads."""
_OWN = 0x0C07E21E
"""Marks the simulator's own `connect`, in the upper half of the descriptor, which the kernel ignores."""
_LIBC_BYTES = 4 << 20
"""No function of libc is further from another."""
_LOOKUPS = ("/nscd/", "/systemd/", "/sss/", "/uuidd/")
"""The local services that the system's libraries ask for names and ids. They do without them."""
_HINT = (
    "nothing may reach a real server: do not connect while the program is imported (create tables in "
    "@sim.simulated_database), and use a client that is written in Python, a driver that the simulator "
    "knows, or a fake"
)

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(slots=True)
class _State:
    is_sealed: bool = False
    is_bridging: bool = False
    attempt: Refused | None = None
    """The first attempt to get out that `keeping_in` has yet to raise."""


_state = _State()


def is_sealed() -> bool:
    """Return whether the kernel keeps this process from connecting to anything."""
    return _state.is_sealed


def is_bridging() -> bool:
    """Return whether a driver is connecting to the simulator's own database: see `bridging`."""
    return _state.is_bridging


def seal() -> None:
    """Seal this process for good, if the system can. It must have only one thread."""
    if _state.is_sealed:
        return
    _cut_inherited()
    if _MACHINE is None:
        return
    code = _filter(_MACHINE)
    buffer, word = ctypes.create_string_buffer(code), ctypes.c_ulong
    program = struct.pack("HP", len(code) // 8, ctypes.addressof(buffer))
    action = struct.pack("P128xiP", _address_of(_HANDLER), _SA_SIGINFO, 0)
    _state.is_sealed = not (
        _libc.sigaction(signal.SIGSYS, action, None)
        or _libc.prctl(_PR_SET_NO_NEW_PRIVS, word(1), word(0), word(0), word(0))
        or _libc.prctl(_PR_SET_SECCOMP, word(_MODE_FILTER), program)
    )


@contextmanager
def keeping_in() -> Generator[None, None, None]:
    """Raise `Refused` after the block if the program has tried to get out, whatever it made of the error."""
    try:
        yield
    finally:
        attempt, _state.attempt = _state.attempt, None
        if attempt is not None:
            raise attempt


def note_attempt(what: str, frame: FrameType | None = None) -> Refused:
    """Return the error for an attempt to get out, which `keeping_in` will raise as well."""
    error = Refused(f"{what} cannot be simulated, at {own_place(frame) or 'an unknown place'}", hint=_HINT)
    _state.attempt = _state.attempt or error
    return error


@contextmanager
def bridging() -> Generator[None, None, None]:
    """Answer a driver's `connect` within the block with EINPROGRESS. The block must not wait.

    The caller then puts a socket of its own in the place of the driver's.
    """
    before, _state.is_bridging = _state.is_bridging, True
    try:
        yield
    finally:
        _state.is_bridging = before


def connect_own(path: str) -> _socket.socket:
    """Return a real, blocking connection to the Unix socket of a server that the simulator has started."""
    connection = _socket.socket(_socket.AF_UNIX)
    if _MACHINE is None:
        connection.connect(path)
        return connection
    address, word = struct.pack("H", _socket.AF_UNIX) + os.fsencode(path), ctypes.c_long
    if _libc.syscall(
        word(_MACHINE.connect), word(_OWN << 32 | connection.fileno()), address, word(len(address))
    ):
        connection.close()
        raise os_error(ctypes.get_errno())
    return connection


def _filter(machine: _Machine) -> bytes:
    """Return the program for the kernel. A test names where to go if it holds, and if it does not."""
    libc = _address_of(_libc.connect)
    parts: dict[str, list[tuple[int, int, str, str]]] = {
        "start": [
            (_LOAD, _ARCHITECTURE, "", ""),
            (_IF_EQUAL, machine.architecture, "", "fail"),
            (_LOAD, _NUMBER, "", ""),
            (_IF_EQUAL, _IO_URING_SETUP, "fail", ""),
            (_IF_EQUAL, machine.sendmsg, "stop", ""),
            (_IF_EQUAL, machine.sendmmsg, "stop", ""),
            (_IF_EQUAL, machine.sendto, "sendto", ""),
            (_IF_EQUAL, machine.connect, "", "allow"),
            (_LOAD, _ARGUMENTS + _UPPER_HALF, "", ""),
            (_IF_EQUAL, _OWN, "allow", "stop"),
        ],
        "sendto": [(_LOAD, _ARGUMENTS + 5 * 8, "", ""), (_IF_EQUAL, 0, "allow", "stop")],
        # A subprocess has no handler, and would die of a mere lookup. Its libc is at another address.
        "stop": [
            (_LOAD, _CALLER + _UPPER_HALF, "", ""),
            (_IF_EQUAL, libc >> 32, "", "fail"),
            (_LOAD, _CALLER, "", ""),
            (_SUBTRACT, (libc - _LIBC_BYTES) % 2**32, "", ""),
            (_IF_AT_LEAST, 2 * _LIBC_BYTES, "fail", ""),
            (_RETURN, _SIGNAL, "", ""),
        ],
        "fail": [(_RETURN, _FAIL | errno.ENETUNREACH, "", "")],
        "allow": [(_RETURN, _ALLOW, "", "")],
    }
    names = [name for name, steps in parts.items() for _ in steps]
    return b"".join(
        struct.pack("HBBI", operation, *(names.index(to) - at - 1 if to else 0 for to in jumps), value)
        for at, (operation, value, *jumps) in enumerate(step for steps in parts.values() for step in steps)
    )


def _address_of(function: Any) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value or 0


def _on_signal(_signal: int, info: ctypes._Pointer[ctypes.c_int], context: int) -> None:
    """Stand in for a system call that was stopped. This runs at once, in the thread that has made it."""
    assert _MACHINE is not None  # noqa: S101 - otherwise there is no filter
    registers = (ctypes.c_long * 16).from_address(context + _MACHINE.registers_at)
    descriptor, *arguments = (registers[each] for each in _MACHINE.arguments)
    registers[_MACHINE.result] = -(errno.EINPROGRESS if _state.is_bridging else errno.ENETUNREACH)
    if _state.is_bridging:
        return
    number = info[6]  # si_syscall
    at, size = {_MACHINE.connect: arguments[:2], _MACHINE.sendto: arguments[3:]}.get(number, (0, 0))
    server = _server(ctypes.string_at(at, size % 2**32)) if at else "a real server"
    # A thread of C code has no frames. The first thread waits for it, or has at least started it.
    frame = sys._getframe().f_back or next(reversed(sys._current_frames().values()))  # noqa: SLF001
    if server is None or any(service in server for service in _LOOKUPS):
        return
    if server.endswith(":53"):
        if "gethostname" not in frame.f_code.co_names:  # A program may look up its own name.
            note_attempt("a lookup by the real name server", frame)
    elif number != _MACHINE.connect or not _is_for_datagrams(descriptor):  # That only asks for a route.
        note_attempt(f"a connection to {server}", frame)


_HANDLER = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.POINTER(ctypes.c_int), ctypes.c_void_p)(_on_signal)


def _server(address: bytes) -> str | None:
    """Return a `struct sockaddr` in words, or None if it names the kernel."""
    family, port = int.from_bytes(address[:2], sys.byteorder), int.from_bytes(address[2:4])
    if family == _socket.AF_UNIX:
        return os.fsdecode(address[2:].lstrip(b"\0").partition(b"\0")[0])
    host = {_socket.AF_INET: address[4:8], _socket.AF_INET6: address[8:24]}.get(family)
    return None if host is None else f"{_socket.inet_ntop(family, host)}:{port}"


def _is_for_datagrams(descriptor: int) -> bool:
    kind, size = ctypes.c_int(), ctypes.c_int(4)
    _libc.getsockopt(descriptor, _socket.SOL_SOCKET, _socket.SO_TYPE, ctypes.byref(kind), ctypes.byref(size))
    return kind.value == _socket.SOCK_DGRAM


def _cut_inherited() -> None:
    """Replace the connections that are open already, which the filter cannot tell from files.

    What is written to one of them from here on raises SIGIO.
    """
    for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 - they are numbers
        if descriptor > 2 and _is_connection(descriptor):
            near, far = (each.detach() for each in _socket.socketpair())
            _libc.shutdown(far, _socket.SHUT_WR)
            signal.signal(
                signal.SIGIO, lambda _, frame: note_attempt("a connection from before the universe", frame)
            )
            fcntl.fcntl(far, fcntl.F_SETOWN, os.getpid())
            fcntl.fcntl(far, fcntl.F_SETFL, os.O_ASYNC)
            os.dup2(near, descriptor)


def _is_connection(descriptor: int) -> bool:
    with suppress(OSError):
        found = _socket.socket(fileno=descriptor)
        try:
            return bool(found.getpeername())  # The ends of a pair have no names.
        finally:
            found.detach()
    return False
