from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from attack_hosts import Hosts

from coterie.testing.lab.namespaces import find_obstacle


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[Hosts]:
    if obstacle := find_obstacle():
        pytest.skip(f"NOT TESTED: attacks need network namespaces, but {obstacle}")
    async with AsyncExitStack() as stack:
        yield Hosts(tmp_path, stack)
