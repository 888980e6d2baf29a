"""`coterie services call` in this process, without a node."""

from pathlib import Path

import pytest
from commands import Ran, coterie
from ops.cli.test_commands import Run, check_refusal

pytestmark = pytest.mark.ci

PROGRAM = '''
from coterie import App
from coterie.services import service

app = App("sample")

@service(app)
class Sums:
    async def add(self, a: int, b: int = 1) -> int:
        """Add them."""
        return a + b
'''


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sample_for_commands.py").write_text(PROGRAM)

    def run(*words: str) -> Ran:
        return coterie(*(word.replace("APP", "sample_for_commands.py") for word in words))

    return run


CALL = ("services", "call", "APP")
WRONG = [
    (("brekers", "APP"), "Did you mean 'services breakers'?", "coterie --help"),
    (("services", "call", "Sums.add"), "there is no module 'Sums.add'", "first argument, or in coterie.toml"),
    ((*CALL, "Sums.ad"), "no method 'Sums.ad'", "did you mean Sums.add?"),
    ((*CALL, "Sum.add"), "no method 'Sum.add'", "did you mean Sums.add?"),
    ((*CALL, "add"), "no method 'add'", "did you mean Sums.add?"),
    ((*CALL, "qqq"), "no method 'qqq'", "choose from: Sums.add"),
    ((*CALL, "Sums.add", "{a: 1}"), "ARGUMENTS is not JSON", """'{"a": ..., "b": ...}'"""),
    ((*CALL, "Sums.add", "3"), "expected `object`, got `int`", "it takes (a: int, b: int)"),
    ((*CALL, "Sums.add", '{"b": 1}'), "missing required field `a`", "it takes"),
    ((*CALL, "Sums.add", '{"a": "1"}'), "expected `int`, got `str` at parameter `a`", "it takes"),
    ((*CALL, "Sums.add", '{"a": 1, "c": 1}'), "unknown field `c`", "it takes"),
    ((*CALL, "Sums.add", '{"a": 1}', "--timeout", "0"), "0.0 is not in the range", "--help"),
]  # fmt: skip


@pytest.mark.parametrize(("words", "message", "hint"), WRONG, ids=[" ".join(words) for words, *_ in WRONG])
def test_what_is_wrong_is_told_to_people_and_machines(
    run: Run, words: tuple[str, ...], message: str, hint: str
) -> None:
    check_refusal(run, words, message, hint)


def test_the_help_has_examples(run: Run) -> None:
    ran = run("services", "call", "--help")
    assert ran.returncode == 0
    assert "\nExamples:\n  coterie services call " in ran.stdout
    assert "--json" in ran.stdout


def test_the_call_command_names_the_engine_where_it_found_no_node(run: Run) -> None:
    ran = run(
        "services",
        "call",
        "APP",
        "Sums.add",
        '{"a": 1}',
        "--engine",
        "sqlite:///other.db",
        "--timeout",
        "0.1",
    )
    assert ran.returncode == 1
    assert ran.stderr.startswith("error: no node of sample is running on sqlite:///other.db\n")
    assert "name the engine of the running nodes with --engine or COTERIE_ENGINE" in ran.stderr


def test_methods_are_listed(run: Run) -> None:
    assert run("services", "call", "APP").stdout.splitlines()[1].split("  ") == [
        "Sums.add(a: int, b: int = 1) -> int",
        "Add them.",
    ]
    [method] = run("services", "call", "APP", "--json").json["methods"]
    assert method == {"method": "Sums.add", "signature": "(a: int, b: int = 1) -> int", "doc": "Add them."}


def test_the_call_command_explains_an_app_without_services_and_a_file_with_two_apps(
    run: Run, tmp_path: Path
) -> None:
    (tmp_path / "two.py").write_text("from coterie import App\na, b = App('a'), App('b')\n")
    assert run("services", "call", "two.py:a").stdout == "the app 'a' has no service\n"
    assert run("services", "call", "two.py:a", "--json").json == {"app": "a", "methods": []}
    assert "name one of its apps: two.py:a, two.py:b" in run("services", "call", "two.py").stderr
