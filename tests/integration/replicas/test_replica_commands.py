"""`coterie maps`, `coterie map` and `coterie data` against nodes that are processes."""

from __future__ import annotations

import base64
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

from coterie.cli.main import main

PROGRAM = """
from coterie import AddWinsSet, App, Counter, EncryptionKeys, Register
app = App("shop")
keys = EncryptionKeys("kQ3v9ZtL0pXw7RbN5mYc2HsD8fJg4UaE")
app.map("stock", int)
app.map("carts", AddWinsSet[str], consistency="eventual")
app.map("likes", Counter, consistency="eventual", replicas=1)
app.map("cards", Register[str], consistency="causal", encrypt=keys)
"""
VALUES = {
    "carts": {"ada": ["tea"], "big": ["x" * 70_000], "cleo": ["jam"]},  # More than one chunk.
    "likes": {str(n): n for n in range(1, 7)},
    "cards": {"ada": "4111-1111"},
}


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

    def values(self) -> dict[str, Any]:
        rows = {name: map(json.loads, self("map scan", name, "--json").splitlines()) for name in VALUES}
        return {name: {each["key"]: each["value"] for each in rows[name]} for name in VALUES}

    def fill(self) -> None:
        self("map put", "stock", "tea", "5")
        for name, entries in VALUES.items():
            for key, value in entries.items():
                self("map put", name, key, json.dumps(value))
        while "All replicas agree" not in self("maps"):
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
    assert "No replica answers" in shell("maps")
    shell.node("a")
    shell("map put", "carts", "ada", '["tea"]')
    assert shell("map get", "carts", "ada") == '["tea"]\n'
    assert shell("maps compare", "carts").split() == ["key", "nodes", "value", "ada", "a", '["tea"]']
    assert "Expected `str`" in shell("map put", "carts", "ada", "[1]", code=2)
    assert "only strong maps" in shell("map put", "carts", "ada", "[]", "--expect=1", code=2)
    assert "did you mean carts" in shell("maps", "cart", code=2)
    watch = shell.spawn("maps watch", "carts", "--limit=2")
    shell("map delete", "carts", "ada")
    assert json.loads(watch.stdout.read()) == {"key": "ada", "value": None, "deleted": True}
    without_engine = shell("maps", "--engine=redis://127.0.0.1:1")
    assert "note: " in without_engine
    assert "All replicas agree" in without_engine


def test_a_backup_of_running_nodes_survives_the_loss_of_all_disks(shell: Shell) -> None:
    a, b = shell.node("a"), shell.node("b")
    shell.fill()
    assert shell("maps backup", "maps.data") == "10 keys: saved to maps.data\n"
    assert "already" in shell("maps backup", "maps.data", code=1)
    lines = map(json.loads, Path("maps.data").read_text().splitlines())
    saved = b"".join(base64.b64decode(line.get("record", "")) for line in lines)
    assert (b"cleo" in saved, b"4111-1111" in saved) == (True, False)
    b.kill()
    b.wait()
    assert "b cannot be reached" in shell("maps")
    assert "--partial" in shell("maps backup", "more.data", code=1)
    assert "without b" in shell("maps backup", "more.data", "--partial")
    shell("maps forget", "b")
    assert [each["name"] for each in json.loads(shell("maps", "--json"))["nodes"]] == ["a"]
    stop(a)
    shutil.rmtree(".coterie/shop.replicas")
    assert shell("data import", "maps.data", "--replace") == "10 replicated keys: imported\n"
    shell.node("c")
    assert shell.values() == VALUES
    assert shell("map get", "stock", "tea") == "5\n"  # --replace has left the engine alone.


def test_a_backup_converts_maps_to_another_consistency_and_back(shell: Shell) -> None:
    def convert(program: str, file: str) -> subprocess.Popen[bytes]:
        shell("maps backup", file)
        shell.change(PROGRAM, program)
        assert "is declared as" in shell("maps backup", "empty.data", code=2)
        stop(node)
        assert "is declared as" in shell("data export", "empty.data", code=2)
        shutil.rmtree(".coterie/shop.replicas")
        if "accept_plaintext" in program:
            shell.change(PROGRAM, program.replace("=True", "=False"))
            assert "not encrypted" in shell("data import", file, code=1)
            shell.change(PROGRAM, program)
        shell("data import", file)
        return shell.node("a")

    node = shell.node("a")
    shell.fill()
    changed = (
        PROGRAM.replace('"causal"', '"eventual"')
        .replace('"eventual", replicas=1', '"causal", encrypt=keys')
        .replace('"eventual")', '"eventual", replicas=2)')
        .replace('UaE")', 'UaE", accept_plaintext=True)')
    )
    node = convert(changed, "first.data")
    assert shell.values() == VALUES
    shell("map delete", "cards", "ada")
    convert(PROGRAM, "second.data")
    assert shell.values() == VALUES | {"cards": {}}


def test_an_export_has_all_maps_and_an_import_undoes_nothing(shell: Shell) -> None:
    nodes = shell.node("a"), shell.node("b")
    shell.fill()
    assert "maps backup" in shell("data export", "all.data", code=1)
    stop(*nodes)
    assert "10 replicated keys" in shell("data export", "all.data")
    assert "the same" in shell("data compare", "all.data")
    shutil.rmtree(".coterie/shop.replicas/b")
    assert "maps of b" in shell("data export", "half.data", code=1)
    assert "replicated" not in shell("data export", "half.data", "--engine-only")
    assert "cannot be replaced" in shell("data import", "all.data", "--replace", code=1)
    shutil.rmtree(".coterie")
    shell("data import", "all.data")
    c = shell.node("c")
    assert (shell.values(), shell("map get", "stock", "tea")) == (VALUES, "5\n")
    shell("maps backup", "maps.data")
    shell("map delete", "carts", "ada")
    stop(c)
    assert "missing or different: 1;" in shell("data compare", "maps.data", code=1)
    shell("data import", "maps.data")
    shell.node("c")
    assert shell.values() == VALUES | {"carts": {k: v for k, v in VALUES["carts"].items() if k != "ada"}}
    shell.change("AddWinsSet[str]", "Counter")
    assert "incompatible" in shell("data import", "all.data", "--data=other", code=2)
    assert "incompatible" in shell("maps backup", "wrong.data", code=2)
    shell.change("kQ3v", "Wrng")
    assert "key" in shell("data import", "all.data", "--data=other", code=1)
    assert not Path("other").exists()
