"""The README and the first examples of two guides, followed as a reader would."""

import json
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from free_ports import free_ports

pytestmark = pytest.mark.end_to_end

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
SIMULATOR = (ROOT / "docs/how-to/testing/simulator.md").read_text()
SERVICES = (ROOT / "docs/how-to/services/write.md").read_text()
PROGRAM = re.compile(r"```python\n(# (\w+\.py)\n.*?)```", re.DOTALL)
PROGRAMS = {name: text for text, name in PROGRAM.findall(README + SIMULATOR + SERVICES)}
COTERIE = str(Path(sys.executable).with_name("coterie"))
COMMAND = re.compile(r"^\$ (.+)\n((?:(?!\$ |```).*\n)*)", re.MULTILINE)
SIMULATION = COMMAND.findall(SIMULATOR)[0]
STEPS = COMMAND.findall(SERVICES)


def run(command: str, folder: Path, status: int = 0) -> str:
    words = shlex.split(command)
    if words[0] == "curl":  # `make test` needs no system packages.
        _, _, url, _, body = words
        return httpx.post(url, json=json.loads(body), timeout=None, trust_env=False).text
    if words[0] == "coterie":
        words[0] = COTERIE
    ran = subprocess.run(words, cwd=folder, capture_output=True, text=True, check=False)
    assert ran.returncode == status, f"{command}: {ran.stdout}{ran.stderr}"
    return ran.stdout


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, text in PROGRAMS.items():
        (tmp_path / name).write_text(text)
    return tmp_path


@pytest.fixture
def port(folder: Path) -> Iterator[int]:
    """Run the first step, `coterie up`, at another port than the guide's, and wait for its three nodes."""
    port = free_ports(3)
    command, _ = STEPS[0]
    assert command.startswith("coterie up hello.py")
    words = [COTERIE, *shlex.split(command)[1:], "--http", f"127.0.0.1:{port}", "--json"]
    with subprocess.Popen(words, cwd=folder, stdout=subprocess.PIPE, text=True) as up:
        assert up.stdout is not None
        ready = 0
        while ready < 3:
            line = up.stdout.readline()
            assert line, "coterie up ended"
            ready += json.loads(line)["event"] == "ready"
        yield port
        up.send_signal(signal.SIGTERM)
        up.stdout.read()
        assert up.wait(20) == 0


def test_the_workflow_survives_its_node_and_repeats_only_the_open_step(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    [script] = re.findall(r"```sh\n(.*?)```", README, re.DOTALL)
    start, first, second, result = script.splitlines()
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    monkeypatch.setenv("COTERIE_HTTP", "off")

    @contextmanager
    def working(command: str) -> Generator[subprocess.Popen[str]]:
        words, _, comment = command.partition("# prints: ")
        expected = [f"{line}\n" for line in comment.partition(";")[0].split(", ")]
        with subprocess.Popen(["env", *words.split()], cwd=folder, stdout=subprocess.PIPE, text=True) as node:
            try:
                assert node.stdout is not None
                of_steps = (line for line in node.stdout if line.startswith(("charging", "shipping")))
                assert [next(of_steps) for _ in expected] == expected
                yield node
            finally:
                node.kill()

    run(start, folder)
    with working(first) as crashing:
        assert crashing.wait() == -signal.SIGKILL
    with working(second) as node:
        node.send_signal(signal.SIGINT)
        node.communicate()
    assert run(result, folder) == "parcel for o-1\n"


def test_the_simulator_finds_the_seat_that_is_sold_twice(folder: Path) -> None:
    command, expected = SIMULATION
    assert PROGRAMS["seats.py"] in README
    assert f"$ {command}\n{expected}" in README
    pattern = ".*".join(re.escape(part.strip()) for part in expected.split("..."))
    printed = run(command, folder, status=1)
    assert re.fullmatch(pattern, printed, re.DOTALL), printed


def test_three_nodes_serve_the_greeter(folder: Path, port: int) -> None:
    assert len(STEPS) == 5
    for command, expected in STEPS[1:]:
        printed = run(command.replace(":8400", f":{port}"), folder)
        if "status" in command:
            assert printed.split()[:3] == expected.split()[:3] == ["node", "state", "responding"]
            deadline = time.monotonic() + 10  # A node is in the table as soon as it has joined.
            while printed.count("serving") != 3 and time.monotonic() < deadline:
                printed = run(command, folder)
            assert printed.count("serving") == expected.count("serving") == 3
        else:
            assert printed.strip() == expected.strip()
