"""An unknown or misplaced setting gets a clear message, wherever it is given."""

import json
from pathlib import Path

import pytest

from coterie import App
from coterie._ops.cli.main import main


@pytest.fixture(autouse=True)
def _shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("coterie._ops.cli.extensions.load_app", lambda _: App("shop"))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('colour = "x"', "coterie.toml has an unknown key 'colour' above all tables"),
        ('[node]\ncolour = "x"', "coterie.toml has an unknown key 'colour' under [node]"),
    ],
)
def test_an_unknown_key_in_the_file_is_refused(
    text: str, problem: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("coterie.toml").write_text(text)
    with pytest.raises(SystemExit, match="2"):
        main(["config", "shop:app", "--json"])
    assert problem in json.loads(capsys.readouterr().out)["error"]["message"]


def test_an_unknown_variable_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COTERIE_FLAVOUR", "x")
    main(["config", "shop:app"])
    assert "unknown setting COTERIE_FLAVOUR; it has no effect" in capsys.readouterr().err


def test_an_unknown_option_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["config", "shop:app", "--json", "--colour", "x"])
    message = json.loads(capsys.readouterr().out)["error"]["message"]
    assert "no such option" in message.lower()
    assert "--colour" in message


@pytest.mark.parametrize(
    "line", ['store = ["{}"]', 'node.listen = "{}"', 'gateway.http = "{}"', 'node.advertise = "{}"']
)
def test_a_url_in_the_wrong_place_does_not_show_its_password(
    line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("coterie.toml").write_text(line.format("redis://ada:hunter2@host"))
    with pytest.raises(SystemExit):
        main(["config", "shop:app", "--json"])
    printed = capsys.readouterr().out
    assert f"{line.split(maxsplit=1)[0].rpartition('.')[2]} must be" in printed
    assert "hunter2" not in printed
