"""`coterie run --reload`: a parent process that restarts its node whenever the application changes.

The parent does not import the application, so an error in an edited file stops only the node.
"""

import logging
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from coterie._core.errors import InvalidConfiguration
from coterie._core.kernel.settings.config import DEFAULT_DRAIN_S, OPTIONS
from coterie._core.node.settings import resolve

from .generator import Terminal
from .output import echo, json_line
from .sources import folder_of, forget_bytecode, is_source

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

_PIPE_VARIABLE = "_COTERIE_PARENT_PIPE"
"""Tells the node the file descriptor of the pipe from its parent."""
_TICK_MS = 200
_GRACE_S = 20.0
"""How long a node may take to exit after its drain timeout, before it is killed."""


def run_reloading(
    terminal: Terminal, target: str, options: dict[str, object], *, until_eof: bool, console: bool
) -> None:
    """Run a node in a child process until a signal arrives, and replace it after each change."""
    own = {name: value for name, value in options.items() if name in OPTIONS}
    drain_s = resolve(own, os.environ, strict=False)[0].drain_s
    patience_s = (DEFAULT_DRAIN_S if drain_s is None else drain_s) + _GRACE_S
    folder = folder_of(target)
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items() if value is not None]
    switches = {"--json": terminal.json, "--console": console}
    flags += [flag for flag, is_on in switches.items() if is_on]
    command = [sys.executable, "-m", "coterie", "run", "--until-eof", *flags, "--", target]
    node: _Node | None = None
    is_stopping = is_waiting = False

    def stop(*_: object) -> None:
        nonlocal is_stopping
        if is_stopping and node is not None:
            node.process.terminate()  # The node is already draining, so this cuts the drain short.
        is_stopping = True

    def report(text: str, **facts: object) -> None:
        echo(json_line(facts) if terminal.json else text)

    for number in STOP_SIGNALS:
        signal.signal(number, stop)
    try:
        for files in _changes(folder):
            if files and node is not None:
                report(f"{files[0]} has changed: restarting", event="reloading", files=files)
                node.drain(patience_s)
            if is_stopping or (until_eof and select.select([0], [], [], 0)[0] and not os.read(0, 4096)):
                break
            if files or node is None:
                forget_bytecode(files)
                node = _Node(command, gets_stdin=not until_eof)
                is_waiting = False
            elif node.process.poll() is not None and not is_waiting:
                report(f"waiting for a change in {folder}", event="waiting")
                is_waiting = True
    finally:
        if node is not None:
            node.drain(patience_s)


def _changes(folder: str) -> Iterator[list[str]]:
    """Yield the Python files that have changed, or an empty list, several times a second."""
    try:
        import watchfiles
    except ModuleNotFoundError:
        raise InvalidConfiguration(
            "--reload needs the package watchfiles", hint="pip install 'coterie[reload]'"
        ) from None
    # watchfiles would otherwise log every write to the database file.
    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    # With a filter, watchfiles would yield nothing for as long as other files keep changing.
    for changes in watchfiles.watch(
        folder,
        watch_filter=None,
        debounce=_TICK_MS,
        rust_timeout=_TICK_MS,
        yield_on_timeout=True,
        ignore_permission_denied=True,
    ):
        yield sorted({file for _, file in changes if is_source(Path(os.path.relpath(file, folder)))})


class _Node:
    """The child process. It stops when a pipe from the parent closes, as it does if the parent is killed.

    The pipe is not the standard input, because `breakpoint()` reads that.
    """

    def __init__(self, command: list[str], *, gets_stdin: bool) -> None:
        reader, writer = os.pipe()
        self._pipe = os.fdopen(writer, "wb")
        try:
            self.process = subprocess.Popen(  # noqa: S603
                command,
                stdin=None if gets_stdin else subprocess.DEVNULL,
                pass_fds=[reader],
                env={**os.environ, _PIPE_VARIABLE: str(reader)},
                start_new_session=True,  # This keeps Ctrl-C from reaching the node.
            )
        finally:
            os.close(reader)

    def drain(self, patience_s: float) -> None:
        """Make the node drain, and kill it if it does not exit in time."""
        self._pipe.close()
        with self.process:
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(patience_s)
            self.process.kill()


def parent_pipe() -> int | None:
    """In a node under `--reload`, return the pipe from its parent, and hide it from child processes."""
    text = os.environ.pop(_PIPE_VARIABLE, None)
    if text is None:
        return None
    descriptor = int(text)
    os.set_inheritable(descriptor, False)
    return descriptor
