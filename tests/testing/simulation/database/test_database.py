"""Programs with a PostgreSQL of their own, under `coterie sim`."""

import os
import platform
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from seeds import nightly

from coterie.errors import InvalidConfiguration
from coterie.testing.simulation import Verdict, World
from coterie.testing.simulation.program import Campaign, Trial
from coterie.testing.simulation.program.scenario import scenario
from coterie.testing.simulation.universes.fork_server import ForkServer, Target, explore_pinned
from coterie.testing.simulation.universes.universe import Result, Scenario, UniverseRequest

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres")]

PROGRAMS = Path(__file__).with_name("programs")
EXAMPLES = Path(__file__).parents[4] / "examples"
PATH = (str(PROGRAMS), str(EXAMPLES), str(EXAMPLES / "django_shop"), *sys.path)
DJANGO = "coterie.django.simulation:app"
BRIEF = ("aimed", "kill", "crash", "pause", "partition", "reset")
"""Faults that let no weeks pass."""


def explored(app: str, universes: int, **options: Any) -> Campaign:
    campaign = Campaign(Trial(app=app, checks="lab.judges", **options), path=PATH, seeds=range(universes))
    for _ in campaign.run():
        pass
    return campaign


def telling_its_seed(trial: Trial) -> Scenario:
    universe = scenario(trial)

    async def run(world: World) -> Any:
        os.environ["ATTEMPT"] = str(world.tape.seed)
        return await universe(world)

    return run


def target_of(app: str, **options: Any) -> Target:
    return Target(f"{__file__}:telling_its_seed", (Trial(app=app, checks="lab.judges", **options),), PATH)


def results_of(app: str, seeds: list[int], *, jobs: int = 1, **options: Any) -> list[Result]:
    return [
        *explore_pinned(target_of(app, **options), [UniverseRequest(seed=seed) for seed in seeds], jobs=jobs)
    ]


def test_clocks_timeouts_cancellations_and_notifications_are_in_virtual_time() -> None:
    campaign = explored("sql_features:app", 1, nodes=1, duration_s=4, faults=())
    assert campaign.failing is None, campaign.failing and campaign.failing.detail
    assert len(campaign.progress.runs) == 5
    assert campaign.progress.idle() == []


@pytest.mark.skipif(platform.machine() != "x86_64", reason="it poses as i686, for which there is no seal")
def test_the_drivers_need_no_seal(tmp_path: Path) -> None:
    options = ("--universes", "1", "--time", "4s", "--nodes", "1", "--faults", "none")
    command = ["linux32", sys.executable, "-m", "coterie", "sim", str(PROGRAMS / "sql_features.py"), *options]
    subprocess.run(command, cwd=tmp_path, check=True)


@pytest.mark.parametrize("seeds", [1, nightly(3)])
def test_a_seed_repeats_under_contention_whatever_runs_beside_it(seeds: int) -> None:
    results = results_of("sql_contention:app", [*range(seeds)] * 2, jobs=2, duration_s=3, faults=BRIEF)
    assert [each.message for each in results if each.verdict is not Verdict.OK] == []
    assert len({(each.seed, each.digest) for each in results}) == seeds


def test_an_unsimulated_feature_is_refused_with_its_location() -> None:
    names = (
        "nothing_like_it",
        "'now'",
        "transaction_timeout",
        "'other'",
        "pymysql",
        "on the event loop",
        "COPY",
    )
    results = results_of("sql_refused:app", [*range(len(names))], nodes=1, duration_s=1, faults=())
    for name, result in zip(names, results, strict=True):
        assert result.verdict is Verdict.CRASHED
        assert name in result.message
        assert "sql_refused.py:" in result.message


def test_a_schema_that_fails_is_shown_and_two_phase_commit_is_refused(tmp_path: Path) -> None:
    head = "from coterie import App, testing, two_phase\napp = App('x')\n"
    head += "(sim := testing.Simulation(app)).workload(lambda: None)\n"
    schema = (
        "import psycopg\n@sim.simulated_database\ndef schema(url):\n psycopg.connect(url).execute('WRONG')"
    )
    for name, source, expected in (
        ("wrong", schema, r'(?s)syntax error at or near "WRONG".*wrong.py", line 7'),
        ("two_phase", "two_phase.Database(app, 'books')", "'books' of coterie.two_phase cannot be simulated"),
    ):
        (tmp_path / f"{name}.py").write_text(head + source)
        campaign = Campaign(
            Trial(app=f"{name}:app", checks="lab.judges"), path=(str(tmp_path), *sys.path), seeds=[0]
        )
        with pytest.raises(InvalidConfiguration, match=expected):
            next(campaign.run())


@pytest.mark.parametrize("app", ["fastapi_shop:app", DJANGO])
def test_the_examples_keep_their_promises(app: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE_URL", "postgresql+psycopg2://shop@production.example/shop")
    monkeypatch.setenv("PGDATABASE", "shop")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    campaign = explored(app, 2, nodes=2, duration_s=6, faults=BRIEF)
    assert campaign.failing is None, campaign.failing and campaign.failing.message
    assert campaign.progress.verdicts == {Verdict.OK: 2}
    assert campaign.progress.workflows


@pytest.mark.parametrize(
    ("bug", "promise"),
    [
        ("lost_update", "always balances_match_deposits"),
        nightly("check_then_insert", "always a_coupon_is_used_once"),
        nightly("not_idempotent", "always an_order_is_paid_once"),
        ("before_commit", "eventually every_order_is_confirmed"),
        nightly("on_commit", "eventually every_order_is_confirmed"),
    ],
)
def test_a_common_bug_of_django_is_found(bug: str, promise: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BUG", bug)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "bank.settings")
    with ForkServer(target_of(DJANGO, nodes=2, duration_s=10, faults=BRIEF)) as server:
        results = (server.run(UniverseRequest(seed=seed)) for seed in range(20))
        failing = next(each for each in results if each.verdict is not Verdict.OK)
        assert failing.promise == promise
        if bug == "lost_update":
            again = server.run(UniverseRequest(seed=failing.seed, record=100_000))
            assert again.digest == failing.digest
            writes = [str(each.detail) for each in again.record if each.kind == "write"]
            lines = (PROGRAMS / "bank/views.py").read_text().splitlines()
            place = f"views.py:{lines.index('    account.save()') + 1} in deposit"
            assert any('UPDATE "bank_account"' in each and place in each for each in writes)
            assert not any("SELECT" in each for each in writes)


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder with a short path. The simulator avoids a TMPDIR that leaves no room for its sockets."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_nothing_is_left_when_the_command_is_ended(number: int, folder: Path, tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "coterie",
        "sim",
        str(PROGRAMS / "sql_contention.py"),
        "--time",
        "3s",
        "--faults",
        "none",
    ]
    with subprocess.Popen(command, env={**os.environ, "TMPDIR": str(folder)}, cwd=tmp_path) as process:
        while not any(folder.glob("*/[0-9]*/clock-*")):
            assert process.poll() is None
            time.sleep(0.05)
        started = psutil.Process(process.pid).children(recursive=True)
        process.send_signal(number)
    psutil.wait_procs(started)
    assert [*folder.iterdir()] == []
