"""Finds and polls the application's Python files, for `--reload`."""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import cache_from_source
from pathlib import Path

from coterie._core.errors import InvalidConfiguration
from coterie._core.node.target import module_of

from .generator import Terminal
from .output import fail
from .program import ProgramError

_POLL_INTERVAL_S = 0.3
_FOREIGN = ("__pycache__", "node_modules", "site-packages")


def folder_of(target: str) -> str:
    """Return the folder from which the application is imported."""
    file = Path(target.partition(":")[0])
    script = Path(sys.argv[0])
    if file.is_file():
        return module_of(file)[1]
    return str(script.resolve().parent if script.name == "manage.py" else Path.cwd())


def is_source(path: Path) -> bool:
    """Return whether `path`, relative to the application's folder, is one of its own Python files."""
    return path.suffix == ".py" and not any(map(_is_foreign, path.parts))


def _is_foreign(name: str) -> bool:
    return name.startswith(".") or name in _FOREIGN


def forget_bytecode(files: list[str]) -> None:
    """Delete the cached bytecode of `files`. Python would miss a same-size edit within the same second."""
    for file in files:
        with suppress(OSError):
            Path(cache_from_source(file)).unlink()


class Sources:
    """Watches the Python files under the folder from which TARGET is imported.

    It polls the file system, because polling works everywhere.
    """

    def __init__(self, target: str) -> None:
        self.folder: str = folder_of(target)
        self.pause_s: float = _POLL_INTERVAL_S
        """How long to wait between polls, so that a large folder uses at most a tenth of a CPU core."""
        self._seen = self._scan()

    def changed(self) -> list[str]:
        """Return the files that were changed, added or removed since the last poll."""
        before = self._seen
        self._seen = self._scan()
        files = sorted({file for file, *_ in before ^ self._seen})
        forget_bytecode(files)
        return files

    def _scan(self) -> set[tuple[str, int, int]]:
        began = time.thread_time()
        found = set()
        for folder, folders, names in os.walk(self.folder):
            folders[:] = [name for name in folders if not _is_foreign(name)]
            for file in (Path(folder, name) for name in names if name.endswith(".py") and name[0] != "."):
                with suppress(OSError):  # An editor may be replacing the file.
                    status = file.stat()
                    found.add((str(file), status.st_mtime_ns, status.st_size))
        self.pause_s = max(_POLL_INTERVAL_S, 10 * (time.thread_time() - began))
        return found

    @contextmanager
    def waiting_out_errors(self, terminal: Terminal) -> Iterator[None]:
        """If the application fails to load, print the error, wait for a file to change, and re-execute."""
        try:
            yield
        except (ProgramError, InvalidConfiguration) as error:
            if not isinstance(error, ProgramError) and not hasattr(error, "__notes__"):
                raise  # The error points to no line of the application, so the command or a setting is wrong.
            fail(error, as_json=terminal.json)
            terminal.report(f"waiting for a change in {self.folder}", event="waiting")
            while not self.changed():
                time.sleep(self.pause_s)
            os.execv(sys.executable, sys.orig_argv)  # noqa: S606 - this process has imported the old files
