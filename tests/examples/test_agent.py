"""The example agent: it pays for each call once, whichever write its node dies at, and whatever kills it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.testing import run_workflow

sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))

import agent

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent, "SLOW_S", 0.0)


async def test_each_call_is_paid_once() -> None:
    async def check() -> None:
        calls = [item.value async for item in agent.paid.scan()]
        assert len(set(calls)) == len(calls) == 10

    answer = await run_workflow(
        agent.app, agent.agent, "Why?", (), check=check, signals=[(agent.approved, True)]
    )
    assert answer == "Why? It is in the notes, all 6 of them."


async def test_without_consent_it_pays_only_for_the_first_thought() -> None:
    async def check() -> None:
        assert [item.value async for item in agent.paid.scan()] == ["a thought about 0 notes"]

    answer = await run_workflow(
        agent.app, agent.agent, "Why?", (), check=check, signals=[(agent.approved, False)]
    )
    assert answer == "Then it remains a secret."


def test_who_kills_it_and_starts_it_again_pays_nothing_twice(tmp_path: Path) -> None:
    how = {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}}
    paid: list[str] = []
    lives = 0
    while "It is in the notes" not in "".join(paid[-1:]):
        lives += 1
        with subprocess.Popen(
            (sys.executable, "-u", agent.__file__),
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **how,
        ) as process:  # fmt: skip
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("y\n")
            process.stdin.flush()
            for line in process.stdout:
                if "paid for" in line or "It is in the notes" in line:
                    paid.append(line)
                if "paid for a search" in line:
                    process.kill()
    assert lives >= 4
    assert len(set(paid)) == len(paid) <= 11  # A kill can fall between a payment and its line of output.
    assert "all 6 of them" in paid[-1]
