"""Replacements for system information, DNS, sockets, tasks and imports. Subprocesses are refused."""

import asyncio
import builtins
import ctypes.util
import importlib.util
import os
import platform
import socket
import subprocess
from collections.abc import Callable
from types import ModuleType
from typing import Any

from ..errors import refuse
from ..loop.scope import SimulatedTask
from ..network.names import lookup_now
from ..network.sockets import SimulatedSocket
from .environment import Environment
from .patches import Patches, Replacement, outside, refused

_PROCESS = "use a fake, or a task with process=True"
_PROCESSORS = 4
"""How many processors each host has, whatever machine the simulation runs on."""


def patch(patches: Patches) -> None:
    """Make simulated code see its host's name, processors, network and tasks, and refuse subprocesses."""
    patches.simulate(asyncio, {"all_tasks": _all_tasks})
    patches.simulate_class(asyncio, "Task", _new_task, SimulatedTask)
    eagerly = asyncio.create_eager_task_factory(asyncio.Task)
    patches.replace(asyncio, "eager_task_factory", lambda _: eagerly)
    patches.simulate(importlib, {"import_module": _import_module, "reload": _reload})
    patches.simulate(os, _MACHINE)
    patches.simulate(platform, {"node": lambda here, _original: here.hostname, "processor": _on_the_machine})
    patches.simulate(platform, dict.fromkeys(("platform", "libc_ver"), _on_the_machine))
    patches.simulate(ctypes.util, {"find_library": _on_the_machine})
    patches.simulate(socket, _NETWORK)
    patches.simulate_class(socket, "socket", _new_socket, SimulatedSocket)
    processes = ("fork", "forkpty", "system", "popen", "posix_spawn", "posix_spawnp", "execv", "execve")
    patches.simulate(os, {name: refused(f"os.{name}", _PROCESS) for name in processes})
    patches.simulate(subprocess.Popen, {"__init__": refused("a subprocess", _PROCESS)})


def _on_the_machine(_here: Environment, original: Callable[..., object], *args: object) -> object:
    """Call the original function outside the simulation, since it may need a real subprocess."""
    with outside():
        return original(*args)


def _uname(here: Environment, original: Callable[[], os.uname_result]) -> os.uname_result:
    found = original()
    return type(found)((found.sysname, here.hostname, found.release, found.version, found.machine))


_MACHINE: dict[str, Replacement] = {
    "uname": _uname,
    "cpu_count": lambda here, _original: _PROCESSORS,
    "process_cpu_count": lambda here, _original: _PROCESSORS,
    "sched_getaffinity": lambda here, _original, _pid: set(range(_PROCESSORS)),
    "getloadavg": lambda here, _original: (0.0, 0.0, 0.0),
}


def _all_tasks(
    here: Environment,
    original: Callable[..., set[asyncio.Task[object]]],
    loop: asyncio.AbstractEventLoop | None = None,
) -> set[asyncio.Task[object]]:
    """Return only the calling process's tasks, so that it cannot cancel the tasks of other hosts."""
    if (loop or asyncio.get_running_loop()) is not here.loop:
        return original(loop)
    scope = here.loop.scope
    return {task for task in original(here.loop) if getattr(task, "scope", None) is scope}


def _new_task(
    here: Environment, coro: Any, *, loop: asyncio.AbstractEventLoop | None = None, **options: object
) -> asyncio.Task[object]:
    """Replace the `asyncio.Task` constructor, so that such tasks also belong to a simulated process."""
    task_loop: object = loop or asyncio.get_running_loop()
    if task_loop is not here.loop:
        return SimulatedTask(coro, here.loop.scope, loop=task_loop, **options)
    return here.loop.new_task(coro, **options)


def _import_module(
    _here: Environment, _original: object, name: str, package: str | None = None
) -> ModuleType:
    """Replace `importlib.import_module` by a call of `__import__`, which finds the host's own copy."""
    return builtins.__import__(importlib.util.resolve_name(name, package), fromlist=("__name__",))


def _reload(_here: Environment, _original: object, module: Any) -> object:
    """Reload the host's copy of a module. `importlib.reload` rejects it, as it is not in `sys.modules`."""
    module.__spec__.loader.exec_module(module)
    return module


def _getaddrinfo(  # noqa: PLR0917 - the order of its parameters
    here: Environment,
    _original: object,
    host: bytes | str | None,
    port: bytes | str | int | None,
    family: int = 0,
    type: int = 0,  # noqa: A002 - the name of the parameter that it stands for
    proto: int = 0,
    flags: int = 0,
) -> object:
    return lookup_now(here.fabric, here.stack, host, port, family=family, kind=type, flags=flags)


def _getnameinfo(
    here: Environment, _original: object, address: tuple[str, int], flags: int
) -> tuple[str, str]:
    name = address[0] if flags & socket.NI_NUMERICHOST else here.fabric.name_of(address[0])
    return name, str(address[1])


_NETWORK: dict[str, Replacement] = {
    "gethostname": lambda here, _original: here.hostname,
    "getfqdn": lambda here, _original, name="": name or here.hostname,
    "getaddrinfo": _getaddrinfo,
    "getnameinfo": _getnameinfo,
    "gethostbyname": lambda here, _original, name: here.fabric.resolve(here.stack, name)[0],
    "socketpair": refused("a socket pair", "use a server on the host itself"),
}


def _new_socket(
    here: Environment,
    family: int = -1,
    type: int = -1,  # noqa: A002 - the name of the parameter that it stands for
    proto: int = -1,
    fileno: int | None = None,
) -> SimulatedSocket:
    if fileno is not None:
        raise refuse("creating a socket from an existing file descriptor", "create a new socket")
    family = socket.AF_INET if family == -1 else family
    kind = socket.SOCK_STREAM if type == -1 else type
    return SimulatedSocket(here.descriptors, here.stack, family, kind, max(0, proto))
