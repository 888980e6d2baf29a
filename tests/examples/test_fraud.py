"""The fraud example flags three orders within a minute, and no others."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))

import fraud


async def test_the_fraud_example_flags_only_the_fraudster(capsys: pytest.CaptureFixture[str]) -> None:
    await fraud.demonstrate()
    assert capsys.readouterr().out.splitlines() == [
        "alert: eve placed 3 orders within a minute",
        "ada spent 1200 cents",
        "eve spent 1200 cents, flagged",
    ]
