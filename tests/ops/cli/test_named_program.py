"""The program is named once and then left out, and no command acts on another one than was meant."""

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from coterie._ops.cli import main
from coterie.errors import InvalidConfiguration

Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    def run(line: str, target: str = "") -> str:
        with suppress(SystemExit):
            main(line.split(), target=target)
        return "".join(capsys.readouterr())

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", list(sys.path))
    Path("coterie.toml").write_text('program = "named.py"')
    Path("named.py").write_text("from coterie import App\napp = App('named')\napp.map('stock', int)")
    Path("stock.py").write_text("")
    return run


@pytest.fixture
def nothing_is_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(target: str) -> None:
        raise InvalidConfiguration(f"chose <{target}>")

    monkeypatch.setattr("coterie._ops.cli.extensions.load_app", refuse)


def test_commands_work_without_their_target(run: Run) -> None:
    run("maps put stock tea 5")
    assert run("maps get stock tea") == run("maps get named.py stock tea") == "5\n"
    assert run("maps") == run("maps list named.py")


@pytest.mark.usefixtures("nothing_is_loaded")
@pytest.mark.parametrize(
    ("line", "chosen"),
    [
        ("run --name other.py", "named.py"),
        ("check", "named.py"),
        ("locks --json", "named.py"),
        ("schedules email", "named.py"),  # No module of Python itself is a program.
        ("schedules letter:7", "named.py"),
        ("runs cancel checkout/1 checkout/2", "named.py"),
        ("maps get stock other.py", "named.py"),
        ("locks release --force -- -x", "named.py"),
        ("data copy redis://127.0.0.1:1/0", "named.py"),
        ("logs level stock.orders=debug", "named.py"),
        ("schedules pause stock:1", "named.py"),
        ("run absent", "absent"),
        ("maps get --json stock stock tea", "stock"),
        ("schedules named", "named"),
        ("schedules absent.py", "absent.py"),
        ("runs cancel absent:app checkout/1", "absent:app"),
        ("runs cancel stock:api checkout/1", "stock:api"),
    ],
)
def test_which_program_is_chosen(run: Run, line: str, chosen: str) -> None:
    assert f"chose <{chosen}>" in run(line)


@pytest.mark.usefixtures("nothing_is_loaded")
@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("runs cancel stock checkout/1", "not clear which program"),
        ("schedules stock", "not clear which program"),
        ("security login stock:api", "not clear which program"),
        ("security login absent:app", "missing argument 'NAME'"),
        ("data copy stock.py", "missing argument 'URL'"),
    ],
)
def test_an_argument_that_may_be_a_target_is_not_mistaken_for_a_name(run: Run, line: str, error: str) -> None:
    assert error in run(line)


@pytest.mark.usefixtures("nothing_is_loaded")
def test_the_target_passed_to_main_overrides_coterie_toml_then_pyproject_toml(run: Run) -> None:
    Path("pyproject.toml").write_text('[tool.coterie]\nprogram = "project:api"')
    assert "chose <given>" in run("security api-keys", target="given")
    assert "chose <named.py>" in run("status")
    Path("coterie.toml").write_text("")
    assert "chose <project:api>" in run("status")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "TARGET is missing"),
        ("[tool.coterie]\nprogram = 3", "invalid program 3"),
        ('[tool.coterie]\nprogam = "named.py"', "did you mean 'program'?"),
        ("tool = 3", "tool must be a table"),
        ("[tool", "pyproject.toml cannot be read"),
    ],
)
def test_a_bad_config_file_is_explained_and_fails_only_commands_that_need_it(
    run: Run, text: str, error: str
) -> None:
    Path("coterie.toml").unlink()
    Path("pyproject.toml").write_text(text)
    assert error in run("maps list")
    assert "stock" in run("maps list named.py")
    assert run("maps list --help").startswith("Usage:")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('progam = "named.py"', "did you mean 'program'?"),
        ('[gateway]\nprogram = "named.py"', "move it above all tables"),
    ],
)
def test_a_program_that_was_named_wrongly_is_explained(run: Run, text: str, error: str) -> None:
    Path("coterie.toml").write_text(text)
    assert error in run("status")


def test_a_node_warns_of_a_misspelt_variable(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_EVENT", "memory://")
    monkeypatch.setenv("COTERIE_MY_OWN", "1")
    monkeypatch.setattr("coterie._ops.cli.run.configure", lambda *_, **__: sys.exit())
    said = run("run")
    assert "unknown setting COTERIE_EVENT; did you mean COTERIE_EVENTS?" in said
    assert "COTERIE_MY_OWN" not in said
