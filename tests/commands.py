"""Runs the command `coterie` in the test's own process, which saves the second that a new one takes.

A test of signals, pipes or a command that keeps running still needs a process of its own.
"""

import io
import json
import sys
from contextlib import chdir, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from coterie._ops.cli import main


class Ran(NamedTuple):
    """The exit status and the output of a command."""

    returncode: int
    stdout: str
    stderr: str

    @property
    def json(self) -> Any:
        return json.loads(self.stdout)


class _Captured(io.TextIOWrapper):
    """A stream in memory that also takes bytes, as the real ones do."""

    def __init__(self) -> None:
        super().__init__(io.BytesIO(), encoding="utf-8")

    def getvalue(self) -> str:
        self.seek(0)
        return self.read()


def coterie(*words: str | Path, cwd: Path | str = ".") -> Ran:
    """Run `coterie` with these arguments in the folder `cwd`. An async test calls it on a thread."""
    stdout, stderr, returncode = _Captured(), _Captured(), 0
    loaded = set(sys.modules)
    with chdir(cwd), patch("sys.path", list(sys.path)), redirect_stdout(stdout), redirect_stderr(stderr):
        try:
            main([str(word) for word in words])
        except SystemExit as ended:
            returncode = int(ended.code or 0)
        finally:
            _unload_the_program(set(sys.modules) - loaded)
    return Ran(returncode, stdout.getvalue(), stderr.getvalue())


def _unload_the_program(modules: set[str]) -> None:
    """Forget the modules in the current folder, since the next test may have others with the same names."""
    for name in modules:
        file = getattr(sys.modules[name], "__file__", None)
        if file and Path(file).parent == Path.cwd():
            del sys.modules[name]
