"""What a program may declare, and what it is told when it may not."""

import sys
from pathlib import Path
from typing import Any

import pytest

from coterie import App, Transaction
from coterie._core.node.target import load_app
from coterie._core.schedules import Schedule
from coterie.errors import InvalidConfiguration


@pytest.mark.parametrize("name", ["", "1a", "a b", "a/b", "x" * 65, None, "é"])
def test_declared_names_are_validated(name: str) -> None:
    with pytest.raises(InvalidConfiguration, match="must be a letter followed by"):
        App(name)
    with pytest.raises(InvalidConfiguration, match="a map"):
        App("a").map(name, int)


def test_duplicate_declarations_are_refused() -> None:
    app = App("a")
    app.map("m", int)
    with pytest.raises(InvalidConfiguration, match="map 'm' twice"):
        app.map("m", str)


def test_leaders_and_transactions_must_be_async_and_take_their_first_argument() -> None:
    app = App("a")

    def plain(*_: Any) -> None: ...

    async def bare() -> None: ...

    declared = (
        (app.leader("x"), "leader 'x'"),
        (app.transactional, "transaction"),
    )
    for declare, what in declared:
        with pytest.raises(InvalidConfiguration, match=f"{what}.* must be an `async def` function, got "):
            declare(plain)  # type: ignore[operator]
    for declare, first in ((app.leader("x"), "lease"), (app.transactional, "txn")):
        with pytest.raises(InvalidConfiguration, match=rf"must take its {first} .*async def bare\({first}, "):
            declare(bare)  # type: ignore[operator]

    @app.every(1, name="sweep")
    @app.transactional
    async def sweep(txn: Transaction) -> None: ...

    assert list(app.declared(Schedule)) == ["sweep"]


def test_values_that_cannot_be_stored_are_refused_at_once() -> None:
    with pytest.raises(InvalidConfiguration, match=r"object cannot be .*use a dataclass"):
        App("a").map("m", object)


def test_errors_are_declared_once_and_with_an_error_status() -> None:
    app = App("a")

    @app.error(status=409)
    class Gone(Exception):
        pass

    assert app._errors.find(Gone("x")) == ("Gone", 409)
    with pytest.raises(InvalidConfiguration, match="already declared"):
        app.error(Gone)
    with pytest.raises(InvalidConfiguration, match="between 400 and 599"):
        app.error(status=200, name="Other")(Gone)


PROGRAM = "from coterie import App\napp = App('found')\nother = 3\n"


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "program_for_target_tests.py"
    path.write_text(PROGRAM)
    yield path  # type: ignore[misc]
    sys.modules.pop("program_for_target_tests", None)


def test_an_app_is_found_by_file_and_by_module(program: Path) -> None:
    app = load_app(str(program))
    assert app.name == "found"
    assert load_app(f"{program}:app") is app
    assert load_app("program_for_target_tests") is app


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("", "does not name a module"),
        ("nowhere.py", r"there is no file nowhere\.py"),
        ("program_for_target_test.py", r"did you mean program_for_target_tests\.py"),
        ("no_such_module_at_all", "there is no module 'no_such_module_at_all'"),
        ("program_for_target_tests:ap", r"no attribute 'ap'.*did you mean program_for_target_tests:app"),
        ("program_for_target_tests:other", "is a int, not a coterie.App"),
    ],
)
def test_a_wrong_target_is_explained(program: Path, target: str, message: str) -> None:
    with pytest.raises(InvalidConfiguration, match=message):
        load_app(target)


def test_load_app_propagates_errors_of_the_application(program: Path) -> None:
    program.write_text("import no_such_dependency\n")
    with pytest.raises(ModuleNotFoundError, match="no_such_dependency"):
        load_app("program_for_target_tests")
    program.write_text("1 / 0\n")
    with pytest.raises(ZeroDivisionError):
        load_app(str(program))
