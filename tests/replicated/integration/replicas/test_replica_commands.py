"""`coterie maps` and `coterie data` against nodes that are processes."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from coterie._ops.cli.main import main

pytestmark = pytest.mark.nightly

PROGRAM = """
from cryptography.fernet import Fernet
from coterie import App
from coterie.replicated import AddWinsSet, CausalMap, EventualMap, PNCounter, Register
class Encrypting:
    fernet = Fernet("kQ3v9ZtL0pXw7RbN5mYc2HsD8fJg4UaEkQ3v9ZtL0pU=")
    encode, decode = fernet.encrypt, fernet.decrypt
app = App("shop", payload_codec=Encrypting())
app.map("stock", int)
EventualMap(app, "carts", AddWinsSet[str])
EventualMap(app, "likes", PNCounter)
CausalMap(app, "cards", Register[str])
"""
VALUES = {
    "carts": {"ada": ["tea"], "big": ["x" * 70_000], "cleo": ["jam"]},  # More than one chunk.
    "likes": {str(n): n for n in range(1, 7)},
    "cards": {"ada": "4111-1111"},
}
AGREED = "All copies agree with the engine"
COPY = "sqlite:///copy.db"


class Shell:
    def __init__(self, program: Path, capsys: pytest.CaptureFixture[str], stack: ExitStack) -> None:
        self.program, self._capsys, self._stack = program, capsys, stack

    def __call__(self, command: str, *words: str, code: int = 0) -> str:
        try:
            main([*command.split(), str(self.program), *words])
            ended = 0
        except SystemExit as error:
            ended = error.code
        printed = self._capsys.readouterr()
        assert ended == code, printed
        return printed.out + printed.err

    def spawn(self, command: str, *words: str) -> subprocess.Popen[bytes]:
        """Start a command, and wait for its first line."""
        line = [sys.executable, "-m", "coterie", *command.split(), str(self.program), "--json", *words]
        process = self._stack.enter_context(subprocess.Popen(line, stdout=subprocess.PIPE))
        self._stack.callback(process.kill)
        assert "error" not in json.loads(process.stdout.readline())
        return process

    def node(self, name: str) -> subprocess.Popen[bytes]:
        return self.spawn("run", "--http=off", f"--name={name}")

    def refusal(self, code: int) -> str:
        """Return what a node prints that does not start."""
        line = [sys.executable, "-m", "coterie", "run", str(self.program), "--http=off"]
        done = subprocess.run(line, capture_output=True, text=True, check=False, timeout=120)
        assert done.returncode == code, done.stderr
        return " ".join(done.stderr.split())

    def values(self) -> dict[str, Any]:
        rows = {name: map(json.loads, self("maps scan", name, "--json").splitlines()) for name in VALUES}
        return {name: {each["key"]: each["value"] for each in rows[name]} for name in VALUES}

    def fill(self) -> None:
        self("maps put", "stock", "tea", "5")
        for name, entries in VALUES.items():
            for key, value in entries.items():
                self("maps put", name, key, json.dumps(value))
        while AGREED not in self("maps copies"):
            time.sleep(0.1)

    def change(self, old: str, new: str) -> None:
        self.program = self.program.with_stem(self.program.stem + "_")
        self.program.write_text(PROGRAM.replace(old, new))


@pytest.fixture
def shell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Shell]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", list(sys.path))
    (program := tmp_path / f"app_{tmp_path.name}.py").write_text(PROGRAM)
    with ExitStack() as stack:
        yield Shell(program, capsys, stack)


def stop(*nodes: subprocess.Popen[bytes]) -> None:
    for node in nodes:
        node.terminate()
        node.wait()


def test_entries_are_read_written_and_watched(shell: Shell) -> None:
    assert "No node responded" in shell("maps copies")
    shell.node("a")
    shell("maps put", "carts", "ada", '["tea"]')
    assert shell("maps get", "carts", "ada") == '["tea"]\n'
    assert "Expected `str`" in shell("maps put", "carts", "ada", "[1]", code=2)
    assert "only strong maps" in shell("maps put", "carts", "ada", "[]", "--expect=1", code=2)
    assert "did you mean carts" in shell("maps copies", "cart", code=2)
    watch = shell.spawn("maps watch", "carts", "--limit=2")
    shell("maps delete", "carts", "ada")
    assert json.loads(watch.stdout.read()) == {"key": "ada", "value": None, "deleted": True}
    without_engine = shell("maps copies", "--engine=redis://127.0.0.1:1")
    assert "note: " in without_engine
    assert AGREED in without_engine


def test_the_engine_alone_survives_the_loss_of_all_disks(shell: Shell) -> None:
    nodes = shell.node("a"), shell.node("b")
    shell.fill()
    assert [each["name"] for each in json.loads(shell("maps copies", "--json"))["nodes"]] == ["a", "b"]
    for node in nodes:
        node.kill()
        node.wait()
    shutil.rmtree(".coterie/shop.replicas")
    shell.node("c")
    assert shell.values() == VALUES


def test_a_copy_has_all_maps_and_keeps_them_encrypted(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = shell.node("a"), shell.node("b")
    shell.fill()
    stop(*nodes)
    assert "copied and verified" in shell("data copy", COPY)
    saved = b"".join(each.read_bytes() for each in Path().glob("copy.db*") if each.is_file())
    assert (b"gAAAA" in saved, b"4111-1111" in saved) == (True, False)  # Each token of Fernet begins so.
    shutil.rmtree(".coterie")
    monkeypatch.setenv("COTERIE_ENGINE", COPY)
    c = shell.node("c")
    assert (shell.values(), shell("maps get", "stock", "tea")) == (VALUES, "5\n")
    stop(c)
    shell.change("AddWinsSet[str]", "PNCounter")
    assert "incompatible" in shell.refusal(2)
    shell.change("kQ3v", "Wrng")
    assert "cannot decode" in shell.refusal(1)


def test_a_copy_wins_against_newer_disks_of_nodes(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    node = shell.node("a")
    shell.fill()
    stop(node)
    shell("data copy", COPY)
    shell("data reset-engine", "--yes")  # The copy has marked its source as moved.
    node = shell.node("a")
    shell("maps delete", "carts", "ada")
    shell("maps put", "likes", "1", "100")
    stop(node)
    monkeypatch.setenv("COTERIE_ENGINE", COPY)
    shell.node("a")
    assert shell.values() == VALUES
