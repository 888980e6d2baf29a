"""A network sandbox (the "seal"), which keeps the process from servers that the simulator did not start.

C libraries open real sockets, which no patch of Python sees. So a seccomp filter lets the kernel stop
`connect`, and each `send` that can name an address. It needs no privilege, cannot be removed, and
subprocesses inherit it. The kernel sends SIGSYS in place of the call; the handler notes where the program is,
and lets the call fail. This guards against accidents, not against attackers.
"""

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


class _Machine(NamedTuple):
    """The Linux system call numbers and register layout of one CPU architecture."""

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
_PR_SET_SECCOMP = 22
_PR_SET_NO_NEW_PRIVS = 38
_MODE_FILTER = 2
_SA_SIGINFO = 4
_LOAD = 0x20
_SUBTRACT = 0x14
_IF_EQUAL = 0x15
_IF_AT_LEAST = 0x35
_RETURN = 0x06
_ALLOW = 0x7FFF0000
_SIGNAL = 0x00030000
_FAIL = 0x00050000
_NUMBER = 0
_ARCHITECTURE = 4
_CALLER = 8
_ARGUMENTS = 16
_UPPER_HALF = 4
"""Offsets in `struct seccomp_data`, which the filter reads."""
_OWN = 0x0C07E21E
"""Marks the simulator's own `connect`, in the upper half of the descriptor, which the kernel ignores."""
_LIBC_BYTES = 4 << 20
"""An upper bound on the distance in memory between any two functions of libc."""
_LOOKUPS = ("/nscd/", "/systemd/", "/sss/", "/uuidd/")
"""The socket paths of optional system daemons for names and ids. Connections to them fail silently."""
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
    """The error for the first blocked connection attempt, until `checking_sandbox` raises it."""


_state = _State()


def is_sealed() -> bool:
    """Return whether the kernel keeps this process from connecting to anything."""
    return _state.is_sealed


def is_bridging() -> bool:
    """Return whether a driver is connecting to the simulator's own database: see `bridging`."""
    return _state.is_bridging


def seal() -> None:
    """Block this process's outgoing connections permanently, if the OS allows. Requires a single thread."""
    if _state.is_sealed:
        return
    _cut_inherited()
    if _MACHINE is None:
        return
    code = _filter(_MACHINE)
    buffer = ctypes.create_string_buffer(code)
    word = ctypes.c_ulong
    program = struct.pack("HP", len(code) // 8, ctypes.addressof(buffer))
    action = struct.pack("P128xiP", _address_of(_HANDLER), _SA_SIGINFO, 0)
    if _libc.sigaction(signal.SIGSYS, action, None) != 0:
        return
    if _libc.prctl(_PR_SET_NO_NEW_PRIVS, word(1), word(0), word(0), word(0)) != 0:
        return
    _state.is_sealed = _libc.prctl(_PR_SET_SECCOMP, word(_MODE_FILTER), program) == 0


@contextmanager
def checking_sandbox() -> Generator[None]:
    """Raise `Refused` after the block if the program tried a real connection, even if it caught the error."""
    try:
        yield
    finally:
        attempt = _state.attempt
        _state.attempt = None
        if attempt is not None:
            raise attempt


def note_attempt(what: str, frame: FrameType | None = None) -> Refused:
    """Record an attempt to reach a real server, and return its error. `checking_sandbox` raises it too."""
    error = Refused(f"{what} cannot be simulated, at {own_place(frame) or 'an unknown place'}", hint=_HINT)
    _state.attempt = _state.attempt or error
    return error


@contextmanager
def bridging() -> Generator[None]:
    """Answer a driver's `connect` within the block with EINPROGRESS. The block must not wait.

    The caller then puts a socket of its own in the place of the driver's.
    """
    before = _state.is_bridging
    _state.is_bridging = True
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
    address = struct.pack("H", _socket.AF_UNIX) + os.fsencode(path)
    word = ctypes.c_long
    if _libc.syscall(
        word(_MACHINE.connect), word(_OWN << 32 | connection.fileno()), address, word(len(address))
    ):
        connection.close()
        raise os_error(ctypes.get_errno())
    return connection


def _filter(machine: _Machine) -> bytes:
    """Assemble the seccomp BPF program.

    Each instruction is (operation, value, label if true, label if false). An empty label means the next one.
    """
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
    instructions: list[tuple[int, int, str, str]] = []
    starts: dict[str, int] = {}
    for label, part in parts.items():
        starts[label] = len(instructions)
        instructions.extend(part)
    code = b""
    for index, (operation, value, *targets) in enumerate(instructions):
        offsets = [starts[target] - index - 1 if target else 0 for target in targets]
        code += struct.pack("HBBI", operation, *offsets, value)
    return code


def _address_of(function: Any) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value or 0


def _on_signal(_signal: int, info: ctypes._Pointer[ctypes.c_int], context: int) -> None:
    """Handle SIGSYS: fail the blocked system call, and record the attempt. Runs in the calling thread."""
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
    frame = sys._getframe().f_back or next(reversed(sys._current_frames().values()))
    if server is None or any(service in server for service in _LOOKUPS):
        return
    if server.endswith(":53"):
        if "gethostname" not in frame.f_code.co_names:  # A program may look up its own name.
            note_attempt("a lookup by the real name server", frame)
    elif number != _MACHINE.connect or not _is_for_datagrams(descriptor):  # That only asks for a route.
        note_attempt(f"a connection to {server}", frame)


_HANDLER = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.POINTER(ctypes.c_int), ctypes.c_void_p)(_on_signal)


def _server(address: bytes) -> str | None:
    """Format a `struct sockaddr` as a path or `host:port`. Return None for other families, like netlink."""
    family = int.from_bytes(address[:2], sys.byteorder)
    port = int.from_bytes(address[2:4])
    if family == _socket.AF_UNIX:
        return os.fsdecode(address[2:].lstrip(b"\0").partition(b"\0")[0])
    host = {_socket.AF_INET: address[4:8], _socket.AF_INET6: address[8:24]}.get(family)
    if host is None:
        return None
    return f"{_socket.inet_ntop(family, host)}:{port}"


def _is_for_datagrams(descriptor: int) -> bool:
    kind = ctypes.c_int()
    size = ctypes.c_int(4)
    _libc.getsockopt(descriptor, _socket.SOL_SOCKET, _socket.SO_TYPE, ctypes.byref(kind), ctypes.byref(size))
    return kind.value == _socket.SOCK_DGRAM


def _cut_inherited() -> None:
    """Disconnect the sockets that are already open, since seccomp cannot tell their writes from file writes.

    A later write to one of them raises SIGIO, and is recorded as an attempt to reach a real server.
    """
    for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 - they are numbers
        if descriptor > 2 and _is_connection(descriptor):
            near, far = (each.detach() for each in _socket.socketpair())
            _libc.shutdown(far, _socket.SHUT_WR)
            signal.signal(
                signal.SIGIO,
                lambda _, frame: note_attempt("a connection that was opened before the simulation", frame),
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
