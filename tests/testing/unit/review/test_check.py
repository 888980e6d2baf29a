"""`coterie check` finds each classic mistake at its line, and is silent about what only looks like one."""

import json
import os
import re
import subprocess
import sys
from asyncio import to_thread
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from lab import servers as lab

from coterie._ops.cli import main

ROOT = Path(__file__).parents[4]
PROGRAMS = Path(__file__).with_name("programs")
EXAMPLES = [each for each in sorted((ROOT / "examples").glob("*.py")) if "\napp = " in each.read_text()]
RULES = {
    "circle", "state-in-memory", "multiplied-retries", "unrepeatable-workflow", "call-in-loop",
    "cache-as-coordinator", "only-added-to", "call-chain", "needless-lock", "shared-bottleneck",
    "no-timeout", "retry-storm", "read-then-write", "wall-clock-order",
}  # fmt: skip

Check = Callable[..., tuple[int, str]]


@pytest.fixture
def check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Check]:
    """Run the command in an empty folder. Each program is loaded anew, since a review may add clients."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", list(sys.path))
    folders = (str(PROGRAMS), str(ROOT / "examples"), str(tmp_path))

    def of_programs() -> list[str]:
        files = {name: str(getattr(each, "__file__", "")) for name, each in [*sys.modules.items()]}
        return [name for name, file in files.items() if file.startswith(folders)]

    def run(*words: object) -> tuple[int, str]:
        with pytest.raises(SystemExit) as ended:
            main(["check", *map(str, words)])
        for name in of_programs():
            del sys.modules[name]
        return int(ended.value.code or 0), capsys.readouterr().out

    others = {name: sys.modules.pop(name) for name in of_programs()}
    yield run
    sys.modules.update(others)


def marked(path: Path) -> list[tuple[str, int]]:
    """Return the findings that a program expects, by comments such as `# found: circle`."""
    lines = enumerate(path.read_text().splitlines(), 1)
    return [(found[1], number) for number, line in lines if (found := re.search(r"# found: (\S+)", line))]


def answers(printed: str) -> dict[str, tuple[str, str]]:
    """Return each answer and its evidence, by the last word of the question."""
    return {
        each["question"].split()[-1].rstrip("?"): (each["answer"], "\n".join(each["evidence"]))
        for each in json.loads(printed)["answers"]
    }


@pytest.mark.ci
@pytest.mark.parametrize("program", sorted(PROGRAMS.glob("*_mistakes.py")), ids=lambda path: path.stem)
def test_mistakes_are_found_at_their_lines_and_near_misses_are_not(check: Check, program: Path) -> None:
    code, printed = check(program, "--json")
    found: dict[str, Any] = json.loads(printed)
    assert [(each["rule"], each["line"]) for each in found["findings"]] == marked(program)
    assert all(each["file"] == str(program) and each["remedy"] for each in found["findings"])
    assert (code, found["unread"]) == (1, [])


def test_each_rule_has_a_broken_program() -> None:
    assert {rule for each in PROGRAMS.glob("*_mistakes.py") for rule, _ in marked(each)} == RULES - {
        "cache-as-coordinator"  # It needs an engine: see `test_locks_on_a_cache_are_found`.
    }


@pytest.mark.ci
@pytest.mark.parametrize(
    "example", [*EXAMPLES, ROOT / "examples" / "busy_shop.py"], ids=lambda path: path.stem
)
def test_the_examples_have_no_findings(check: Check, example: Path, tmp_path: Path) -> None:
    code, printed = check(example, "--json")
    found = json.loads(printed)
    assert (code, found["findings"], found["silenced"], found["unread"]) == (0, [], [], [])
    assert all(each["answer"] != "yes" and each["evidence"] and each["unseen"] for each in found["answers"])
    assert "cannot tell" not in printed
    assert not list(tmp_path.iterdir())  # The embedded engine was not opened.


@pytest.mark.nightly
def test_the_django_example_has_no_findings(tmp_path: Path) -> None:
    manage = ROOT / "examples" / "django_shop" / "manage.py"
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    command = [sys.executable, str(manage), "coterie", "check", "--json"]
    ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True)
    assert (json.loads(ran.stdout)["findings"], json.loads(ran.stdout)["unread"]) == ([], [])


def test_only_a_comment_with_the_rule_and_a_reason_silences_a_finding(check: Check) -> None:
    source = (PROGRAMS / "circle_mistakes.py").read_text()

    def with_comment(comment: str, *options: str) -> tuple[int, str]:
        Path("commented.py").write_text(source.replace("# found: circle", comment))
        return check("commented.py", *options)

    code, printed = with_comment("# coterie: ignore[circle] one team has both", "--json")
    assert (code, json.loads(printed)["findings"]) == (0, [])
    assert {each["reason"] for each in json.loads(printed)["silenced"]} == {"one team has both"}
    assert with_comment("# coterie: ignore[call-in-loop] another rule")[0] == 1
    code, printed = with_comment("# coterie: ignore[circle] -  # noqa: E501")
    assert code == 1
    assert "Orders -> Billing -> Mail -> Orders [circle]" in printed
    assert "its comment gives no reason" in printed


def test_the_answers_of_check_include_their_evidence(check: Check) -> None:
    code, printed = check(PROGRAMS / "answered.py", "--json")
    said = answers(printed)
    assert code == 0
    assert {question: answer for question, (answer, _) in said.items()} == {
        "alone": "no",
        "failure": "one machine",
        "fit": "no",
        "fallback": "Reports.build",
        "carry": "those of one machine",
        "partition": "1 strong, 1 eventual",
    }
    assert "Front.report fails when Reports.build does" in said["alone"][1]
    assert "Front.price" not in said["alone"][1]
    assert "Front.report has 2 s, and gives Reports.build 30 s" in said["fit"][1]


def test_the_answers_of_check_follow_the_settings(check: Check) -> None:
    Path("coterie.toml").write_text('gateway.http = "off"\n')
    source = (PROGRAMS / "answered.py").read_text()
    Path("quicker.py").write_text(source.replace("timeout_s=30", "timeout_s=1"))
    said = answers(check("quicker.py", "--json")[1])
    assert said["metrics"][0] == "no"
    assert "fit" not in said


@pytest.mark.parametrize(
    "handling",
    [
        "await asyncio.gather(prices.get(), return_exceptions=True)",
        "self.task = asyncio.create_task(prices.get())",
        "try: await prices.get()\n        except OUTAGES: pass",
        "try: await prices.get()\n        except* Exception: pass",
        "with contextlib.suppress(Exception): await prices.get()",
    ],
)
def test_check_does_not_blame_a_call_whose_error_may_be_handled(check: Check, handling: str) -> None:
    Path("handled.py").write_text(
        "import asyncio, contextlib, coterie.errors, coterie.services as services\n"
        "app, OUTAGES = coterie.App('handled'), (coterie.errors.Unavailable,)\n"
        "@services.service(app)\nclass Prices:\n    async def get(self) -> int: return 1\n"
        "prices = services.client(app, Prices)\n"
        f"@services.service(app)\nclass Page:\n    async def show(self) -> None:\n        {handling}\n"
    )
    assert answers(check("handled.py", "--json")[1]).keys() == {"failure", "carry"}


def test_check_names_code_without_source_and_answers_only_what_it_knows(check: Check) -> None:
    Path("made_up.py").write_text(
        "from coterie import App\napp = App('made-up')\nexec('async def job() -> None: ...')\napp.task(job)\n"
    )
    code, printed = check("made_up.py", "--json")
    assert (code, json.loads(printed)["unread"]) == (0, ["the task job"])
    assert answers(printed).keys() == {"failure", "carry"}


def test_the_checklist_has_each_question_that_check_answers(check: Check) -> None:
    Path("coterie.toml").write_text('gateway.http = "off"\n')
    said = json.loads(check(PROGRAMS / "answered.py", "--json")[1])["answers"]
    checklist = (ROOT / "docs/how-to/testing/checklist.md").read_text()
    assert [each["question"] in checklist for each in said] == [True] * 7


def test_check_cannot_answer_questions_about_an_unreachable_engine(check: Check) -> None:
    code, printed = check(
        PROGRAMS / "answered.py", "--engine", "postgresql://ann:hush@127.0.0.1:1/a", "--json"
    )
    assert code == 0
    assert answers(printed).keys().isdisjoint({"failure", "carry"})
    assert "cannot query the engine" in json.loads(printed)["engine_problem"]
    assert "hush" not in printed


@pytest.mark.nightly
@pytest.mark.servers("postgres")
async def test_postgres_says_how_many_nodes_it_carries_and_gets_no_tables(check: Check) -> None:
    async with lab.start("postgres", settings={"max_connections": "43"}) as server:
        _, printed = await to_thread(check, PROGRAMS / "answered.py", "--engine", server.url, "--json")
        admin = await asyncpg.connect(server.url)
        made = await admin.fetch("SELECT FROM pg_tables WHERE tablename = 'meta'")
        await admin.close()
    assert not made
    said = answers(printed)
    assert said["carry"][0].endswith("busy ones, or 13 idle ones")
    assert said["failure"][0] == "the engine"


@pytest.mark.nightly
@pytest.mark.servers("redis")
@pytest.mark.parametrize(("appendfsync", "rules"), [("everysec", ["cache-as-coordinator"]), ("always", [])])
async def test_locks_on_a_cache_are_found(check: Check, appendfsync: str, rules: list[str]) -> None:
    async with lab.start("redis", settings={"appendonly": "yes", "appendfsync": appendfsync}) as server:
        _, printed = await to_thread(check, PROGRAMS / "answered.py", "--engine", server.url, "--json")
    assert [each["rule"] for each in json.loads(printed)["findings"]] == rules
