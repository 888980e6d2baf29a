"""`coterie lab cap`: from a wheel, on a terminal, interrupted, and with programs that break its promises."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import sys
import termios
from pathlib import Path
from zipfile import ZipFile

import pytest
from hatchling.builders.wheel import WheelBuilder

pytestmark = pytest.mark.exhaustive

DEMO = [sys.executable, "-m", "coterie", "lab", "cap"]


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    [built] = WheelBuilder(str(Path(__file__).parents[3])).build(directory=str(folder), versions=["standard"])
    with ZipFile(built) as wheel:
        wheel.extractall(folder)
    return folder


def play(installed: Path, folder: Path) -> tuple[int, list[dict]]:
    env = {"PYTHONPATH": str(installed), "PATH": "", "TMPDIR": str(folder)}
    done = subprocess.run([*DEMO, "--json"], env=env, cwd=folder, capture_output=True, check=False)
    assert not done.stderr
    events = list(map(json.loads, done.stdout.splitlines()))
    for node in events[0]["nodes"].values():
        with pytest.raises(ProcessLookupError):
            os.kill(node["pid"], 0)
    assert not list(folder.iterdir())
    return done.returncode, events


def test_it_passes_from_a_wheel_and_leaves_nothing_behind(installed: Path, tmp_path: Path) -> None:
    code, events = play(installed, tmp_path)
    assert code == 0, events
    *_, cut, healed = (each for each in events if each["event"] == "values")
    assert cut["stock"] == {"berlin": {"value": 1}, "paris": {"value": 1}, "sydney": {"error": "unavailable"}}
    assert cut["carts"]["sydney"] != cut["carts"]["paris"]
    assert list(healed["carts"].values()) == [{"value": ["honey", "milk"]}] * 3


def test_ctrl_c_during_the_partition_restores_the_terminal(tmp_path: Path) -> None:
    screen, terminal = pty.openpty()
    env, shown = {**os.environ, "TMPDIR": str(tmp_path), "TERM": "xterm", "PYTHONUTF8": "1"}, b""
    with subprocess.Popen([*DEMO, "--fast"], env=env, stdout=terminal, stderr=subprocess.PIPE) as demo:
        os.close(terminal)
        while "╸ ✗ ╺".encode() not in shown:
            shown += os.read(screen, 65536)
        demo.send_signal(signal.SIGINT)
        while b"\x1b[?25h" not in shown:  # The cursor is back.
            shown += os.read(screen, 65536)
        assert (demo.stderr.read(), demo.wait()) == (b"", 130)
    assert termios.tcgetattr(screen)[3] & termios.ECHO
    assert not list(tmp_path.iterdir())
    os.close(screen)
