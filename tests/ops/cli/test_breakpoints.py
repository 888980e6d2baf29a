"""Under `--reload`, `breakpoint()` gets the terminal, and the node still stops with its parent."""

import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest
from commands import coterie

pytestmark = pytest.mark.ci

PROGRAM = """
from coterie import App

app = App("debugged")

@app.task
def double(number: int) -> int:
    breakpoint()
    return 2 * number
"""


def test_a_breakpoint_reads_the_terminal_and_a_killed_parent_stops_the_node(tmp_path: Path) -> None:
    (tmp_path / "debugged.py").write_text(PROGRAM)
    keyboard, terminal = pty.openpty()
    words = (sys.executable, "-m", "coterie", "run", "debugged.py", "--reload", "--http", "off")
    with subprocess.Popen(words, cwd=tmp_path, stdin=terminal, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        try:
            assert "is ready" in parent.stdout.readline()
            os.write(keyboard, b"!number = 21\ncontinue\n")
            ran = coterie("runs", "start", "debugged.py", "double", '{"number": 1}', "--wait", cwd=tmp_path)
            assert ran.stdout == "42\n"
        finally:
            parent.kill()
        assert "has left" in parent.stdout.read()
    os.close(keyboard)
    os.close(terminal)
