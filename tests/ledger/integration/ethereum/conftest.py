"""An anvil for each test."""

import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[3] / "ledger/simulation/ledger"))


@pytest.fixture
async def anvil(tmp_path):
    from ethereum_kit import started  # Every tier imports this file, but only the last one has eth-account.

    async with started(tmp_path) as running:
        yield running
