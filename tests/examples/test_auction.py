"""The auction example bills the winner although all nodes crash."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))

import auction


async def test_the_winner_is_billed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auction, "quiet_s", 2.0)
    await auction.main()
    assert capsys.readouterr().out.endswith("bob owes 12\n")
