"""SIGKILL at random points. `COTERIE_TEST_SEED` repeats the choices, though not the machine's timing."""

from pathlib import Path

import pytest
from crash_driver import Crew, Journals, judge
from seeds import SEED, few_or_all

pytestmark = pytest.mark.ci


@few_or_all("rounds", 40, 200)
async def test_nothing_acknowledged_is_lost_or_done_twice(tmp_path: Path, rounds: int) -> None:
    with Crew(tmp_path, SEED) as crew:
        for _ in range(rounds):
            crew.round()
    journals = Journals.read(crew.journals)
    print(
        f"{crew.started} processes, {crew.leaders_killed} writers killed,",
        {kind: len(done) for kind, done in journals.acknowledged.items()},
    )
    assert crew.leaders_killed > rounds / 4
    assert all(journals.acknowledged.values())
    broken = await judge(crew.path, journals)
    assert not broken, broken[:20]
