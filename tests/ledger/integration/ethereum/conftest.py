"""An anvil for each test."""

import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[3] / "ledger/simulation/ledger"))

from ethereum_kit import Anvil, started


@pytest.fixture
async def anvil(tmp_path: Path) -> AsyncIterator[Anvil]:
    async with started(tmp_path) as running:
        yield running
