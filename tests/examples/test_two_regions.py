"""Both regions of the example learn the price, and each sells only to its own tenant."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))

import two_regions

pytestmark = pytest.mark.exhaustive


@pytest.mark.servers("nats")
async def test_prices_cross_the_border_and_orders_do_not(capsys: pytest.CaptureFixture[str]) -> None:
    await two_regions.demonstrate()
    assert capsys.readouterr().out.splitlines() == [
        "eu: eu-acme buys tea for 450 cents",
        "eu: us-globex is sent to https://us.shop.example",
        "us: eu-acme is sent to https://eu.shop.example",
        "us: us-globex buys tea for 450 cents",
    ]
