"""Stand-ins for outside systems: HTTP clients reach them unchanged, and their faults show real bugs."""

from typing import Any

import pytest

from coterie import App
from coterie.errors import InvalidConfiguration, NotRunning
from coterie.testing import Simulation
from coterie.testing.simulation import Verdict

from .test_campaign import explored, found

pytestmark = pytest.mark.ci

AIMED: dict[str, Any] = {"faults": ("aimed",), "duration_s": 15.0}


@pytest.mark.nightly
@pytest.mark.parametrize("program", ["pays_outside", "fake_mailer"])
def test_a_correct_program_tolerates_faults_of_external_systems(program: str) -> None:
    progress = explored(f"{program}:app", 2, **AIMED).progress
    assert progress.verdicts == {Verdict.OK: 2}
    assert progress.faults["aimed"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("program", "bug", "said"),
    [
        pytest.param("pays_outside", "key", "nobody_pays_twice", marks=pytest.mark.nightly),
        ("pays_outside", "webhook", "each_charge_is_credited_once"),
        (
            "pays_outside",
            "address",
            'declare a stand-in for it with @sim.outside("api.other.example")',
        ),
        pytest.param(
            "pays_outside",
            "stand-in",
            "the stand-in on api.provider.example raised AssertionError",
            marks=pytest.mark.nightly,
        ),
        ("fake_mailer", "key", "nobody_is_welcomed_twice"),
    ],
)
def test_a_bug_in_the_use_of_an_external_system_is_found(
    program: str, bug: str, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTSIDE_BUG", bug)
    result = found(f"{program}:app", 12, budget=0, **AIMED).result  # It repeats the universe, too.
    assert said in result.message


@pytest.mark.parametrize(
    "host", ["https://api.example", "api.example/v1", "localhost:9000", "10.1.2.3", "taken"]
)
def test_a_stand_in_needs_a_name_of_its_own(host: str) -> None:
    app = App("shop")
    Simulation(app).outside("taken")(app.asgi)
    with pytest.raises(InvalidConfiguration, match="cannot stand in for"):
        Simulation(app).outside(host)


def test_only_a_stand_in_sends_webhooks() -> None:
    with pytest.raises(NotRunning, match="only by a stand-in"):
        Simulation(App("shop")).send_webhook(print)
