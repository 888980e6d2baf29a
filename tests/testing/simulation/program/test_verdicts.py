"""A simulation passes only if the program has worked, and has raised nothing that it does not expect."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import App
from coterie.errors import InvalidConfiguration
from coterie.testing import Simulation
from coterie.testing.simulation import Result, UniverseRequest, Verdict, run_forked
from coterie.testing.simulation.database.drivers import DRIVERS
from coterie.testing.simulation.program import Trial
from coterie.testing.simulation.program.scenario import scenario

pytestmark = pytest.mark.ci

PROGRAMS = Path(__file__).parent / "programs"
PARTS = {
    "method": "the method Desk.ask",
    "stream": "the method Desk.tell",
    "actor": "the method Guest.visit",
    "hook": "the method Guest.on_passivate",
    "body": "the workflow trip",
    "step": "the step book",
    "undo": "the undo of book",
    "task": "the step mail",
    "worker": "the task render",
    "handler": "the handler readers/news",
    "window": "the view headlines",
    "schedule": "the schedule often",
    "leader": "the leader chief",
    "lifespan": "a lifespan",
    "kept task": "the function in_background",
    "callback": "the function reach",
    "thread": "the function reach",
    "silenced": "the function in_callback",
    "job": "the function reach",
}


@pytest.fixture(autouse=True)
def _importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(PROGRAMS)
    for name in (*DRIVERS, "django.apps"):  # Other tests import these, and the program would get a database.
        monkeypatch.delitem(sys.modules, name, raising=False)


def universe(faults: tuple[str, ...] = (), duration_s: float = 4, app: str = "raising:app") -> Result:
    trial = Trial(app=app, checks="lab.judges", nodes=1, duration_s=duration_s, faults=faults, intensity=10)
    return run_forked(scenario(trial), UniverseRequest(seed=1))


@pytest.mark.nightly
@pytest.mark.parametrize("part", PARTS)
def test_an_exception_fails_the_universe_wherever_it_is(part: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAISES", part)
    result = universe(duration_s=20)  # It ends with the first exception.
    assert (result.verdict, result.promise) == (Verdict.VIOLATED, f"exception in {PARTS[part]}")
    assert result.message.startswith(f"{PARTS[part]} on node-1 raised ZeroDivisionError")
    assert "raising.py" in result.detail.splitlines()[1]
    assert "_ = 1 // 0" in result.detail


@pytest.mark.nightly
@pytest.mark.parametrize("error", ["declared", "handled"])
def test_an_expected_exception_is_not_a_failure(error: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAISES", "method,actor,hook,step,task,handler,leader,kept task,callback")
    monkeypatch.setenv("ERROR", error)
    result = universe()
    assert result.verdict is Verdict.OK, result.detail


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("error", "faults", "raised"),
    [
        ("of a fault", ("latency",), ""),
        ("of a fault", (), "RuntimeError"),
        ("while handling", ("latency",), "ZeroDivisionError"),
        ("no table", ("latency",), "OperationalError"),
    ],
)
@pytest.mark.parametrize("part", ["method", "workload"])
def test_a_fault_excuses_only_what_it_can_cause(
    part: str, error: str, faults: tuple[str, ...], raised: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAISES", part)
    monkeypatch.setenv("ERROR", error)
    result = universe(faults, duration_s=12)
    assert result.verdict is (Verdict.VIOLATED if raised else Verdict.OK), result.detail
    assert raised in result.message


@pytest.mark.nightly
def test_a_pool_job_may_fail_if_its_result_is_retrieved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAISES", "seen job")
    result = universe()
    assert result.verdict is Verdict.OK, result.detail


@pytest.mark.nightly
@pytest.mark.parametrize(("part", "error"), [("worker", "no .sync"), ("workload", ".sync on the loop")])
def test_misuse_of_sync_is_reported_as_a_bug(part: str, error: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAISES", part)
    monkeypatch.setenv("ERROR", error)
    result = universe()
    assert result.verdict is Verdict.VIOLATED
    assert ".sync" in result.message


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["coroutine", "generator"])
def test_a_promise_that_was_never_evaluated_does_not_count_as_kept(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RETURNS", kind)
    result = universe()
    assert (result.verdict, result.promise) == (Verdict.VIOLATED, "always is_evaluated")
    assert f"the {kind} that it returns is always true" in result.message


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "said"), [("none", "it returns None"), ("localhost", "a connection to localhost:6379")]
)
def test_neither_none_nor_a_missing_local_server_passes_amid_faults(
    kind: str, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RETURNS", kind)
    result = universe(("latency",))
    assert result.verdict is not Verdict.OK
    assert said in result.message


@pytest.mark.nightly
def test_a_client_for_tests_cannot_hide_the_exception_of_a_view() -> None:
    result = universe(app="hiding:browsing")
    assert result.verdict is Verdict.VIOLATED
    assert "ZeroDivisionError" in result.message


@pytest.mark.nightly
@pytest.mark.parametrize(("how", "is_found"), [("crossed", True), ("leaked", True), ("slow", False)])
@pytest.mark.parametrize("where", ["thread", "task"])
def test_a_wait_for_a_lock_fails_only_if_it_cannot_end(
    where: str, how: str, is_found: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOW", how)
    monkeypatch.setenv("IN", where)
    result = universe(duration_s=2, app="hiding:locking")
    assert result.verdict is (Verdict.VIOLATED if is_found else Verdict.OK), result.message
    assert (result.promise == "deadlock" and f"in lock_in_{where}" in result.message) == is_found


def simulate(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    words = ("sim", str(PROGRAMS / "raising.py"), "--universes", "1", "--faults", "none", "--time", "4s")
    return subprocess.run(
        (sys.executable, "-m", "coterie", *words, *options),
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.nightly
def test_the_report_lists_what_never_ran(tmp_path: Path) -> None:
    done = simulate(tmp_path, "--json")
    facts = json.loads(done.stdout)
    assert (done.returncode, facts["doubts"]) == (0, [])
    assert facts["sometimes"] == {"a_user_came": 1, "it_is_possible": 1}
    assert facts["never_ran"] == [
        "schedule leap_day",
        "task fax",
        "step thank",
        "undo refund",
        "handler gossips/rumours",
        "method Desk.close",
    ]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("environment", "doubt"),
    [
        ({"RAISES": "workload", "ERROR": "declared"}, "no run of a workload has ever succeeded"),
        ({"MISUSE": "1"}, "'confused' always raised "),
        ({"MISUSE": "in a group"}, "'confused' always raised "),
        ({"IMPOSSIBLE": "1"}, "'it_is_possible' was never true."),
    ],
)
def test_a_simulation_that_has_shown_too_little_does_not_pass(
    environment: dict[str, str], doubt: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    done = simulate(tmp_path)
    assert done.returncode == 3
    assert done.stdout.splitlines()[-1].startswith(f"No broken promise was found, but {doubt}")
    assert "never ran: schedule leap_day, " in done.stdout


def test_only_a_class_can_be_expected() -> None:
    with pytest.raises(InvalidConfiguration, match="requires a subclass of Exception"):
        Simulation(App("shop")).expected_error(ValueError())  # type: ignore[type-var]
