"""Files as editors save them work like clean ones, and printed values cannot command a terminal."""

import io
import json
from pathlib import Path

import pytest
from commands import Ran, coterie

PROGRAM = """
from coterie import App

app = App("shop")
notes = app.map("notes", str)

@app.task
def greet(name: str, loudly: bool = False) -> None: ...
"""
HISTORY = "".join(
    f'{{"process":0,"type":"{kind}","f":"{action}","value":"é"}}\n'
    for action in ("write", "read")
    for kind in ("invoke", "ok")
)
FILES = {
    "coterie.toml": ('# é\nprogram = "greeter.py"\n', "runs"),
    "pyproject.toml": ('# é\n[tool.coterie]\nprogram = "greeter.py"\n[tool.coterie.races]\n', "runs"),
    "url": ("# é\nsqlite:///shop.db\n", "runs greeter.py"),
    "history": (HISTORY, "check-history history --model register"),
    "input": ('{"name":\n"é"}\n', "runs start greeter.py greet -"),
}


@pytest.fixture(autouse=True)
def _program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("greeter.py").write_text(PROGRAM)


def run_with(name: str, encoding: str, monkeypatch: pytest.MonkeyPatch) -> Ran:
    text, command = FILES[name]
    Path(name).write_text(text, encoding, newline="\r\n")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(Path(name).read_bytes()), "utf-8"))
    if name == "url":
        monkeypatch.setenv("COTERIE_ENGINE_FILE", name)
    return coterie(*command.split())


@pytest.mark.parametrize("name", FILES)
def test_a_file_may_have_a_byte_order_mark_and_crlf(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ran = run_with(name, "utf-8-sig", monkeypatch)
    assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize(
    "command",
    ["runs start greeter.py greet -", "maps put greeter.py notes a -", "runs replay greeter.py broken.json"],
)
def test_a_json_error_gives_its_line(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("broken.json").write_text('{\n  "name": "ada",\n  loudly: true\n}\n')
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(Path("broken.json").read_bytes()), "utf-8"))
    assert "line 3" in " ".join(coterie(*command.split()).stderr.split())


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16"])
@pytest.mark.parametrize("name", FILES)
def test_another_encoding_is_named_as_the_cause(
    name: str, encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran = run_with(name, encoding, monkeypatch)
    assert ran.returncode == 2
    assert "is not UTF-8" in ran.stderr


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_an_export_may_be_saved_by_powershell(encoding: str) -> None:
    coterie("runs", "start", "greeter.py", "greet", '{"name": "é"}')
    Path("runs.json").write_text(coterie("runs", "export", "greeter.py").stdout, encoding, newline="\r\n")
    assert coterie("runs", "replay", "greeter.py", "runs.json").stdout.startswith("1 of 1 ")


def test_the_note_of_a_start_has_no_escape_code() -> None:
    started = coterie("runs", "start", "greeter.py", "greet", '{"name": "ada"}')
    assert "until you start one: coterie run greeter.py\n" in started.stderr


def test_a_boolean_argument_may_be_written_as_in_python() -> None:
    coterie("runs", "start", "greeter.py", "greet", '{"name": "ada", "loudly": true}')
    assert "greet" in coterie("runs", "greeter.py", "--argument", "loudly=True").stdout
    assert "greet" not in coterie("runs", "greeter.py", "--argument", "loudly=False").stdout


def test_control_characters_in_values_stay_text() -> None:
    value = "a\x1b[2J\x9b2J\N{RIGHT-TO-LEFT OVERRIDE}b"
    coterie("maps", "put", "greeter.py", "notes", "key", json.dumps(value))
    coterie("runs", "start", "greeter.py", "greet", json.dumps({"name": value}), "--id", "1")
    for command in (
        "maps get greeter.py notes key",
        "maps scan greeter.py notes",
        "maps scan greeter.py notes --json",
        "runs greeter.py --show-arguments",
        "runs show greeter.py greet/1",
        "runs show greeter.py greet/1 --json",
        "runs export greeter.py",
    ):
        printed = coterie(*command.split()).stdout
        assert "202e" in printed, command
        assert printed.replace("\n", "").isprintable(), command
    assert coterie("maps", "get", "greeter.py", "notes", "key").json == value
