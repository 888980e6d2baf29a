"""A setting that no longer exists is refused wherever it is given, with what to use instead."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from coterie import App
from coterie.cli.main import main
from coterie.cli.options import REMOVED_COMMANDS
from coterie.kernel.settings.config import OPTIONS, REMOVED

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("place", ["option", "variable", "variable for a file", "coterie.toml"])
@pytest.mark.parametrize("name", REMOVED)
def test_a_removed_setting_says_what_to_use_instead(
    name: str, place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    words = ["config", "shop:app", "--json"]
    if place == "option":
        source = f"--{name.replace('_', '-')}"
        words += [source, "x"]
    elif place == "coterie.toml":
        source = place
        Path(place).write_text(f'{name} = "x"')
    else:
        source = f"COTERIE_{name.upper()}{'' if place == 'variable' else '_FILE'}"
        monkeypatch.setenv(source, "x")

    with pytest.raises(SystemExit, match="2"):
        main(words)

    error = json.loads(capsys.readouterr().out)["error"]
    assert f"{name} was removed" in error["message"]
    assert source in error["message"]
    assert error["hint"] == REMOVED[name]
    assert name not in OPTIONS


@pytest.mark.parametrize("command", REMOVED_COMMANDS)
def test_a_removed_command_says_what_to_use_instead(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main([*command.split()[1:], "shop:app", "--json"])
    assert ended.value.code == 2
    assert json.loads(capsys.readouterr().out)["error"]["hint"] == REMOVED_COMMANDS[command]


@pytest.mark.parametrize(
    "line", ['store = ["{}"]', 'node.listen = "{}"', 'gateway.http = "{}"', 'node.advertise = "{}"']
)
def test_a_url_in_the_wrong_place_does_not_show_its_password(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("coterie.cli.options.load_app", lambda _: App("shop"))
    Path("coterie.toml").write_text(line.format("nats://ada:hunter2@host"))
    with pytest.raises(SystemExit):
        main(["config", "shop:app", "--json"])
    printed = capsys.readouterr().out
    assert f"{line.split(maxsplit=1)[0].rpartition('.')[2]} must be" in printed
    assert "hunter2" not in printed
